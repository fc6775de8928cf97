-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('dead_jobs death_notices done_jobs fan_ins group_checks group_rates jobs key_notes offsets policies rated_groups requeued_runs schedules signals steps unique_keys', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}) ORDER BY relname
    );
    altered regclass;
    began timestamptz;
    left_ms bigint;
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
        began := clock_timestamp();
        BEGIN
            FOREACH altered IN ARRAY tables LOOP
                EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', altered);
                -- A transaction may have been queued behind us since this attempt began.
                left_ms := deadlock_ms * 0.8 - 1000 * date_part('epoch', clock_timestamp() - began);
                PERFORM set_config('lock_timeout', greatest(least(deadlock_ms / 10, 100, left_ms), 1)::text, true);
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

DROP INDEX IF EXISTS {schema}.jobs_delayed, {schema}.jobs_due;
CREATE INDEX jobs_delayed
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8lt(created_at, run_at));
CREATE INDEX jobs_due
    ON {schema}.jobs (hashtextextended(queue, 0), run_at, priority, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8gt(run_at, created_at));
CREATE INDEX IF NOT EXISTS jobs_due_expiring ON {schema}.jobs (hashtextextended(queue, 0), run_at, coalesce(expires_at, 0))
    WHERE claim_expires_at IS NULL AND CASE WHEN expires_at IS NOT NULL THEN run_at > created_at END;
