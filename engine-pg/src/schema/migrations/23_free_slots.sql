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

-- Returns the prefix of `ids` that a claim may take. It ends with the job whose payload reaches
-- `max_bytes` in total, or before the first job beyond `free_slots` that would be on its last
-- attempt. Either bound may be NULL.
CREATE OR REPLACE FUNCTION {schema}.fit_claim(ids bigint[], max_bytes bigint, free_slots bigint)
RETURNS bigint[] LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    -- Usually all jobs fit, which one unordered lookup shows.
    IF (
        SELECT sum(octet_length(payload)) > max_bytes
            OR cardinality(ids) > free_slots AND bool_or(attempts + 1 >= max_attempts)
        FROM {schema}.jobs WHERE id = ANY (ids)
    ) THEN
        RETURN ARRAY(
            SELECT pick FROM (
                SELECT pick, nth, sum(bytes) OVER so_far - bytes >= max_bytes
                    OR bool_or(is_last_attempt AND nth > free_slots) OVER so_far AS is_cut
                FROM unnest(ids) WITH ORDINALITY AS picks (pick, nth), LATERAL (
                    SELECT octet_length(payload) AS bytes, attempts + 1 >= max_attempts AS is_last_attempt
                    FROM {schema}.jobs WHERE id = pick LIMIT 1
                ) AS job
                WINDOW so_far AS (ORDER BY nth)
            ) AS checked WHERE is_cut IS NOT TRUE ORDER BY nth
        );
    END IF;
    RETURN ids;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.fit_claim(bigint[], bigint, bigint) TO PUBLIC;

-- Called by `claim_bounded` and by earlier releases. `free_slots` arrives in a transaction-local
-- setting, so that both functions keep the signatures that running processes use.
CREATE OR REPLACE FUNCTION {schema}.fit_jobs(ids bigint[], max_bytes bigint) RETURNS bigint[] LANGUAGE plpgsql STABLE AS {quote}
BEGIN
    RETURN {schema}.fit_claim(ids, max_bytes, nullif(current_setting('alkstore.free_slots', true), '')::bigint);
END
{quote};

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 23;
UPDATE {schema}.schema_version SET revision = DEFAULT;
