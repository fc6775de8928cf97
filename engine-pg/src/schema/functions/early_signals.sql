-- Ordering a signal against the cancellation of a job that hasn't begun a workflow.
--
-- Such a job is cancelled without running, unless it has signals that its clean-up must see. But the
-- canceller can't read a signal that is uncommitted, or that committed after its snapshot.
--
-- So both sides insert a row into `early_signals`. Its exclusion constraint sees all rows, whatever the
-- snapshot, and makes a canceller conflict with the job's senders but no sender with another. The first
-- side wins: a canceller that loses leaves the job alive, and a sender that loses stores nothing.

-- Announces signal `nth`, if necessary. Returns false if the job has been cancelled, and waits if that
-- is still uncommitted. Above READ COMMITTED, it raises a serialization failure instead of returning false.
CREATE OR REPLACE FUNCTION {schema}.register_signal(workflow_id bigint, nth bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    IF (
        SELECT has_begun FROM {schema}.jobs
        WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id)
    ) THEN
        RETURN true;
    END IF;
    INSERT INTO {schema}.early_signals VALUES (workflow_id, nth) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
{quote};

-- Refuses all further signals to these live jobs, and returns those for which no signal came first.
-- The caller must have checked for visible signals, and must then cancel the returned jobs or roll back.
--
-- An insert can't skip an uncommitted conflict, so we give up after a moment. Waiting for the sender
-- would hold up workers, and could deadlock with the application's own locks.
CREATE OR REPLACE FUNCTION {schema}.close_to_signals(job_ids bigint[]) RETURNS bigint[]
LANGUAGE plpgsql {generic_planner} SET lock_timeout = '5ms' AS {quote}
DECLARE
    half int := cardinality(job_ids) / 2;
BEGIN
    INSERT INTO {schema}.early_signals SELECT coalesce(run_id, id), 0 FROM {schema}.jobs WHERE id = ANY (job_ids);
    RETURN job_ids;
EXCEPTION WHEN exclusion_violation OR unique_violation OR lock_not_available THEN
    IF half = 0 THEN
        RETURN '{}';
    END IF;
    RETURN {schema}.close_to_signals(job_ids[:half]) || {schema}.close_to_signals(job_ids[half + 1:]);
END
{quote};

-- Returns whether a job that hasn't begun has signals, including those that we can't see. Changes nothing.
CREATE OR REPLACE FUNCTION {schema}.has_signals(job bigint) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    IF (SELECT {has_no_signals} FROM {schema}.jobs WHERE id = job) IS FALSE THEN
        RETURN true;
    ELSIF {schema}.close_to_signals(ARRAY[job]) = '{}' THEN
        RETURN true;
    END IF;
    RAISE {release_locks};
EXCEPTION WHEN {release_locks} THEN
    RETURN false;
END
{quote};

-- Implements `RunEnd::Cancelled`. Returns false if the claim was lost, or if the job has no steps but has signals.
CREATE OR REPLACE FUNCTION {schema}.cancel_claim(now bigint, of_queue text, job bigint, claims bigint)
RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    IF {schema}.hold_run(now, of_queue, job, claims) IS NULL THEN
        RETURN false;
    ELSIF NOT EXISTS (SELECT FROM {schema}.steps WHERE run_id = (SELECT run_id FROM {schema}.jobs WHERE id = job)) THEN
        IF (SELECT CASE WHEN {has_no_signals} THEN {schema}.close_to_signals(ARRAY[job]) <> '{}' END FROM {schema}.jobs WHERE id = job) IS NOT TRUE THEN
            -- Undo `hold_run`, which has marked the workflow as begun.
            RAISE {release_locks};
        END IF;
    END IF;
    PERFORM {schema}.end_cancelled(now, job);
    RETURN true;
EXCEPTION WHEN {release_locks} THEN
    RETURN false;
END
{quote};

-- Deletes up to `most` rows that every snapshot can see, and which therefore tell nobody anything new.
-- Returns whether there may be more.
CREATE OR REPLACE FUNCTION {schema}.forget_early_signals(most bigint) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    deleted bigint;
BEGIN
    DELETE FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM (SELECT ctid, xmin FROM {schema}.early_signals ORDER BY run_id, number LIMIT most) AS oldest
            WHERE age(xmin) > {snapshot_age}
        )) FOR UPDATE SKIP LOCKED
    ));
    GET DIAGNOSTICS deleted = ROW_COUNT;
    RETURN deleted > most / 2;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.register_signal(bigint, bigint), {schema}.close_to_signals(bigint[]),
    {schema}.has_signals(bigint), {schema}.cancel_claim(bigint, text, bigint, bigint), {schema}.forget_early_signals(bigint) TO PUBLIC;
