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

-- Autovacuum's defaults can't keep up with a busy queue: its tables grow to gigabytes, and its rate halves. So the tables
-- whose rows come and go are vacuumed sooner, and with ten times the cost limit. Removing the cost delay would also work,
-- but an unthrottled vacuum can use up a cloud disk's burst credits.
--
-- A table keeps any value that it already has. It gets no scale factor above the server's, and no cost limit below it.
DO {quote}
DECLARE
    -- -1 makes autovacuum use `vacuum_cost_limit`. If this role or session overrides that, we can't see the server's value,
    -- and assume the default.
    server_cost_limit int := coalesce(nullif(current_setting('autovacuum_vacuum_cost_limit')::int, -1), (
        SELECT CASE WHEN source IN ('user', 'database user', 'client', 'session') THEN boot_val ELSE setting END::int
        FROM pg_settings WHERE name = 'vacuum_cost_limit'
    ));
    server_scale_factor float8 := current_setting('autovacuum_vacuum_scale_factor');
    target regclass;
    own_settings text[];
BEGIN
    FOR target IN
        SELECT format('%I.%I', {name}, table_name) FROM unnest(ARRAY[
            'jobs', 'dead_jobs', 'done_jobs', 'unique_keys', 'next_runs', 'key_notes', 'rated_groups', 'group_checks',
            'bookmarks', 'fan_ins', 'ended_members', 'steps', 'suspensions', 'signals', 'early_signals', 'requeued_runs',
            'events', 'staged_events'
        ]) AS table_name
    LOOP
        -- Waits for an operator who is changing the settings. This lock delays no reader or writer.
        EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', target);
        own_settings := ARRAY(SELECT option_name FROM pg_class, pg_options_to_table(reloptions) WHERE oid = target);
        IF server_scale_factor > 0.01 AND NOT own_settings && ARRAY['autovacuum_vacuum_scale_factor'] THEN
            EXECUTE format('ALTER TABLE %s SET (autovacuum_vacuum_scale_factor = 0.01)', target);
        END IF;
        -- The limit and the delay set the pace together, so we leave the limit alone if the operator has set a delay.
        IF server_cost_limit < 2000 AND NOT own_settings && ARRAY['autovacuum_vacuum_cost_limit', 'autovacuum_vacuum_cost_delay'] THEN
            EXECUTE format('ALTER TABLE %s SET (autovacuum_vacuum_cost_limit = 2000)', target);
        END IF;
    END LOOP;
END
{quote};


CREATE OR REPLACE FUNCTION {schema}.latest_migration() RETURNS bigint LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN 32;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.require_version(needed bigint) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    newest bigint;
    highest_possible bigint;
    reason text;
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.schema_version WHERE version < needed) THEN
        RETURN;
    END IF;
    SELECT max(version), greatest(max(revision), needed) INTO newest, highest_possible FROM {schema}.schema_version;
    BEGIN
        DELETE FROM {schema}.schema_version WHERE version < newest;
        UPDATE {schema}.schema_version SET version = needed WHERE version < needed;
        IF FOUND THEN
            RETURN;
        END IF;
    EXCEPTION WHEN serialization_failure OR unique_violation THEN
        NULL;
    END;
    IF newest >= needed THEN
        RETURN;
    END IF;
    BEGIN
        -- The primary key sees rows that we can't, so this fails if the version is high enough.
        INSERT INTO {schema}.schema_version (version, revision)
        SELECT generate_series(needed, highest_possible), {schema}.latest_migration();
        DELETE FROM {schema}.schema_version WHERE version > needed;
    EXCEPTION WHEN unique_violation THEN
        NULL;
    WHEN serialization_failure THEN
        -- ON CONFLICT checks the key before it writes. Finding an invisible row is a serialization
        -- failure too, but only a rejected write has a DETAIL.
        FOR candidate IN needed..highest_possible LOOP
            BEGIN
                INSERT INTO {schema}.schema_version (version) VALUES (candidate) ON CONFLICT DO NOTHING;
                RAISE serialization_failure USING DETAIL = 'Undoing the insert.';
            EXCEPTION WHEN serialization_failure THEN
                GET STACKED DIAGNOSTICS reason = PG_EXCEPTION_DETAIL;
                IF reason = '' THEN
                    RETURN;
                END IF;
            END;
        END LOOP;
        RAISE;
    END;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.find_run_in_snapshot(
    now bigint, of_queue text, address bigint, OUT workflow_id bigint, OUT job_id bigint, OUT state text
) LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_sort = off AS {quote}
BEGIN
    job_id := coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address);
    SELECT coalesce(run_id, id), CASE WHEN expires_at <= now THEN 'dead' ELSE 'live' END INTO workflow_id, state
    FROM {schema}.jobs WHERE id = job_id AND queue IS NOT DISTINCT FROM of_queue;
    IF NOT FOUND THEN
        SELECT coalesce(run_id, id), 'dead' INTO workflow_id, state
        FROM {schema}.dead_jobs WHERE id BETWEEN job_id AND job_id AND queue IS NOT DISTINCT FROM of_queue ORDER BY id LIMIT 1;
    END IF;
    IF NOT FOUND THEN
        SELECT coalesce(run_id, id), 'kept' INTO workflow_id, state
        FROM {schema}.done_jobs WHERE id BETWEEN job_id AND job_id AND (queue = of_queue AND kept_until > now) IS TRUE ORDER BY id LIMIT 1;
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.find_run(
    now bigint, of_queue text, address bigint, OUT workflow_id bigint, OUT job_id bigint, OUT state text
) LANGUAGE plpgsql AS {quote}
BEGIN
    LOCK TABLE {schema}.requeued_runs, {schema}.jobs, {schema}.dead_jobs, {schema}.done_jobs IN ACCESS SHARE MODE;
    SELECT * INTO workflow_id, job_id, state FROM {schema}.find_run_in_snapshot(now, of_queue, address);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.find_queue_of(now bigint, address bigint)
