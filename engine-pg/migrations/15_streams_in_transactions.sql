-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('schema_version', ' '))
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

-- The statements of streams that search a table in the caller's transaction. As plain statements they could keep a
-- plan that was made for an empty table, and scans it.

-- Returns events after an offset, and a row with the offset 0 if the stream has staged events.
CREATE OR REPLACE FUNCTION {schema}.read_events(wanted text, after bigint, max_rows bigint)
RETURNS TABLE ("offset" bigint, key text, payload bytea, created_at bigint, headers text) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
#variable_conflict use_column
BEGIN
    RETURN QUERY WITH known AS MATERIALIZED (
        SELECT id, staged_after FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0) AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1
    )
    (SELECT "offset", key, payload, created_at, headers FROM {schema}.events
    WHERE stream = (SELECT id FROM known) AND "offset" > after ORDER BY "offset" LIMIT max_rows)
    UNION ALL
    (SELECT 0::bigint, NULL, '', 0::bigint, NULL FROM {schema}.staged_events
    WHERE stream = wanted AND id > coalesce((SELECT staged_after FROM known), 0) ORDER BY id LIMIT 1);
END
{quote};

-- Returns the transactions of the first staged events of a stream, or of all with a null limit. With `of_writer` it
-- returns only that one.
CREATE OR REPLACE FUNCTION {schema}.staged_writers(wanted text, of_writer xid8, max_rows bigint)
RETURNS SETOF xid8 LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
BEGIN
    RETURN QUERY SELECT writer FROM {schema}.staged_events
    WHERE stream = wanted AND writer = coalesce(of_writer, writer) AND id > coalesce((
        SELECT staged_after FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0) AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1
    ), 0) ORDER BY id LIMIT max_rows;
END
{quote};

-- Returns false if a stream has no staged events. A snapshot lacks those that have committed since, but the server
-- counts their entries in the index.
CREATE OR REPLACE FUNCTION {schema}.may_have_staged(wanted text) RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    staging regclass;
    entries bigint;
BEGIN
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        staging := format('%I.staged_events_pkey', {name});
        entries := pg_stat_get_xact_tuples_returned(staging);
    END IF;
    PERFORM FROM {schema}.staged_writers(wanted, NULL, 1);
    IF FOUND OR entries IS NULL THEN
        RETURN FOUND;
    END IF;
    RETURN pg_stat_get_xact_tuples_returned(staging) > entries OR NOT current_setting('track_counts')::boolean;
END
{quote};

-- Takes offsets from the row of a stream, and returns the last one. Returns no row if the stream has none, or if it is
-- guarded and may have staged events. `by_newest` passes no row that is kept for an old snapshot, and finds none if the
-- row gets a new generation meanwhile.
CREATE OR REPLACE FUNCTION {schema}.take_offsets(wanted text, events bigint, guarded boolean, by_newest boolean)
RETURNS TABLE (id bigint, head bigint) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
#variable_conflict use_column
BEGIN
    IF guarded AND current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        IF {schema}.may_have_staged(wanted) THEN
            RETURN;
        END IF;
    END IF;
    IF by_newest THEN
        RETURN QUERY UPDATE {schema}.streams SET head = head + events, generation = (head + events) >> 8
        WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0) AND name IS NOT DISTINCT FROM wanted
            AND generation = (
                SELECT generation FROM {schema}.streams
                WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0)
                    AND name IS NOT DISTINCT FROM wanted
                ORDER BY generation DESC LIMIT 1
            ) AND (NOT guarded OR (
                SELECT id FROM {schema}.staged_events WHERE stream = wanted AND id > staged_after ORDER BY id LIMIT 1
            ) IS NULL)
        RETURNING id, head;
    ELSE
        RETURN QUERY UPDATE {schema}.streams SET head = head + events, generation = (head + events) >> 8
        WHERE name = wanted AND (NOT guarded OR (
            SELECT id FROM {schema}.staged_events WHERE stream = wanted AND id > staged_after ORDER BY id LIMIT 1
        ) IS NULL)
        RETURNING id, head;
    END IF;
END
{quote};

-- Returns the offset of a consumer, whose row it locks and creates if it is missing. After a wait for the lock it has the
-- offset that the other transaction saved.
CREATE OR REPLACE FUNCTION {schema}.hold_offset(of_stream text, name text) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
DECLARE
    held bigint;
