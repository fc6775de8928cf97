-- `enqueue` and `append`, for producers that use plain SQL. The file starts with their argument
-- validation, whose rules must match those in core.

CREATE OR REPLACE FUNCTION {schema}.refuse_argument(argument text, reason text) RETURNS void
LANGUAGE plpgsql AS {quote}
BEGIN
    RAISE invalid_parameter_value USING MESSAGE = format('alkstore: %s must %s', argument, reason);
END
{quote};

-- Rejects a caller whose only permission is the default EXECUTE grant to PUBLIC. We revoke that
-- grant, but a restore without privileges brings it back until the owner next opens the store.
-- `enqueue` and `append` detect this by testing whether PUBLIC can execute a private function.
CREATE OR REPLACE FUNCTION {schema}.check_producer(called name) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    jobs regclass := format('%I.jobs', {name});
BEGIN
    IF NOT has_table_privilege(caller, jobs, 'INSERT') AND NOT EXISTS (
        SELECT FROM pg_proc, aclexplode(proacl) WITH ORDINALITY AS granted
        WHERE pronamespace = (SELECT relnamespace FROM pg_class WHERE oid = jobs) AND proname = called
            AND CASE grantee WHEN 0 THEN ordinality > 1 ELSE pg_has_role(caller, grantee, 'USAGE') END
    ) THEN
        RAISE insufficient_privilege USING MESSAGE = format('permission denied for function %s', called),
            HINT = 'The schema was restored without its grants: open the store as its owner, and grant EXECUTE again.';
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.check_name_argument(argument text, given text) RETURNS void
LANGUAGE plpgsql AS {quote}
BEGIN
    IF octet_length(given) > 255 THEN
        PERFORM {schema}.refuse_argument(argument, 'have at most 255 bytes');
    -- Match Unicode whitespace as UTF-8 bytes, so that the locale and encoding don't matter.
    ELSIF given IS NULL OR encode(convert_to(given, 'UTF8'), 'hex')
        ~ '^(0[9abcd]|20|c285|c2a0|e19a80|e2808[0-9a]|e280a[89f]|e2819f|e38080)*$'
    THEN
        PERFORM {schema}.refuse_argument(argument, 'not be null, empty or blank');
    ELSIF argument IN ('queue', 'stream') AND starts_with(given, '__alkstore_') THEN
        PERFORM {schema}.refuse_argument(argument, 'not begin with __alkstore_');
    END IF;
END
{quote};

-- Returns headers as the library stores them: sorted, without spaces, and null if there are none.
CREATE OR REPLACE FUNCTION {schema}.headers_argument(headers jsonb) RETURNS text
LANGUAGE plpgsql STRICT AS {quote}
DECLARE
    encoded text;
BEGIN
    IF jsonb_typeof(headers) <> 'object' OR headers @? 'strict $.* ? (@.type() != "string")' THEN
        PERFORM {schema}.refuse_argument('headers', 'be a JSON object of strings');
    END IF;
    SELECT '{' || string_agg(to_json(key)::text || ':' || value::text, ',' ORDER BY key COLLATE "C") || '}'
    INTO encoded FROM jsonb_each(headers);
    IF octet_length(convert_to(encoded, 'UTF8')) > 16384 THEN
        PERFORM {schema}.refuse_argument('headers', 'have at most 16384 bytes as JSON');
    END IF;
    RETURN encoded;
END
{quote};

-- SQL producers
--
-- `enqueue` and `append` are SECURITY DEFINER, so producers need no table privileges.
--
-- A payload can be text, json or jsonb. We convert it with `concat`, because a cast from a custom
-- type could run the caller's code with the owner's privileges. The COLLATE clauses override the
-- collation that arguments inherit from the caller.
--
-- PL/pgSQL initializes each expression the first time a transaction reaches it, so validation that
-- most calls don't need is guarded by cheap conditions.

