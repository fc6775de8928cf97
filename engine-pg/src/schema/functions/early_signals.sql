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
    INSERT INTO {schema}.early_signals VALUES (workflow_id, nth) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
{quote};

-- Refuses all further signals to these live jobs. Returns false, and changes nothing, if one of them has a signal.
-- The caller must have checked for visible signals, and must then cancel the jobs or roll back.
--
-- An insert can't skip an uncommitted conflict, so we give up after a moment. Waiting for the sender
-- would hold up workers, and could deadlock with the application's own locks.
CREATE OR REPLACE FUNCTION {schema}.close_to_signals(job_ids bigint[]) RETURNS boolean
LANGUAGE plpgsql {generic_planner} SET lock_timeout = '5ms' AS {quote}
DECLARE
    workflow_ids bigint[] := ARRAY(SELECT coalesce(run_id, id) FROM {schema}.jobs WHERE id = ANY (job_ids));
BEGIN
    INSERT INTO {schema}.early_signals SELECT unnest(workflow_ids), 0;
    IF current_setting('transaction_isolation') = 'read committed' THEN
        PERFORM {schema}.trim_early_signals() FROM unnest(workflow_ids) AS workflow_id WHERE {trims_early_signals};
    ELSE
        -- Trimming would conflict with unrelated transactions, so leave it to `follow_run`.
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        SELECT (SELECT queue FROM {schema}.jobs WHERE id = job_ids[1]), {no_group}, {cleanup_check}, 0, workflow_id
        FROM unnest(workflow_ids) AS workflow_id WHERE {trims_early_signals};
    END IF;
    RETURN true;
EXCEPTION WHEN exclusion_violation OR unique_violation OR lock_not_available THEN
    RETURN false;
END
{quote};

-- Like `close_to_signals`, but closes and returns as many of the jobs as it can. After a conflict it tries each half,
-- but only `until` a deadline, because the waits add up if many jobs have senders. `retry_cancel` gets the rest.
CREATE OR REPLACE FUNCTION {schema}.close_unsignalled(job_ids bigint[], until timestamptz) RETURNS bigint[] LANGUAGE plpgsql AS {quote}
DECLARE
    half int := cardinality(job_ids) / 2;
BEGIN
    IF {schema}.close_to_signals(job_ids) THEN
        RETURN job_ids;
    END IF;
    until := coalesce(until, clock_timestamp() + interval '1 second');
    IF half = 0 OR clock_timestamp() > until THEN
        RETURN '{}';
    END IF;
    RETURN {schema}.close_unsignalled(job_ids[:half], until) || {schema}.close_unsignalled(job_ids[half + 1:], until);
END
{quote};

-- Returns whether a job that hasn't begun has signals, including those that we can't see. Changes nothing.
CREATE OR REPLACE FUNCTION {schema}.has_signals(job bigint) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    IF (SELECT {has_no_signals} FROM {schema}.jobs WHERE id = job) IS FALSE THEN
        RETURN true;
    ELSIF NOT {schema}.close_to_signals(ARRAY[job]) THEN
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
        IF (SELECT CASE WHEN {has_no_signals} THEN {schema}.close_to_signals(ARRAY[job]) END FROM {schema}.jobs WHERE id = job) IS NOT TRUE THEN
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

-- During a claim, cancels a job for which `request_cancel` could only store a request, because of a lock or a
-- signal that may since have been rolled back. Otherwise a delayed job would hold up its key, its group and
-- its parent's compensations until it is due. Returns false if a later claim must try again.
-- A ready job needs no second try, because whoever claims it looks for the request.
CREATE OR REPLACE FUNCTION {schema}.retry_cancel(now bigint, job bigint) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    failures int := coalesce(nullif(current_setting('alkstore.failed_cancels', true), ''), '0');
    its_queue text;
    is_ready boolean;
BEGIN
    SELECT queue, run_at <= now AND claim_expires_at IS NULL INTO its_queue, is_ready FROM {schema}.jobs
    WHERE id = job AND {is_replaceable} AND (expires_at <= now) IS NOT TRUE AND {has_no_signals} AND {may_be_skipped}
        AND EXISTS (SELECT FROM {schema}.signals WHERE signals.run_id = coalesce(jobs.run_id, jobs.id) AND number < 0);
    IF NOT FOUND THEN
        RETURN true;
    -- A failure can take 5 ms, during which no other claim runs, so only allow a few.
    ELSIF failures >= 3 THEN
        RETURN is_ready;
    END IF;
    BEGIN
        IF {schema}.cancel_unstarted(now, job) THEN
            PERFORM pg_notify({channel}, {queue_wake} || its_queue);
            RETURN true;
        END IF;
    EXCEPTION WHEN lock_not_available THEN
    END;
    PERFORM set_config('alkstore.failed_cancels', (failures + 1)::text, true);
    RETURN is_ready;
END
{quote};

-- Deletes rows that are older than every snapshot, because anyone can then read the signal or see that the job is
-- gone. Finding the oldest snapshot is slow, so we only do this for one workflow in 64. The limit counts workflows
-- rather than rows, so that trimming keeps up however many signals each one has.
CREATE OR REPLACE FUNCTION {schema}.trim_early_signals() RETURNS void LANGUAGE plpgsql {generic_planner} SET enable_sort = off AS {quote}
BEGIN
    DELETE FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM {schema}.early_signals
            WHERE run_id <= (SELECT max(run_id) FROM (SELECT DISTINCT run_id FROM {schema}.early_signals ORDER BY run_id LIMIT 256) AS oldest)
                AND age(xmin) > {snapshot_age}
        )) FOR UPDATE SKIP LOCKED
    ));
-- The role may not be allowed to read `pg_stat_activity`.
EXCEPTION WHEN insufficient_privilege OR lock_not_available THEN
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.register_signal(bigint, bigint), {schema}.close_to_signals(bigint[]),
    {schema}.has_signals(bigint), {schema}.cancel_claim(bigint, text, bigint, bigint), {schema}.trim_early_signals(),
    {schema}.close_unsignalled(bigint[], timestamptz), {schema}.retry_cancel(bigint, bigint) TO PUBLIC;
