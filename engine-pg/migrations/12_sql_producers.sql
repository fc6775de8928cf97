-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('schema_version staged_events', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}) ORDER BY relname
    );
    altered regclass;
BEGIN
    -- Autovacuum gives way to a lock after deadlock_timeout. This lock delays no reader or writer.
    PERFORM set_config('lock_timeout', least(deadlock_ms + 2000, 2147483647)::text, true);
    FOREACH altered IN ARRAY tables LOOP
        EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', altered);
    END LOOP;
    -- They do wait behind the next locks, so those have short timeouts. While the migration holds one, it gives
    -- all of them up before the server would end a business transaction as a deadlock.
    PERFORM set_config('lock_timeout', '1s', true);
    FOR attempt IN 1..20 LOOP
        BEGIN
            FOREACH altered IN ARRAY tables LOOP
                EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', altered);
                PERFORM set_config('lock_timeout', least(deadlock_ms / 10 + 1, 100)::text, true);
            END LOOP;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF altered = tables[1] OR attempt = 20 THEN
                RAISE;
            END IF;
            tables := altered || array_remove(tables, altered);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', '1s', true);
END
{quote};

-- Marks an event that SQL has appended while earlier releases could still open the schema.
ALTER TABLE {schema}.staged_events ADD raises_version boolean;

-- The library's rules for arguments, for callers of `enqueue` and `append`.

CREATE OR REPLACE FUNCTION {schema}.refuse_argument(argument text, reason text) RETURNS void
LANGUAGE plpgsql AS {quote}
BEGIN
    RAISE invalid_parameter_value USING MESSAGE = format('alkstore: %s must %s', argument, reason);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.check_name_argument(argument text, given text) RETURNS void
LANGUAGE plpgsql AS {quote}
BEGIN
    IF octet_length(given) > 255 THEN
        PERFORM {schema}.refuse_argument(argument, 'have at most 255 bytes');
    -- The white space of Unicode as bytes, which depend on neither locale nor encoding.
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

-- Enqueue and append for any client. Both have the rights of their owner, so a producer needs none on tables.
--
-- A payload can be text, json or jsonb. `concat` makes it text: a cast could run a function of the caller's
-- own type with the owner's rights. Arguments bring their collation along, hence each COLLATE.
--
-- The server sets up each expression that it reaches once in a transaction, so cheap conditions guard the
-- checks that most calls do not need.

-- Returns the id of the new job, or of the job that has the key. A null option has its default.
CREATE OR REPLACE FUNCTION {schema}.enqueue(
    queue text, payload anycompatible, delay_s bigint = NULL, run_at bigint = NULL,
    priority bigint = NULL, expires_s bigint = NULL, max_attempts bigint = NULL,
    visibility_timeout_s bigint = NULL, backoff_base_s bigint = NULL, backoff_max_s bigint = NULL,
    dead_letter_retention_s bigint = NULL, headers jsonb = NULL, unique_key text = NULL,
    on_conflict text = NULL, unique_for_s bigint = NULL, wake boolean = NULL, group_key text = NULL
) RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
DECLARE
    now bigint := floor(date_part('epoch', clock_timestamp()));
    body bytea := convert_to(concat(payload)::json::text, 'UTF8');
    expires_at bigint;
    encoded_headers text;
    job bigint;
    is_sent boolean;