-- Returns the id of the new job, or of the job that has the unique key. Null options use defaults.
CREATE OR REPLACE FUNCTION {schema}.enqueue(
    queue text, payload anycompatible, delay_s bigint = NULL, run_at bigint = NULL,
    priority bigint = NULL, expires_s bigint = NULL, max_attempts bigint = NULL,
    visibility_timeout_s bigint = NULL, backoff_base_s bigint = NULL, backoff_max_s bigint = NULL,
    dead_letter_retention_s bigint = NULL, headers jsonb = NULL, unique_key text = NULL,
    on_conflict text = NULL, unique_for_s bigint = NULL, wake boolean = NULL, group_key text = NULL,
    ready_at timestamptz = NULL, delay interval = NULL, expires interval = NULL
) RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
DECLARE
    now bigint := floor(date_part('epoch', clock_timestamp()));
    body bytea := convert_to(concat(payload)::json::text, 'UTF8');
    expires_at bigint;
    encoded_headers text;
    run {schema}.next_runs;
    job bigint;
    is_sent boolean;
BEGIN
    IF has_function_privilege('public', {private_function}::regprocedure, 'EXECUTE') THEN
        PERFORM {schema}.check_producer('enqueue');
    END IF;
    IF (queue COLLATE "C" ~ '^[0-9A-Za-z]' AND octet_length(queue) <= 255) IS NOT TRUE THEN
        PERFORM {schema}.check_name_argument('queue', queue COLLATE "C");
    END IF;
    IF octet_length(body) > 268435456 THEN
        PERFORM {schema}.refuse_argument('payload', 'have at most 256 MiB');
    END IF;
    IF num_nonnulls(delay_s, expires_s, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
        dead_letter_retention_s, headers, on_conflict, unique_for_s, group_key, ready_at, delay, expires) > 0
    THEN
        IF num_nonnulls(run_at, ready_at) = 2 OR num_nonnulls(delay_s, delay) = 2 OR num_nonnulls(expires_s, expires) = 2 THEN
            PERFORM {schema}.refuse_argument('ready_at, delay and expires', 'not come with run_at, delay_s and expires_s');
        END IF;
        IF ready_at IS NOT NULL THEN
            run_at := greatest(-9223372036854775808, least(9223372036854775807,
                ceil(extract(epoch FROM ready_at)), CASE WHEN ready_at <= clock_timestamp() THEN now END));
        END IF;
        delay_s := coalesce(delay_s, ceil(extract(epoch FROM delay)));
        expires_s := coalesce(expires_s, ceil(extract(epoch FROM expires)));
        IF group_key IS NOT NULL THEN
            PERFORM {schema}.check_name_argument('group_key', group_key COLLATE "C");
        END IF;
        IF least(max_attempts, visibility_timeout_s) < 1 THEN
            PERFORM {schema}.refuse_argument(
                CASE WHEN max_attempts < 1 THEN 'max_attempts' ELSE 'visibility_timeout_s' END,
                'be at least 1');
        ELSIF least(backoff_base_s, backoff_max_s, dead_letter_retention_s, unique_for_s) < 0 THEN
            PERFORM {schema}.refuse_argument(
                CASE WHEN backoff_base_s < 0 THEN 'backoff_base_s' WHEN backoff_max_s < 0 THEN 'backoff_max_s'
                    WHEN unique_for_s < 0 THEN 'unique_for_s' ELSE 'dead_letter_retention_s' END,
                'not be negative');
        ELSIF unique_key IS NULL AND (on_conflict IS NOT NULL OR unique_for_s IS NOT NULL) THEN
            PERFORM {schema}.refuse_argument('on_conflict and unique_for_s', 'come with a unique_key');
        ELSIF on_conflict COLLATE "C" NOT IN ('keep', 'replace', 'run_again') THEN
            PERFORM {schema}.refuse_argument('on_conflict', 'be keep, replace or run_again');
        END IF;
        IF delay_s IS NOT NULL THEN
            run_at := now + least(delay_s, 9223372036854775807 - now);
        END IF;
        IF expires_s IS NOT NULL THEN
            expires_at := now + least(expires_s, 9223372036854775807 - now);
        END IF;
        encoded_headers := {schema}.headers_argument(headers);
    END IF;
    run_at := coalesce(run_at, now);
    priority := coalesce(priority, 0);
    max_attempts := coalesce(max_attempts, 3);
    visibility_timeout_s := coalesce(visibility_timeout_s, 300);
    backoff_base_s := coalesce(backoff_base_s, 5);

    IF unique_key IS NULL AND group_key IS NULL THEN
        INSERT INTO {schema}.jobs (queue, payload, run_at, priority, created_at, expires_at,
            visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s,
            headers)
        VALUES (queue, body, run_at, priority, now, expires_at,
            visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s,
            encoded_headers)
        RETURNING id INTO job;
        -- The job may be before the position from which claims scan.
        IF run_at < now OR expires_at <= now OR {took_long} THEN
            PERFORM nextval({late_jobs});
        END IF;
    ELSE
        run := ROW(priority, run_at, max_attempts, now, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s,
            dead_letter_retention_s, queue, unique_key, encoded_headers, body, group_key, NULL);
        IF unique_key IS NULL THEN
            LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
            job := {schema}.next_job_id();
            PERFORM {schema}.insert_run(now, job, run, NULL);
        ELSE
            PERFORM {schema}.check_name_argument('unique_key', unique_key COLLATE "C");
            SELECT id, wakes AND wake INTO job, wake FROM {schema}.put_keyed(
                run, coalesce(nullif(on_conflict COLLATE "C", 'keep'), 'hold'), coalesce(unique_for_s, 0), true,
                wake IS NOT FALSE);
        END IF;
    END IF;
    -- An assignment is faster than PERFORM.
    is_sent := CASE WHEN wake IS NOT FALSE AND {has_room}
        THEN pg_notify({channel}, {queue_wake} || queue) IS NOT NULL END;
    RETURN job;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.append(
    stream text, payload anycompatible, key text = NULL, headers jsonb = NULL, wake boolean = NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET jit = off AS {quote}
DECLARE
    body bytea := convert_to(concat(payload)::json::text, 'UTF8');
    wanted text COLLATE "C" := stream;
    is_behind boolean;
BEGIN
    IF has_function_privilege('public', {private_function}::regprocedure, 'EXECUTE') THEN
        PERFORM {schema}.check_producer('append');
    END IF;
    IF (wanted ~ '^[0-9A-Za-z]' AND octet_length(wanted) <= 255) IS NOT TRUE THEN
        PERFORM {schema}.check_name_argument('stream', wanted);
    END IF;
    IF octet_length(body) > 268435456 THEN
        PERFORM {schema}.refuse_argument('payload', 'have at most 256 MiB');
    ELSIF octet_length(convert_to(key, 'UTF8')) NOT BETWEEN 1 AND 1048576 THEN
        PERFORM {schema}.refuse_argument('key', 'have between 1 byte and 1 MiB');
    END IF;
    INSERT INTO {schema}.staged_events (created_at, stream, key, headers, payload)
    VALUES (floor(date_part('epoch', clock_timestamp())), wanted, key, {schema}.headers_argument(headers), body)
    RETURNING id <= (
        SELECT staged_mark FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended(wanted, 0) AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1
    ) INTO is_behind;
    -- No reader would find the event.
    IF is_behind THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'alkstore: the tables were copied without their sequences: open a store on this database first';
    END IF;
    IF wake IS NOT FALSE AND {has_room} THEN
        PERFORM pg_notify({channel}, {stream_wake} || wanted);
    END IF;
END
{quote};

-- Does nothing. It is the private function whose grant `enqueue` and `append` test; see `check_producer`. Migrated
-- schemas also have a trigger that calls it. `rights.rs` recognizes our functions by the schema's name in their body.
CREATE OR REPLACE FUNCTION {schema}.require_staged_events() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    RETURN NULL;
    PERFORM {schema}.latest_migration();
END
{quote};

-- Give full signatures, because the application may have functions with these names in the schema.
REVOKE ALL ON FUNCTION
    {schema}.enqueue(text, anycompatible, bigint, bigint, bigint, bigint, bigint, bigint, bigint, bigint,
        bigint, jsonb, text, text, bigint, boolean, text, timestamptz, interval, interval),
    {schema}.append(text, anycompatible, text, jsonb, boolean),
    {schema}.require_staged_events()
FROM PUBLIC;
