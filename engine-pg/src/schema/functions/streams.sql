-- Stream queries that run in the application's transaction. They are functions so that they can
-- override its planner settings. Otherwise a plan cached for an empty table could keep using a
-- sequential scan.

-- Returns events after an offset, and a row with the offset 0 if the stream has staged events.
CREATE OR REPLACE FUNCTION {schema}.read_stamped_events(wanted text, after bigint, max_rows bigint)
RETURNS TABLE ("offset" bigint, key text, payload bytea, created_at bigint, headers text, stamp bigint) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
#variable_conflict use_column
BEGIN
    RETURN QUERY {read_events};
END
{quote};

-- Returns the transaction ids that wrote a stream's first `max_rows` staged events. A null
-- `max_rows` means no limit. A non-null `of_writer` restricts the search to that transaction.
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

-- Returns false only if the stream certainly has no staged events. Above READ COMMITTED, events
-- committed after the snapshot are invisible. We detect them through the server's count of scanned
-- index entries, which includes invisible ones.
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

-- Allocates offsets for `events` events, and returns the stream's id and the last offset. Returns
-- no row if the stream doesn't exist, or if `guarded` is set and there may be staged events.
--
-- `by_newest` finds the stream's row by its latest generation, skipping the dead versions that an
-- old snapshot keeps. It also returns no row if the generation changes concurrently.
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
        RETURN QUERY {take_offsets}
        RETURNING id, head;
    END IF;
END
{quote};

-- Locks a consumer's row, creating it if necessary, and returns its offset. If it had to wait for
-- another transaction, it returns the offset which that transaction saved.
CREATE OR REPLACE FUNCTION {schema}.hold_offset(of_stream text, name text) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
DECLARE
    held bigint;
BEGIN
    LOOP
        SELECT "offset" INTO held FROM {schema}.offsets WHERE stream = of_stream AND consumer = name FOR NO KEY UPDATE;
        EXIT WHEN FOUND;
        -- Avoid DO UPDATE, which would stop the caller's statement from updating the row.
        INSERT INTO {schema}.offsets (stream, consumer, "offset") VALUES (of_stream, name, 0) ON CONFLICT DO NOTHING;
    END LOOP;
    RETURN held;
END
{quote};

-- Returns how many attempts a consumer has made at its next event.
CREATE OR REPLACE FUNCTION {schema}.find_attempts(of_stream text, name text) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
BEGIN
    RETURN coalesce((
        SELECT attempts FROM {schema}.offsets WHERE stream = of_stream AND consumer = name AND attempts_after = "offset"
    ), 0);
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.staged_writers(text, xid8, bigint),
    {schema}.may_have_staged(text), {schema}.take_offsets(text, bigint, boolean, boolean),
    {schema}.hold_offset(text, text), {schema}.find_attempts(text, text), {schema}.read_stamped_events(text, bigint, bigint) TO PUBLIC;

-- Deletes a consumer's failure, which would otherwise be listed again when a rewound consumer reaches that offset.
CREATE OR REPLACE FUNCTION {schema}.forget_failure(of_stream text, of_consumer text)
RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    DELETE FROM {schema}.consumer_failures WHERE stream = of_stream AND consumer = of_consumer;
    RETURN true;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.forget_failure(text, text) TO PUBLIC;
