-- Simulates a failover to a lagging standby, in one database of a running server.
--
-- Deferred triggers number the commits that write. Commit `kept` copies all rows and sequences. Commit `last` puts
-- the copy back and changes the server's hash. Its client sees a success, as if the old primary had replied just
-- before it crashed. Other transactions are aborted, but idle sessions stay open, as a pooler's clients do.

CREATE SCHEMA rewind;
CREATE TABLE rewind.plan (kept bigint, last bigint, commits bigint, rewound_by xid);
CREATE TABLE rewind.copy (position serial, statement text);
-- Not rewound, so that a failed trial can show its lost writes too.
CREATE TABLE rewind.writes (number bigint, change text, position serial);
CREATE TABLE rewind.tables AS SELECT oid::regclass::text AS name FROM pg_class
WHERE relkind = 'r' AND relnamespace IN ('alkstore'::regnamespace, 'public'::regnamespace);

CREATE FUNCTION rewind.take_copy() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    item text;
    content text;
BEGIN
    FOR item IN SELECT name FROM rewind.tables WHERE pg_relation_size(name) > 0 LOOP
        EXECUTE format('SELECT array_agg(stored)::text FROM %s AS stored', item) INTO content;
        INSERT INTO rewind.copy (statement)
        SELECT format('INSERT INTO %s OVERRIDING SYSTEM VALUE SELECT * FROM unnest(%L::%1$s[])', item, content) WHERE content IS NOT NULL;
    END LOOP;
    -- A real standby's sequences are up to 32 draws ahead. Having none to spare is the worst case.
    INSERT INTO rewind.copy (statement)
    SELECT format('SELECT setval(%s, %s, %L)', seqrelid, coalesce(drawn, seqstart), drawn IS NOT NULL)
    FROM pg_sequence, pg_sequence_last_value(seqrelid) AS drawn WHERE seqrelid::regclass::text LIKE 'alkstore.%';
END $$;

CREATE FUNCTION rewind.abort_others() RETURNS void LANGUAGE sql AS $$
    SELECT pg_stat_clear_snapshot();
    SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND xact_start IS NOT NULL;
$$;

CREATE FUNCTION rewind.restore_copy() RETURNS void LANGUAGE plpgsql SET session_replication_role = replica AS $$
DECLARE
    fires_triggers text := pg_get_functiondef('alkstore.fires_triggers'::regproc);
    item text;
BEGIN
    FOR item IN TABLE rewind.tables LOOP
        LOOP
            BEGIN
                EXECUTE format('LOCK %s NOWAIT', item);
                EXIT;
            EXCEPTION WHEN lock_not_available THEN
                PERFORM rewind.abort_others(), pg_sleep(0.005);
            END;
        END LOOP;
    END LOOP;

    CREATE OR REPLACE FUNCTION alkstore.fires_triggers() RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RETURN false; END';
    FOR item IN SELECT name FROM rewind.tables WHERE pg_relation_size(name) > 0 LOOP
        EXECUTE format('DELETE FROM %s', item);
    END LOOP;
    FOR item IN SELECT statement FROM rewind.copy ORDER BY position LOOP
        EXECUTE item;
    END LOOP;
    EXECUTE fires_triggers;

    -- Any number from 2^48 up to 2^49 will do. Replacing the wrapper discards the plans that hold the old one.
    CREATE OR REPLACE FUNCTION alkstore.hash_server() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN 456789123456789; END';
    CREATE OR REPLACE FUNCTION alkstore.server_stamp() RETURNS bigint LANGUAGE plpgsql IMMUTABLE
        AS 'BEGIN RETURN alkstore.hash_server(); END';
    PERFORM rewind.abort_others();
END $$;

-- Queues `count_commit` behind alkstore's own deferred triggers, which can write and wait for locks.
CREATE FUNCTION rewind.count_write() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    number bigint := coalesce(nullif(current_setting('rewind.writes', true), '')::bigint, 0) + 1;
BEGIN
    INSERT INTO rewind.writes VALUES (set_config('rewind.writes', number::text, true)::bigint,
        format('%s %s %s', tg_op, tg_table_name, json_strip_nulls(to_json(coalesce(new, old)))));
    RETURN NULL;
END $$;

CREATE FUNCTION rewind.count_commit() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$
DECLARE
    plan rewind.plan;
BEGIN
    IF new.number <> current_setting('rewind.writes')::bigint THEN
        RETURN NULL;
    END IF;
    -- The row's lock makes transactions commit in the order of their numbers.
    UPDATE rewind.plan SET commits = commits + 1 RETURNING * INTO plan;
    IF plan.commits = plan.kept THEN
        PERFORM rewind.take_copy();
    ELSIF plan.commits = plan.last THEN
        UPDATE rewind.plan SET rewound_by = pg_current_xact_id()::xid;
        PERFORM rewind.restore_copy();
    ELSIF transaction_timestamp() <= pg_xact_commit_timestamp(plan.rewound_by) THEN
        -- This transaction began between `abort_others` and the rewind's commit, so it has seen both servers.
        PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(1);
    END IF;
    RETURN NULL;
END $$;

CREATE CONSTRAINT TRIGGER count_commit AFTER INSERT ON rewind.writes INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION rewind.count_commit();

DO $$
DECLARE
    item text;
BEGIN
    -- Workers write their statistics on a timer, which would only make the numbering less repeatable.
    FOR item IN SELECT name FROM rewind.tables WHERE name NOT LIKE '%activity' LOOP
        -- A row's triggers fire in alphabetical order.
        EXECUTE format('CREATE CONSTRAINT TRIGGER zz_count_write AFTER INSERT OR UPDATE OR DELETE ON %s INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION rewind.count_write()', item);
    END LOOP;
END $$;
