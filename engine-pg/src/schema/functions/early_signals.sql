-- Ordering a signal against the cancellation of a job that hasn't begun a workflow.
--
-- Such a job is cancelled without running, unless it has signals that its clean-up must see. But the
-- canceller can't read a signal that is uncommitted, or that committed after its snapshot.
--
-- So both sides insert a row into `early_signals`. Its exclusion constraint sees all rows, whatever the
-- snapshot, and makes a canceller conflict with the job's senders but no sender with another. The first
-- side wins: a canceller that loses leaves the job alive, and a sender that loses stores nothing.

-- Registers signal `nth`, unless its job has begun. Returns false if the job has been cancelled, and waits if that
-- is still uncommitted. Above READ COMMITTED, a cancellation after our snapshot raises a serialization failure.
CREATE OR REPLACE FUNCTION {schema}.register_signal(workflow_id bigint, nth bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    IF (
        SELECT has_begun FROM {schema}.jobs
        WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id)
    ) THEN
        RETURN true;
    END IF;
    PERFORM {schema}.trim_early_signals(ARRAY[nth]);
    INSERT INTO {schema}.early_signals VALUES (workflow_id, nth) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
{quote};

-- Refuses all further signals to these live jobs, and returns those for which no signal came first.
-- The caller must have checked for visible signals, and must then cancel the returned jobs or roll back.
--
-- An insert can't skip an uncommitted conflict, so we give up after a moment. Waiting for the sender
-- would hold up workers, and could deadlock with the application's own locks. After a conflict we try each
-- half of the jobs, but only `until` a deadline, because the waits add up if many have senders.
CREATE OR REPLACE FUNCTION {schema}.close_to_signals(job_ids bigint[], until timestamptz DEFAULT NULL) RETURNS bigint[]
LANGUAGE plpgsql {generic_planner} SET lock_timeout = '5ms' AS {quote}
DECLARE
    half int := cardinality(job_ids) / 2;
BEGIN
    INSERT INTO {schema}.early_signals SELECT coalesce(run_id, id), 0 FROM {schema}.jobs WHERE id = ANY (job_ids);
    PERFORM {schema}.trim_early_signals(job_ids);
    RETURN job_ids;
EXCEPTION WHEN exclusion_violation OR unique_violation OR lock_not_available THEN
    until := coalesce(until, clock_timestamp() + interval '250 ms');
    IF half = 0 OR clock_timestamp() > until THEN
        RETURN '{}';
    END IF;
    RETURN {schema}.close_to_signals(job_ids[:half], until) || {schema}.close_to_signals(job_ids[half + 1:], until);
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

-- Deletes rows that are older than every snapshot, because anyone can then read the signal or see that the job is gone.
-- Finding the oldest snapshot is slow, so only one in 64 of the ids being inserted does this, for up to 256 rows.
CREATE OR REPLACE FUNCTION {schema}.trim_early_signals(ids bigint[]) RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    most bigint := (SELECT 256 * count(*) FROM unnest(ids) AS id WHERE hashint8(id) & 63 = 0);
BEGIN
    IF most > 0 THEN
        BEGIN
            DELETE FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
                    SELECT ctid FROM (SELECT ctid, xmin FROM {schema}.early_signals ORDER BY run_id, number LIMIT most) AS oldest
                    WHERE age(xmin) > {snapshot_age}
                )) FOR UPDATE SKIP LOCKED
            ));
        -- Above READ COMMITTED, someone else has deleted these rows since our snapshot.
        EXCEPTION WHEN serialization_failure OR lock_not_available THEN
        END;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.register_signal(bigint, bigint), {schema}.close_to_signals(bigint[], timestamptz),
    {schema}.has_signals(bigint), {schema}.cancel_claim(bigint, text, bigint, bigint), {schema}.trim_early_signals(bigint[]) TO PUBLIC;
