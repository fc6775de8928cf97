-- Commit the previous migration before this one. On a busy database, one transaction can't lock the tables of jobs, streams
-- and locks together, because applications use them in any order.

-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('events schema_version staged_events streams', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}) ORDER BY relname
    );
    -- Optional limits on the wait for each attempt's first exclusive lock, and on all attempts together.
    wait_ms bigint := coalesce(nullif(current_setting('alkstore.lock_wait_ms', true), '')::bigint, 1000);
    total_ms bigint := nullif(current_setting('alkstore.lock_total_ms', true), '')::bigint;
    end_time timestamptz;
    this_second bigint;
    lease_end bigint;
    altered regclass;
    began timestamptz;
    left_ms bigint;
BEGIN
    -- Autovacuum gives way to a lock after deadlock_timeout. This lock delays no reader or writer.
    PERFORM set_config('lock_timeout', least(deadlock_ms + 2000, 2147483647)::text, true);
    FOREACH altered IN ARRAY tables LOOP
        EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', altered);
    END LOOP;
    end_time := clock_timestamp() + total_ms * interval '1 millisecond';
    -- Heartbeats wait behind the next locks, even for other tables, because they share connections with statements
    -- that do. So wait for half of the shortest remaining lease at most, and leave the rest for the migration.
    -- Deadlines are rounded down to seconds, but any lease that is being renewed can spare 100 ms.
    IF tables <> '{}' AND (
        SELECT count(*) = 2 FROM pg_class WHERE relname IN ('jobs', 'locks')
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    ) THEN
        this_second := floor(date_part('epoch', clock_timestamp()));
        -- The upper bound excludes parked jobs, and leases that never end.
        lease_end := least(
            (SELECT min(claim_expires_at) FROM {schema}.jobs WHERE claim_expires_at BETWEEN this_second AND this_second + 86400),
            (SELECT min(expires_at) FROM {schema}.locks WHERE expires_at BETWEEN this_second AND this_second + 86400)
        );
        IF lease_end IS NOT NULL THEN
            end_time := least(end_time, clock_timestamp() + greatest((to_timestamp(lease_end) - clock_timestamp()) / 2, '100 ms'));
        END IF;
    END IF;
    -- While the migration holds one lock, it gives all of them up before the server would end a business
    -- transaction as a deadlock. The server checks for that once, after a session has waited for deadlock_timeout.
    FOR attempt IN 1..20 LOOP
        began := clock_timestamp();
        left_ms := 1000 * date_part('epoch', end_time - began);
        PERFORM set_config('lock_timeout', greatest(least(wait_ms, left_ms), 1)::text, true);
        BEGIN
            FOREACH altered IN ARRAY tables LOOP
                EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', altered);
                IF attempt = 1 OR total_ms IS NULL THEN
                    -- A transaction may have been queued behind us since this attempt began.
                    left_ms := least(deadlock_ms / 10, 100, deadlock_ms * 0.8 - 1000 * date_part('epoch', clock_timestamp() - began));
                ELSE
                    -- Several tables are busy, so wait until shortly before the next check that could find a deadlock.
                    -- A session that holds no lock can't be part of one.
                    WITH sessions AS (
                        SELECT 1000 * date_part('epoch', clock_timestamp() - min(waitstart)) AS waited_ms FROM pg_locks
                        GROUP BY pid HAVING bool_or(granted AND locktype <> 'virtualxid')
                    )
                    SELECT deadlock_ms * 0.8 - coalesce(max(waited_ms), 0) INTO left_ms
                    FROM sessions WHERE waited_ms < deadlock_ms * 1.2;
                END IF;
                left_ms := least(left_ms, 1000 * date_part('epoch', end_time - clock_timestamp()));
                PERFORM set_config('lock_timeout', greatest(left_ms, 1)::text, true);
            END LOOP;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF altered = tables[1] OR attempt = 20 OR clock_timestamp() >= end_time THEN
                RAISE;
            END IF;
            tables := altered || array_remove(tables, altered);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', '1s', true);
END
{quote};

ALTER TABLE {schema}.events ADD COLUMN stamp bigint;

CREATE OR REPLACE FUNCTION {schema}.event_survives(wanted text, nth bigint, its_stamp bigint) RETURNS boolean
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    RETURN (
        SELECT coalesce((
            SELECT stamp IS NOT DISTINCT FROM its_stamp FROM {schema}.events WHERE stream = streams.id AND "offset" = nth
        ), nth <= head) FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0) AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1
    ) IS TRUE;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.read_stamped_events(wanted text, after bigint, max_rows bigint)
RETURNS TABLE ("offset" bigint, key text, payload bytea, created_at bigint, headers text, stamp bigint) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
#variable_conflict use_column
BEGIN
    RETURN QUERY WITH known AS MATERIALIZED (
        SELECT id, staged_after FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0) AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1
    )
    (SELECT "offset", key, payload, created_at, headers, stamp FROM {schema}.events
    WHERE stream = (SELECT id FROM known) AND "offset" > after ORDER BY "offset" LIMIT max_rows)
    UNION ALL
    (SELECT 0::bigint, NULL, '', 0::bigint, NULL, NULL FROM {schema}.staged_events
    WHERE stream = wanted AND id > coalesce((SELECT staged_after FROM known), 0) ORDER BY id LIMIT 1);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.read_events(wanted text, after bigint, max_rows bigint)
RETURNS TABLE ("offset" bigint, key text, payload bytea, created_at bigint, headers text) LANGUAGE plpgsql AS {quote}
#variable_conflict use_column
BEGIN
    RETURN QUERY SELECT "offset", key, payload, created_at, headers FROM {schema}.read_stamped_events(wanted, after, max_rows);
END
{quote};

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
        -- Readers still wait for each other, so that each sees all events committed before it started.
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
        INSERT INTO {schema}.events (stream, "offset", created_at, key, headers, payload, stamp)
        SELECT known.id, known.head + row_number() OVER (ORDER BY id), created_at, key, headers, payload, {schema}.server_stamp()
        FROM taken
    )
    SELECT known.head + count(*) AS head, max(id) AS last,
        count(*) = max_rows OR max(total) >= max_bytes AS more
    INTO step FROM chosen;
    IF step.last IS NULL THEN
        RETURN false;
    END IF;

    -- Advance `staged_after` once per 64 events. An insert locks the table before allocating its id, so
    -- `pg_locks` lists every transaction that could still commit a lower id. The statement after that
    -- sees all other transactions' events.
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

GRANT EXECUTE ON FUNCTION {schema}.event_survives(text, bigint, bigint), {schema}.read_stamped_events(text, bigint, bigint) TO PUBLIC;

CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.streams EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.streams ENABLE ALWAYS TRIGGER before_draw;
CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.staged_events EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.staged_events ENABLE ALWAYS TRIGGER before_draw;

-- The new objects get the owner of `jobs`, so that they don't depend on the role that runs the migration.
DO {quote}
DECLARE
    owner regrole := (SELECT relowner FROM pg_class WHERE oid = format('%I.jobs', {name})::regclass);
BEGIN
    EXECUTE format('ALTER FUNCTION %I.event_survives(text, bigint, bigint) OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.read_stamped_events(text, bigint, bigint) OWNER TO %s', {name}, owner);
EXCEPTION WHEN insufficient_privilege THEN
    RAISE WARNING 'alkstore: % could not become the owner of the new functions, so % must keep its privileges', owner, current_user;
END
{quote};

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 31;
UPDATE {schema}.schema_version SET revision = DEFAULT;