BEGIN
    SELECT "offset" INTO held FROM {schema}.offsets WHERE stream = of_stream AND consumer = name FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        INSERT INTO {schema}.offsets AS other (stream, consumer, "offset") VALUES (of_stream, name, 0)
        ON CONFLICT (stream, consumer) DO UPDATE SET "offset" = other."offset" RETURNING "offset" INTO held;
    END IF;
    RETURN held;
END
{quote};

-- Returns the attempts at the next event of a consumer.
CREATE OR REPLACE FUNCTION {schema}.find_attempts(of_stream text, name text) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
BEGIN
    RETURN coalesce((
        SELECT attempts FROM {schema}.offsets WHERE stream = of_stream AND consumer = name AND attempts_after = "offset"
    ), 0);
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.read_events(text, bigint, bigint), {schema}.staged_writers(text, xid8, bigint),
    {schema}.may_have_staged(text), {schema}.take_offsets(text, bigint, boolean, boolean),
    {schema}.hold_offset(text, text), {schema}.find_attempts(text, text) TO PUBLIC;

-- Refuses a caller whom only the server's default allows to call a function. That default is back after a
-- restore without grants, until the owner opens the store. The functions tell so by a private one.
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

-- First uses do not conflict with each other.
CREATE OR REPLACE FUNCTION {schema}.raise_for_groups() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    BEGIN
        UPDATE {schema}.schema_version SET version = 10 WHERE version < 10;
    EXCEPTION WHEN serialization_failure THEN
        -- Another first use has raised it since the snapshot. If that is too low, the next use raises it.
        NULL;
    END;
    DELETE FROM {schema}.group_checks WHERE queue = '' AND group_key = new.group_key;
    RETURN NULL;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.require_staged_events() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    BEGIN
        UPDATE {schema}.schema_version SET version = 8 WHERE version < 8;
    EXCEPTION WHEN serialization_failure THEN
        -- Another first use has raised it since the snapshot. If that is too low, the next use raises it.
        NULL;
    END;
    RETURN NULL;
END
{quote};

-- An open advances the ids of staged events past the starts of their scans.
CREATE OR REPLACE FUNCTION {schema}.reserve_ids() RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS {quote}
DECLARE
    server text := '';
    used record;
    counter regclass;
    here text;
    drawn bigint;
    taken bigint;
BEGIN
    IF current_setting('transaction_read_only')::boolean THEN
        RETURN;
    END IF;
    BEGIN
        server := (pg_control_system()).system_identifier;
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR undefined_function THEN
        -- A host may hide the identifier.
        SELECT oid INTO server FROM pg_database WHERE datname = current_database();
    END;
    PERFORM pg_advisory_xact_lock(hashtextextended({name} COLLATE "C", 9));
    FOR used IN
        SELECT * FROM (VALUES
            ('jobs_id_seq', greatest((SELECT max(id) FROM {schema}.jobs),
                (SELECT max(id) FROM {schema}.dead_jobs))),
            ('locks_token_seq', (SELECT max(token) FROM {schema}.locks)),
            ('streams_id_seq', (SELECT max(id) FROM {schema}.streams)),
            -- No index has this maximum, so it is read for an unused sequence only.
            ('staged_events_seq', greatest((SELECT (SELECT max(id) FROM {schema}.staged_events)
                FROM {schema}.staged_events_seq WHERE NOT is_called), (SELECT max(staged_mark) FROM {schema}.streams)))
        ) AS stored (sequence, id)
    LOOP
        counter := format('%I.%I', {name}, used.sequence);
        here := format('%s/%s', server, counter::oid);
        SELECT least(coalesce(pg_sequence_last_value(counter)::numeric + seqincrement - 1, 0), seqmax)
        INTO drawn FROM pg_sequence WHERE seqrelid = counter;
        SELECT greatest(max(reserved), used.id) INTO taken FROM {schema}.reserved_ids
        WHERE sequence = used.sequence AND (origin <> here OR reached > drawn);
        IF taken > drawn THEN
            drawn := setval(counter, taken);
        END IF;
        INSERT INTO {schema}.reserved_ids
        SELECT drawn, drawn + least(10000000000000, (9223372036854775807 - drawn) / 2), used.sequence, here
        WHERE NOT EXISTS (
            SELECT FROM {schema}.reserved_ids
            WHERE sequence = used.sequence AND origin = here AND drawn - reached < 10000000000000 / 10
        )
        ON CONFLICT (sequence, origin) DO UPDATE SET reached = excluded.reached, reserved = excluded.reserved;
    END LOOP;
END
{quote};

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 15;
UPDATE {schema}.schema_version SET revision = DEFAULT;
