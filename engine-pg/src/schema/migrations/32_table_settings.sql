-- Commit the previous migration before this one, or its exclusive locks would be held while this one waits for a vacuum.
--
-- This migration blocks no reader or writer. Its strongest lock is SHARE UPDATE EXCLUSIVE, so it only alters tables
-- with `SET STATISTICS` and `SET (...)`. It can be run repeatedly.

-- Autovacuum gives way to a lock after deadlock_timeout, but a manual VACUUM doesn't. Waiting delays no client, so the
-- limit is generous unless the engine, which retries, has set its own.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    wait_ms bigint := coalesce(nullif(current_setting('alkstore.lock_wait_ms', true), '')::bigint, 30000);
BEGIN
    PERFORM set_config('lock_timeout', least(greatest(deadlock_ms + 2000, wait_ms), 2147483647)::text, true);
END
{quote};

-- ANALYZE would copy samples of these values to `pg_stats`, where they outlive their rows. No plan needs them.
ALTER TABLE {schema}.jobs
    ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0, ALTER progress SET STATISTICS 0,
    ALTER last_error SET STATISTICS 0, ALTER errors SET STATISTICS 0;
ALTER TABLE {schema}.dead_jobs
    ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0, ALTER progress SET STATISTICS 0,
    ALTER last_error SET STATISTICS 0, ALTER errors SET STATISTICS 0;
ALTER TABLE {schema}.done_jobs
    ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0, ALTER output SET STATISTICS 0,
    ALTER last_error SET STATISTICS 0, ALTER errors SET STATISTICS 0;
ALTER TABLE {schema}.next_runs ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0;
ALTER TABLE {schema}.key_notes ALTER run SET STATISTICS 0;
ALTER TABLE {schema}.ended_members
    ALTER payload SET STATISTICS 0, ALTER output SET STATISTICS 0, ALTER error SET STATISTICS 0;
ALTER TABLE {schema}.steps ALTER value SET STATISTICS 0;
ALTER TABLE {schema}.signals ALTER value SET STATISTICS 0;
ALTER TABLE {schema}.events ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0;
ALTER TABLE {schema}.staged_events ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0;
ALTER TABLE {schema}.consumer_failures ALTER error SET STATISTICS 0;
ALTER TABLE {schema}.schedules ALTER payload SET STATISTICS 0;

{autovacuum}

{function latest_migration}

{function require_version}

{function find_run_in_snapshot}

{function find_run}

{function find_queue_of}

{function forget_steps}

{function frees_group_on_retry}

{function event_survives}

GRANT EXECUTE ON FUNCTION {schema}.latest_migration(), {schema}.find_run_in_snapshot(bigint, text, bigint) TO PUBLIC;

-- The new objects get the owner of `jobs`, so that they don't depend on the role that runs the migration.
DO {quote}
DECLARE
    owner regrole := (SELECT relowner FROM pg_class WHERE oid = format('%I.jobs', {name})::regclass);
BEGIN
    EXECUTE format('ALTER FUNCTION %I.latest_migration() OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.find_run_in_snapshot(bigint, text, bigint) OWNER TO %s', {name}, owner);
EXCEPTION WHEN insufficient_privilege THEN
    RAISE WARNING 'alkstore: % could not become the owner of the new functions, so % must keep its privileges', owner, current_user;
END
{quote};

-- The column's default stays at 31, because changing it takes an exclusive lock. This comes last, because the first use
-- of a feature waits for the row.
UPDATE {schema}.schema_version SET revision = {schema}.latest_migration();
