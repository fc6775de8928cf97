-- The schema's triggers, except those in `draw_triggers.sql`. This file can be run repeatedly.
--
-- A deferred trigger's function must be SECURITY DEFINER with a fixed `search_path`, because the
-- transaction may have switched to an unprivileged role by the time it commits.

-- Constraint triggers don't support OR REPLACE.
DO {quote}
DECLARE
    existing record;
BEGIN
    FOR existing IN
        SELECT tgname, relname FROM pg_trigger JOIN pg_class ON pg_class.oid = tgrelid
        WHERE relnamespace = quote_ident({name})::regnamespace AND (relname, tgname) IN (
            ('key_notes', 'note_commits'), ('jobs', 'live_run_gone'), ('dead_jobs', 'dead_run_gone'),
            ('done_jobs', 'done_run_gone')
        )
    LOOP
        EXECUTE format('DROP TRIGGER %I ON %I.%I', existing.tgname, {name}, existing.relname);
    END LOOP;
END
{quote};

-- Applies deferred changes to unique jobs. A session in the replica role never defers any.
CREATE CONSTRAINT TRIGGER note_commits AFTER INSERT ON {schema}.key_notes INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION {schema}.commit_notes();

-- Detects jobs that become pending before a watermark. Watermarks lag the clock by over 20 ms, and
-- don't advance while a claim holds the table lock that it took at `alkstore.jobs_locked_ms`.
CREATE OR REPLACE TRIGGER late_job AFTER UPDATE OF run_at, released ON {schema}.jobs
    FOR EACH ROW WHEN (new.claim_expires_at IS NULL AND least(new.run_at, new.expires_at) <= (coalesce(
        nullif(current_setting('alkstore.jobs_locked_ms', true), '')::bigint, floor(1000 * date_part('epoch', clock_timestamp()))::bigint
    ) - 20) / 1000 - (new.run_at > new.created_at)::int AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.count_late_job();

-- A dead job may need a notice. Deleting it may unblock its group or finish its fan-in.
CREATE OR REPLACE TRIGGER death_leaves_notice AFTER INSERT ON {schema}.dead_jobs
    FOR EACH ROW WHEN ({schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.leave_notice();
CREATE OR REPLACE TRIGGER grouped_dead_job_gone AFTER DELETE ON {schema}.dead_jobs
    FOR EACH ROW WHEN (old.group_key IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.free_group();
CREATE OR REPLACE TRIGGER dead_follow_up_gone AFTER DELETE ON {schema}.dead_jobs
    FOR EACH ROW WHEN (old.fan_in IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.check_fan_in();

-- These delete a workflow's steps and signals with its job.
CREATE CONSTRAINT TRIGGER live_run_gone AFTER DELETE ON {schema}.jobs INITIALLY DEFERRED
    FOR EACH ROW WHEN (old.run_id IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.leave_run();
CREATE CONSTRAINT TRIGGER dead_run_gone AFTER DELETE ON {schema}.dead_jobs INITIALLY DEFERRED
    FOR EACH ROW WHEN (old.run_id IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.leave_run();
CREATE CONSTRAINT TRIGGER done_run_gone AFTER DELETE ON {schema}.done_jobs INITIALLY DEFERRED
    FOR EACH ROW WHEN (old.run_id IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.leave_run();

-- By default, `session_replication_role = replica` disables a trigger. Let `fires_triggers` decide
-- instead. That has to happen in WHEN, because a replication worker may not be allowed to queue a
-- deferred trigger.
DO {quote}
DECLARE
    guarded record;
BEGIN
    FOR guarded IN
        SELECT tgname, tgrelid FROM pg_trigger JOIN pg_depend ON classid = 'pg_trigger'::regclass AND objid = pg_trigger.oid
        WHERE refclassid = 'pg_proc'::regclass AND refobjid = format('%I.fires_triggers()', {name})::regprocedure
            AND (SELECT relnamespace FROM pg_class WHERE oid = tgrelid) = quote_ident({name})::regnamespace
    LOOP
        EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I', guarded.tgrelid::regclass, guarded.tgname);
    END LOOP;
END
{quote};
