-- Moving the sequences on, so that a copy of the database or a promoted standby never reuses an id.

-- Describes each sequence. `here` is this database's origin, `drawn` the last id that the sequence has covered, and
-- `taken` the last one that another database may have used.
CREATE OR REPLACE FUNCTION {schema}.inspect_sequences()
RETURNS TABLE (sequence_name text, counter regclass, increment bigint, here text, drawn bigint, taken bigint)
LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    server text := '';
BEGIN
    BEGIN
        server := (pg_control_system()).system_identifier;
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR undefined_function THEN
        -- A host may hide the identifier.
        SELECT oid INTO server FROM pg_database WHERE datname = current_database();
    END;
    FOREACH sequence_name IN ARRAY ARRAY['jobs_id_seq', 'locks_token_seq', 'streams_id_seq', 'staged_events_seq'] LOOP
        counter := format('%I.%I', {name}, sequence_name);
        here := format('%s/%s', server, counter::oid);
        SELECT least(coalesce(pg_sequence_last_value(counter)::numeric + seqincrement - 1, 0), seqmax), seqincrement
        INTO drawn, increment FROM pg_sequence WHERE seqrelid = counter;
        SELECT max(reserved) INTO taken FROM {schema}.reserved_ids
        WHERE sequence = sequence_name AND (origin <> here OR reached > drawn);
        RETURN NEXT;
    END LOOP;
END
{quote};

-- Advances each sequence past other databases' reservations, and renews this database's own. It is
-- SECURITY DEFINER because other roles can't call `setval`. See docs/decisions/postgres-enqueue.md.
CREATE OR REPLACE FUNCTION {schema}.reserve_ids() RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS {quote}
DECLARE
    ids record;
BEGIN
    IF current_setting('transaction_read_only')::boolean THEN
        RETURN;
    END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended({name} COLLATE "C", 9));
    FOR ids IN
        SELECT * FROM (VALUES
            ('jobs_id_seq', greatest((SELECT max(id) FROM {schema}.jobs),
                (SELECT max(id) FROM {schema}.dead_jobs))),
            ('locks_token_seq', (SELECT max(token) FROM {schema}.locks)),
            ('streams_id_seq', (SELECT max(id) FROM {schema}.streams)),
            -- No index has this maximum, so it is read for an unused sequence only.
            ('staged_events_seq', greatest((SELECT (SELECT max(id) FROM {schema}.staged_events)
                FROM {schema}.staged_events_seq WHERE NOT is_called), (SELECT max(staged_mark) FROM {schema}.streams)))
        ) AS stored (sequence_name, last_stored) JOIN {schema}.inspect_sequences() USING (sequence_name)
    LOOP
        ids.taken := greatest(ids.taken, ids.last_stored);
        IF ids.taken > ids.drawn THEN
            ids.drawn := setval(ids.counter, ids.taken);
        END IF;
        INSERT INTO {schema}.reserved_ids
        SELECT ids.drawn, ids.drawn + least({reserved_ids}, (9223372036854775807 - ids.drawn) / 2), ids.sequence_name, ids.here
        WHERE NOT EXISTS (
            SELECT FROM {schema}.reserved_ids
            WHERE sequence = ids.sequence_name AND origin = ids.here AND ids.drawn - reached < {reserved_ids} / 10
        )
        ON CONFLICT (sequence, origin) DO UPDATE SET reached = excluded.reached, reserved = excluded.reserved;
    END LOOP;
END
{quote};

-- Before a server's first draw, skips other databases' reservations and the ids that lost commits may have used.
--
-- This runs in the application's transaction, so it writes no row and keeps no lock. The exception at the end
-- releases the locks, but doesn't undo `setval`.
CREATE OR REPLACE FUNCTION {schema}.skip_used_ids() RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS {quote}
DECLARE
    server bigint := {schema}.hash_server();
    previous bigint;
    draws bigint;
    ids record;
    target bigint;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended({name} COLLATE "C", 9));
    previous := pg_sequence_last_value({last_server});
    IF previous IS DISTINCT FROM server THEN
        FOR ids IN SELECT * FROM {schema}.inspect_sequences() LOOP
            target := greatest(ids.drawn, ids.taken);
            -- The first row is the job ids', and sets the gap for all sequences. Small ids get a small gap, so that one restart
            -- doesn't overflow an application's `integer` column.
            draws := coalesce(draws, CASE WHEN previous = -server THEN 0 WHEN target < 2147483648 THEN 10000 ELSE 10000000 END);
            target := target + least(draws * ids.increment, (9223372036854775807 - target) / 2);
            IF target > ids.drawn THEN
                PERFORM setval(ids.counter, target);
            END IF;
        END LOOP;
        PERFORM setval({last_server}, server);
    END IF;
    RAISE SQLSTATE 'AK001';
EXCEPTION WHEN SQLSTATE 'AK001' THEN
    NULL;
END
{quote};

-- Use this instead of `nextval`.
CREATE OR REPLACE FUNCTION {schema}.next_job_id() RETURNS bigint LANGUAGE plpgsql AS {quote}
BEGIN
    IF pg_sequence_last_value({last_server}) IS DISTINCT FROM {schema}.server_stamp() THEN
        PERFORM {schema}.skip_used_ids();
    END IF;
    RETURN nextval({job_ids});
END
{quote};

-- The same check for columns whose default draws an id. A replicated row draws none, and may arrive before the
-- reservations. Asking `fires_triggers` in the trigger's WHEN would slow down every insert.
CREATE OR REPLACE FUNCTION {schema}.check_before_draw() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    IF pg_sequence_last_value({last_server}) IS DISTINCT FROM {schema}.server_stamp() THEN
        IF {schema}.fires_triggers() THEN
            PERFORM {schema}.skip_used_ids();
        END IF;
    END IF;
    -- This is null too, and cheaper than evaluating a literal.
    RETURN new;
END
{quote};

-- Makes the next draw read the reservations again. A server that has drawn ids can become a logical subscriber, and
-- later take over again without a restart.
CREATE OR REPLACE FUNCTION {schema}.recheck_reservations() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    PERFORM setval({last_server}, -server) FROM {schema}.hash_server() AS server WHERE server = pg_sequence_last_value({last_server});
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.recheck_reservations() FROM PUBLIC;

GRANT EXECUTE ON FUNCTION {schema}.reserve_ids(), {schema}.inspect_sequences(), {schema}.skip_used_ids(), {schema}.next_job_id() TO PUBLIC;