CREATE INDEX IF NOT EXISTS jobs_expiring_in_order
    ON {schema}.jobs (hashtextextended(queue, 0), ((run_at > created_at)::int), priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND num_nonnulls(expires_at) = 1;
CREATE INDEX IF NOT EXISTS jobs_opened ON {schema}.jobs (hashtextextended(coalesce(group_key, ''), hashtextextended(queue, 0)), coalesce(place, id))
    WHERE num_nonnulls(turn) = 1;
CREATE INDEX IF NOT EXISTS unique_keys_due ON {schema}.unique_keys (hashtextextended(queue, 0), coalesce(free_at, 0))
    WHERE num_nonnulls(free_at) = 1;
CREATE INDEX IF NOT EXISTS offsets_by_key ON {schema}.offsets (consumer) WHERE by_key;
DROP INDEX {schema}.group_checks_due;
CREATE INDEX group_checks_due ON {schema}.group_checks (hashtextextended(queue, 0), due_at, id) INCLUDE (queue)
    WHERE hashtextextended(queue, 0) IS NOT NULL;
ALTER TABLE {schema}.rated_groups ADD COLUMN IF NOT EXISTS charged_until_us numeric NOT NULL DEFAULT 'Infinity',
    DROP CONSTRAINT rated_groups_pkey, ADD PRIMARY KEY (queue, group_key, charged_until_us);

-- Migration 25 needs these. Adding them here means that an upgrade locks the job tables only once.
ALTER TABLE {schema}.done_jobs ADD COLUMN IF NOT EXISTS is_cancelled boolean;
ALTER TABLE {schema}.requeued_runs ADD COLUMN IF NOT EXISTS plain_job bigint;
CREATE INDEX IF NOT EXISTS dead_jobs_keys ON {schema}.dead_jobs (hashtextextended(unique_key, hashtextextended(queue, 0)), (id + 0))
    WHERE num_nonnulls(unique_key) = 1;
CREATE INDEX IF NOT EXISTS done_jobs_cancelled ON {schema}.done_jobs (hashtextextended(queue, 0), kept_until, id) WHERE is_cancelled;
CREATE TABLE IF NOT EXISTS {schema}.workflow_policies (
    queue text COLLATE "C" NOT NULL,
    resume_priority bigint,
    free_group_on_wait boolean NOT NULL,
    PRIMARY KEY (queue)
) WITH (vacuum_truncate = false);

ALTER TABLE {schema}.jobs ADD COLUMN IF NOT EXISTS errors jsonb;
ALTER TABLE {schema}.dead_jobs ADD COLUMN IF NOT EXISTS errors jsonb;
ALTER TABLE {schema}.done_jobs ADD COLUMN IF NOT EXISTS errors jsonb;

CREATE TABLE IF NOT EXISTS {schema}.suspensions (
    run_id bigint NOT NULL,
    job bigint NOT NULL,
    -- The row only applies while the job has this claim count.
    claims bigint NOT NULL,
    -- The wait's number in `steps`.
    step bigint NOT NULL,
    suspended_at bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    name text COLLATE "C" NOT NULL,
    PRIMARY KEY (run_id)
) WITH (vacuum_truncate = false);
CREATE INDEX IF NOT EXISTS suspensions_by_time ON {schema}.suspensions (queue, suspended_at, run_id) WHERE num_nonnulls(queue) = 1;
CREATE INDEX IF NOT EXISTS suspensions_by_name ON {schema}.suspensions (queue, name, suspended_at, run_id) WHERE num_nonnulls(name) = 1;

CREATE TABLE IF NOT EXISTS {schema}.suspension_backfill (
    -- The workflow ids in (after_run, last_run] haven't been visited yet.
    after_run bigint NOT NULL,
    last_run bigint NOT NULL,
    -- Workflows to visit again, because their jobs were locked.
    skipped bigint[] NOT NULL,
    PRIMARY KEY (last_run)
) WITH (vacuum_truncate = false);
INSERT INTO {schema}.suspension_backfill
SELECT 0, run_id, ARRAY[]::bigint[] FROM {schema}.steps WHERE NOT EXISTS (SELECT FROM {schema}.suspension_backfill)
ORDER BY run_id DESC LIMIT 1;
{function should_backfill}
{function backfill_suspensions}
GRANT EXECUTE ON FUNCTION {schema}.should_backfill(), {schema}.backfill_suspensions() TO PUBLIC;
-- Run only one batch while the tables are locked. Opening a store runs the rest.
DO {quote}
BEGIN
    PERFORM {schema}.backfill_suspensions();
END
{quote};

-- The new tables get the owner and the grants of `jobs`, even if a superuser runs the migration.
DO {quote}
DECLARE
    jobs record;
    added text;
    granted record;
BEGIN
    SELECT relowner::regrole AS owner, coalesce(relacl, acldefault('r', relowner)) AS acl INTO jobs
    FROM pg_class WHERE oid = format('%I.jobs', {name})::regclass;
    FOREACH added IN ARRAY ARRAY['workflow_policies', 'suspensions', 'suspension_backfill'] LOOP
        BEGIN
            EXECUTE format('ALTER TABLE %I.%I OWNER TO %s', {name}, added, jobs.owner);
        EXCEPTION WHEN insufficient_privilege THEN
            -- The grants below still give that role access.
            NULL;
        END;
        FOR granted IN
            SELECT DISTINCT privilege_type AS privilege,
                CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
            FROM aclexplode(jobs.acl)
        LOOP
            -- Workers insert and delete suspensions, even if they aren't allowed to enqueue jobs.
            EXECUTE format('GRANT %s ON %I.%I TO %s', CASE
                WHEN granted.privilege = 'UPDATE' AND added <> 'workflow_policies' THEN 'SELECT, INSERT, UPDATE, DELETE'
                ELSE granted.privilege
            END, {name}, added, granted.role);
        END LOOP;
    END LOOP;
END
{quote};

{function mark_groups}
{function open_groups}
{function take_group_heads}
{function open_group_heads}
{function opened_candidates}
GRANT EXECUTE ON FUNCTION {schema}.take_group_heads(bigint, text, bigint, boolean, tid[], boolean),
    {schema}.open_group_heads(bigint, bigint[]), {schema}.opened_candidates(bigint, text, bigint[]) TO PUBLIC;
{function expiring_candidates}
GRANT EXECUTE ON FUNCTION {schema}.expiring_candidates(bigint, text, bigint) TO PUBLIC;
{function claim_bounded}
{function fires_triggers}
{function require_version}
GRANT EXECUTE ON FUNCTION {schema}.fires_triggers(), {schema}.require_version(bigint) TO PUBLIC;
{function raise_version}
REVOKE ALL ON FUNCTION {schema}.raise_version() FROM PUBLIC;
{function raise_for_groups}
{function require_staged_events}
{function lock_key}
{function put_keyed_serializable}
{function put_keyed_rerun}
{function put_keyed_deferred}
{function wait_for_key_row}
GRANT EXECUTE ON FUNCTION {schema}.put_keyed_serializable({schema}.next_runs, bigint),
    {schema}.put_keyed_rerun(bigint, {schema}.next_runs, bigint, bigint),
    {schema}.put_keyed_deferred(bigint, {schema}.next_runs, bigint, bigint, boolean, boolean, bigint),
    {schema}.wait_for_key_row(text, text) TO PUBLIC;
{function put_keyed}
{function fit_claim}
GRANT EXECUTE ON FUNCTION {schema}.fit_claim(bigint[], bigint, bigint) TO PUBLIC;
{function fit_jobs}
{function replace_job}

{function insert_run}
{function apply_note}
{function hold_job}
{function end_job}
{function end_gated}
{function ack_gated}
GRANT EXECUTE ON FUNCTION {schema}.ack_gated(bigint, text, bigint, bigint, bigint) TO PUBLIC;
{function wake_run}
{function find_job}
{function follow_fan_ins}
{function register_by_key}
{function check_rated_groups}
{function charge_groups}
{function check_name_argument}
{function lock_stream}
{function move_staged}
{function hold_offset}

-- Recreate the other trigger functions, which `pg_dump --table` omits.
{function count_late_job}
{function commit_notes}
{function leave_run}
REVOKE ALL ON FUNCTION {schema}.commit_notes(), {schema}.leave_run(), {schema}.raise_for_groups(),
    {schema}.require_staged_events() FROM PUBLIC;
{function leave_notice}
{function free_group}
{function check_fan_in}

{triggers}
-- The next migration updates the column's default, which needs a lock on this table.
UPDATE {schema}.schema_version SET revision = 23;
