-- Moving the events that `append` has staged into their streams.

-- Locks a stream's row, creating it if necessary, and returns its ctid. If `waits` is false and
-- another transaction holds the row, returns null.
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
            -- INSERT has no SKIP LOCKED, so use a short timeout in case of a concurrent insert.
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

-- Moves a stream's oldest staged events into `events`, assigning their offsets. Returns whether it
-- reached `max_rows` or `max_bytes`, or null if the stream is locked and `waits` is false. See
-- docs/decisions/postgres-offsets.md.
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

GRANT EXECUTE ON FUNCTION {schema}.lock_stream(text, boolean), {schema}.move_staged(text, boolean, bigint, bigint) TO PUBLIC;
