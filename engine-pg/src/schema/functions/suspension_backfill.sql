-- Filling `suspensions` after an upgrade. `schema/backfill.rs` calls these functions.

-- Returns whether `backfill_suspensions` has work left that this session is allowed to do.
CREATE OR REPLACE FUNCTION {schema}.should_backfill() RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    RETURN NOT current_setting('transaction_read_only')::boolean
        AND has_table_privilege(format('%I.suspension_backfill', {name}), 'UPDATE')
        AND (SELECT max(last_run) FROM {schema}.suspension_backfill) IS NOT NULL;
EXCEPTION WHEN insufficient_privilege THEN
    RETURN false;
END
{quote};

-- Adds a batch of the workflows that were suspended before migration 23 to `suspensions`. Returns:
--
-- - `more`: call it again in a new transaction.
-- - `locked`: it made no progress, because the remaining jobs are locked.
-- - `stop`: the backfill is complete, or another session is running it.
CREATE OR REPLACE FUNCTION {schema}.backfill_suspensions() RETURNS text LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    -- Keeps a batch's row locks to tens of milliseconds.
    batch_size CONSTANT int := 2000;
    remaining record;
    batch bigint[];
    wait record;
    locked bigint[] := ARRAY[]::bigint[];
    is_retry boolean;
BEGIN
    SELECT * INTO remaining FROM {schema}.suspension_backfill ORDER BY last_run FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN 'stop';
    END IF;
    is_retry := remaining.after_run = remaining.last_run;
    IF is_retry THEN
        batch := remaining.skipped[:batch_size];
        remaining.skipped := remaining.skipped[batch_size + 1:];
    ELSE
        SELECT array_agg(DISTINCT run_id), coalesce(max(run_id), remaining.last_run) INTO batch, remaining.after_run FROM (
            SELECT run_id FROM {schema}.steps WHERE run_id > remaining.after_run AND run_id <= remaining.last_run
            ORDER BY run_id LIMIT batch_size
        ) AS visited;
    END IF;
    FOR wait IN
        SELECT * FROM unnest(batch) AS workflow_id CROSS JOIN LATERAL (
            SELECT id AS job, attempts + released AS claims, queue, created_at FROM {schema}.jobs
            WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id) OFFSET 0
        ) AS live CROSS JOIN LATERAL (
            SELECT number, name FROM {schema}.steps WHERE run_id = workflow_id AND suspended_by = claims ORDER BY number DESC LIMIT 1
        ) AS step
    LOOP
        -- Without the lock, the job could finish before we commit and leave an orphaned row. Waiting
        -- for it could deadlock. If the job has just been claimed or deleted, the retry drops it.
        PERFORM FROM {schema}.jobs WHERE id = wait.job AND attempts + released = wait.claims FOR NO KEY UPDATE SKIP LOCKED;
        IF NOT FOUND THEN
            locked := locked || wait.workflow_id;
            CONTINUE;
        END IF;
        -- Earlier releases didn't record when a workflow was suspended, so estimate it.
        INSERT INTO {schema}.suspensions VALUES (wait.workflow_id, wait.job, wait.claims, wait.number, coalesce((
            SELECT ended_at FROM {schema}.steps WHERE run_id = wait.workflow_id AND ended_at IS NOT NULL ORDER BY number DESC LIMIT 1
        ), wait.created_at), wait.queue, wait.name) ON CONFLICT DO NOTHING;
    END LOOP;
    remaining.skipped := remaining.skipped || locked;
    IF remaining.after_run = remaining.last_run AND cardinality(remaining.skipped) = 0 THEN
        DELETE FROM {schema}.suspension_backfill WHERE last_run = remaining.last_run;
        RETURN 'stop';
    END IF;
    UPDATE {schema}.suspension_backfill SET after_run = remaining.after_run, skipped = remaining.skipped WHERE last_run = remaining.last_run;
    RETURN CASE WHEN is_retry AND cardinality(locked) = cardinality(batch) THEN 'locked' ELSE 'more' END;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.should_backfill(), {schema}.backfill_suspensions() TO PUBLIC;