BEGIN
    IF (queue COLLATE "C" ~ '^[0-9A-Za-z]' AND octet_length(queue) <= 255) IS NOT TRUE THEN
        PERFORM {schema}.check_name_argument('queue', queue COLLATE "C");
    END IF;
    IF octet_length(body) > 268435456 THEN
        PERFORM {schema}.refuse_argument('payload', 'have at most 256 MiB');
    END IF;
    IF num_nonnulls(delay_s, expires_s, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
        dead_letter_retention_s, headers, on_conflict, unique_for_s, group_key) > 0
    THEN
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

    IF unique_key IS NULL THEN
        INSERT INTO {schema}.jobs (queue, payload, run_at, priority, created_at, expires_at,
            visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s,
            headers)
        VALUES (queue, body, run_at, priority, now, expires_at,
            visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s,
            encoded_headers)
        RETURNING id INTO job;
        IF group_key IS NOT NULL THEN
            PERFORM {schema}.join_group(job, group_key COLLATE "C", NULL);
        END IF;
        -- The job may be before the position from which claims scan.
        IF run_at < now OR expires_at <= now OR floor(date_part('epoch', clock_timestamp() - interval '20 ms')) > floor(date_part('epoch', statement_timestamp())) THEN
            PERFORM nextval({late_jobs});
        END IF;
    ELSE
        PERFORM {schema}.check_name_argument('unique_key', unique_key COLLATE "C");
        SELECT id, wakes AND wake INTO job, wake FROM {schema}.insert_keyed(
            now, coalesce(nullif(on_conflict, 'keep'), 'hold'), queue COLLATE "C", unique_key,
            coalesce(unique_for_s, 0), body, run_at, priority, expires_at,
            visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s,
            encoded_headers, group_key, NULL);
    END IF;
    -- An assignment is faster than PERFORM.
    is_sent := CASE WHEN wake IS NOT FALSE AND pg_notification_queue_usage() < 0.9
        THEN pg_notify({channel}, '00000000q' || queue) IS NOT NULL END;
    RETURN job;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.append(
    stream text, payload anycompatible, key text = NULL, headers jsonb = NULL, wake boolean = NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
DECLARE
    body bytea := convert_to(concat(payload)::json::text, 'UTF8');
    wanted text COLLATE "C" := stream;
    is_behind boolean;
BEGIN
    IF (wanted ~ '^[0-9A-Za-z]' AND octet_length(wanted) <= 255) IS NOT TRUE THEN
        PERFORM {schema}.check_name_argument('stream', wanted);
    END IF;
    IF octet_length(body) > 268435456 THEN
        PERFORM {schema}.refuse_argument('payload', 'have at most 256 MiB');
    ELSIF octet_length(convert_to(key, 'UTF8')) NOT BETWEEN 1 AND 1048576 THEN
        PERFORM {schema}.refuse_argument('key', 'have between 1 byte and 1 MiB');
    END IF;
    INSERT INTO {schema}.staged_events (created_at, stream, key, headers, payload, raises_version)
    VALUES (floor(date_part('epoch', clock_timestamp())), wanted, key, {schema}.headers_argument(headers),
        body, EXISTS (SELECT FROM {schema}.schema_version WHERE version < 8))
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
    IF wake IS NOT FALSE AND pg_notification_queue_usage() < 0.9 THEN
        PERFORM pg_notify({channel}, '00000000s' || wanted);
    END IF;
END
{quote};

-- Earlier releases do not know staged events. The trigger is deferred, so that the row of the version is
-- locked only during the commit.
CREATE OR REPLACE FUNCTION {schema}.require_staged_events() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    UPDATE {schema}.schema_version SET version = 8 WHERE version < 8;
    RETURN NULL;
END
{quote};
DO {quote}
BEGIN
    CREATE CONSTRAINT TRIGGER first_append AFTER INSERT ON {schema}.staged_events INITIALLY DEFERRED
        FOR EACH ROW WHEN (new.raises_version) EXECUTE FUNCTION {schema}.require_staged_events();
EXCEPTION WHEN duplicate_object THEN
    NULL;
END
{quote};

-- With their types, because the application may have functions of these names in the same schema.
REVOKE ALL ON FUNCTION
    {schema}.enqueue(text, anycompatible, bigint, bigint, bigint, bigint, bigint, bigint, bigint, bigint,
        bigint, jsonb, text, text, bigint, boolean, text),
    {schema}.append(text, anycompatible, text, jsonb, boolean),
    {schema}.require_staged_events()
FROM PUBLIC;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 12;
UPDATE {schema}.schema_version SET revision = DEFAULT;
