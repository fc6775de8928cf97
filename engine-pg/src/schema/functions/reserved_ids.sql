-- Reserving id ranges, so that a copy of the database never reuses an id.

-- Advances each sequence past other databases' reservations, and renews this database's own. It is
-- SECURITY DEFINER because other roles can't call `setval`. See docs/decisions/postgres-enqueue.md.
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
        SELECT drawn, drawn + least({reserved_ids}, (9223372036854775807 - drawn) / 2), used.sequence, here
        WHERE NOT EXISTS (
            SELECT FROM {schema}.reserved_ids
            WHERE sequence = used.sequence AND origin = here AND drawn - reached < {reserved_ids} / 10
        )
        ON CONFLICT (sequence, origin) DO UPDATE SET reached = excluded.reached, reserved = excluded.reserved;
    END LOOP;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.reserve_ids() TO PUBLIC;
