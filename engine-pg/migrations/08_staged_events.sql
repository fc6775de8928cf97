-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('schema_version streams', ' '))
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

-- Events without an offset. Their ids are drawn one by one, so they are in the order of the appends.
CREATE SEQUENCE {schema}.staged_events_seq;
CREATE TABLE {schema}.staged_events (
    id bigint NOT NULL DEFAULT nextval({quote}{schema}.staged_events_seq{quote}),
    writer xid8 NOT NULL DEFAULT pg_current_xact_id(),
    created_at bigint NOT NULL,
    stream text COLLATE "C" NOT NULL,
    key text COLLATE "C",
    headers text COLLATE "C",
    payload bytea NOT NULL,
    PRIMARY KEY (stream, id)
) WITH (vacuum_truncate = false);

-- Scans start at `staged_after`: the stream has no staged event up to that id, and never will. Only the
-- transactions `staged_writers` can still commit one up to `staged_mark`.
ALTER TABLE {schema}.streams ADD staged_after bigint NOT NULL DEFAULT 0,
    ADD staged_mark bigint NOT NULL DEFAULT 0, ADD staged_writers text[];
-- Locks the row of a stream, which it creates if necessary, and returns its address. Returns null if
-- another transaction holds the row, unless it waits.
CREATE OR REPLACE FUNCTION {schema}.lock_stream(wanted text, waits boolean) RETURNS tid
LANGUAGE plpgsql AS {quote}
DECLARE
    hash bigint := hashtextextended(wanted COLLATE "C", 0);
    usual_timeout text := current_setting('lock_timeout');
    newest bigint;
    address tid;
BEGIN
    LOOP
        SELECT generation INTO newest FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hash AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1;
        IF FOUND AND waits THEN
            SELECT ctid INTO address FROM {schema}.streams
            WHERE hashtextextended(name, 0) = hash AND name IS NOT DISTINCT FROM wanted
                AND generation = newest
            FOR NO KEY UPDATE;
            EXIT WHEN FOUND;
        ELSIF FOUND THEN
            SELECT ctid INTO address FROM {schema}.streams
            WHERE hashtextextended(name, 0) = hash AND name IS NOT DISTINCT FROM wanted
                AND generation = newest
            FOR NO KEY UPDATE SKIP LOCKED;
            EXIT;
        ELSIF waits THEN
            INSERT INTO {schema}.streams (name, head) VALUES (wanted, 0) ON CONFLICT DO NOTHING;
        ELSE
            -- An insert cannot skip the row of an open transaction.
            BEGIN
                PERFORM set_config('lock_timeout', '1ms', true);
                INSERT INTO {schema}.streams (name, head) VALUES (wanted, 0) ON CONFLICT DO NOTHING;
                PERFORM set_config('lock_timeout', usual_timeout, true);
            EXCEPTION WHEN lock_not_available THEN
                EXIT;
            END;
        END IF;
    END LOOP;
    RETURN address;
END
{quote};

-- Moves the first staged events of a stream to its end. Returns whether it has reached a limit, or null
-- if another transaction holds the stream.
CREATE OR REPLACE FUNCTION {schema}.move_staged(wanted text, waits boolean, max_rows bigint, max_bytes bigint)
RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS {quote}
DECLARE
    staging regclass := format('%I.staged_events', {name});
    address tid;
    known record;
    step record;
    writers text[];
    has_prepared boolean;
    settled bigint;
BEGIN
    IF NOT waits THEN
        -- Readers do wait for each other, so that each sees the events that were committed before it.
        PERFORM pg_advisory_xact_lock(hashtextextended(wanted COLLATE "C", staging::oid::bigint));
    END IF;
    address := {schema}.lock_stream(wanted, waits);
    IF address IS NULL THEN
        RETURN NULL;
    END IF;
    SELECT id, head, staged_after, staged_mark, staged_writers INTO STRICT known
    FROM {schema}.streams WHERE ctid = address;

    WITH sized AS MATERIALIZED (
        SELECT ctid AS place, id, octet_length(payload)::bigint + coalesce(octet_length(key), 0)
            + coalesce(octet_length(headers), 0) AS size
        FROM {schema}.staged_events WHERE stream = wanted AND id > known.staged_after
        ORDER BY id LIMIT max_rows
    ),
    chosen AS MATERIALIZED (
        SELECT * FROM (SELECT *, sum(size) OVER (ORDER BY id) AS total FROM sized) AS summed
        WHERE total - size < max_bytes
    ),
    taken AS (
        DELETE FROM {schema}.staged_events WHERE ctid = ANY (ARRAY(SELECT place FROM chosen))
        RETURNING id, created_at, key, headers, payload
    ),
    moved AS (
        INSERT INTO {schema}.events (stream, "offset", created_at, key, headers, payload)
        SELECT known.id, known.head + row_number() OVER (ORDER BY id), created_at, key, headers, payload
        FROM taken
    )
    SELECT known.head + count(*) AS head, max(id) AS last,
        count(*) = max_rows OR max(total) >= max_bytes AS more
    INTO step FROM chosen;
    IF step.last IS NULL THEN
        RETURN false;
    END IF;

    -- Advances the start of scans once in 64 events. An insert locks the table before it draws its id, and
    -- the statement after the list of locks sees the commits of all transactions that are not in it.
    IF step.head >> 6 > known.head >> 6
        AND current_setting('transaction_isolation') = 'read committed'
    THEN
        SELECT array_agg(virtualtransaction), bool_or(pid IS NULL) INTO writers, has_prepared
        FROM pg_locks
        WHERE relation = staging AND mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database());
        IF (has_prepared OR writers && known.staged_writers) IS NOT TRUE THEN
            settled := greatest(known.staged_mark, CASE WHEN writers IS NULL THEN step.last END);
            known.staged_after := least(settled, (
                SELECT id - 1 FROM {schema}.staged_events
                WHERE stream = wanted AND id > known.staged_after ORDER BY id LIMIT 1
            ));
            known.staged_mark := greatest(known.staged_mark, step.last);
            known.staged_writers := writers;
        END IF;
    END IF;
    UPDATE {schema}.streams
    SET head = step.head, generation = step.head >> 8, staged_after = known.staged_after,
        staged_mark = known.staged_mark, staged_writers = known.staged_writers
    WHERE ctid = address;
    RETURN step.more;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.lock_stream, {schema}.move_staged TO PUBLIC;

-- A role that may use the jobs may use staged_events too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT %s ON %I.staged_events TO %s', granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

-- A role that may use the jobs may use staged_events_seq too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT DISTINCT 'USAGE' AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT %s ON %I.staged_events_seq TO %s', granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 8;
UPDATE {schema}.schema_version SET revision = DEFAULT;