RETURNS text LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_sort = off AS {quote}
BEGIN
    RETURN (
        SELECT coalesce(
            (SELECT queue FROM {schema}.jobs WHERE id = job_id),
            (SELECT queue FROM {schema}.dead_jobs WHERE id BETWEEN job_id AND job_id ORDER BY id LIMIT 1),
            (SELECT CASE WHEN kept_until > now THEN queue END FROM {schema}.done_jobs WHERE id BETWEEN job_id AND job_id ORDER BY id LIMIT 1)
        ) FROM (SELECT coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address) AS job_id OFFSET 0) AS latest
    );
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.forget_steps(now bigint, of_queue text, workflow_id bigint, first_step bigint, returns_signals boolean)
RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    joins bigint[];
    last_number bigint;
BEGIN
    WITH gone AS (
        DELETE FROM {schema}.steps WHERE run_id = workflow_id AND number >= first_step AND kind <> 'compensation'
        RETURNING number, ended_at, name, fan_in, CASE WHEN returns_signals AND kind = 'signal' THEN value END AS value
    ), returned AS (
        SELECT number, ended_at AS sent_at, name, value FROM gone WHERE value IS NOT NULL
    ), displaced AS (
        DELETE FROM {schema}.signals WHERE run_id = workflow_id AND number > 0 AND number <= (
            SELECT max(number) FROM (
                SELECT number, row_number() OVER (ORDER BY number) AS nth FROM {schema}.signals WHERE run_id = workflow_id AND number > 0
            ) AS unconsumed WHERE number < nth + (SELECT count(*) FROM returned)
        ) RETURNING number, sent_at, name, value
    ), stored AS (
        -- Aggregating `displaced` finishes its deletions before we reuse the numbers.
        INSERT INTO {schema}.signals
        SELECT workflow_id, row_number() OVER (ORDER BY is_displaced, number), sent_at, of_queue, name, value
        FROM (SELECT *, false AS is_displaced FROM returned UNION ALL SELECT *, true FROM displaced) AS both_kinds
        WHERE (SELECT count(*) FROM displaced) >= 0 RETURNING number
    )
    SELECT array_agg(fan_in), (SELECT max(number) FROM stored) INTO joins, last_number FROM gone WHERE fan_in IS NOT NULL;
    PERFORM {schema}.release_joins(now, joins);
    -- Later signals must get higher numbers. After an import, the sequence may still be too low.
    WHILE CASE WHEN has_sequence_privilege({job_ids}::regclass, 'USAGE, SELECT') THEN pg_sequence_last_value({job_ids}::regclass) ELSE currval({job_ids}::regclass) END < last_number LOOP
        PERFORM {schema}.next_job_id();
    END LOOP;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.frees_group_on_retry(of_queue text) RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    RETURN EXISTS (SELECT FROM {schema}.workflow_policies WHERE queue = of_queue AND free_group_on_retry)
        AND EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue AND NOT hold_on_dead);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.event_survives(wanted text, nth bigint, its_stamp bigint) RETURNS boolean
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    RETURN coalesce((
        SELECT coalesce((
            SELECT stamp IS NOT DISTINCT FROM its_stamp FROM {schema}.events WHERE stream = streams.id AND "offset" = nth
        ), CASE WHEN nth <= head THEN true END) FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0) AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1
    ), pg_is_in_recovery());
END
{quote};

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
