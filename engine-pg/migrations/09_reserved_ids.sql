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

-- Upper bounds of the sequences, for copies of the tables. The database `origin` has given out the
-- numbers up to `reached`, and stays below `reserved`. Each database writes its own rows only.
CREATE TABLE {schema}.reserved_ids (
    reached bigint NOT NULL,
    reserved bigint NOT NULL,
    sequence text COLLATE "C" NOT NULL,
    origin text COLLATE "C" NOT NULL,
    PRIMARY KEY (sequence, origin)
);

-- The first migration sets the sequence of tokens. If it is unset, the tables were copied from a
-- release that reserved nothing.
INSERT INTO {schema}.reserved_ids
SELECT 0, 10000000000000, unnest(ARRAY['jobs_id_seq', 'locks_token_seq', 'streams_id_seq']), 'unknown'
FROM {schema}.locks_token_seq WHERE NOT is_called;

-- Advances each sequence past the numbers that other databases have reserved, and renews the
-- reservations of this one. It has the rights of its owner, because other roles may not set a sequence.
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
            ('staged_events_seq', (SELECT (SELECT max(id) FROM {schema}.staged_events)
                FROM {schema}.staged_events_seq WHERE NOT is_called))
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

GRANT EXECUTE ON FUNCTION {schema}.reserve_ids TO PUBLIC;

-- A role that may use the jobs may use reserved_ids too.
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
        EXECUTE format('GRANT %s ON %I.reserved_ids TO %s', granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 9;
UPDATE {schema}.schema_version SET revision = DEFAULT;
