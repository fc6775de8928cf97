-- Repairing stuck jobs and workflows, and recording a step's failed tries.

-- Adds a step's failed try to its job's error history, unless step `nth` already has the value
-- `given`. Call it before `save_step`. Returns false if the claim was lost.
CREATE OR REPLACE FUNCTION {schema}.record_failed_try(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, given bytea, message text
) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    workflow_id bigint := {schema}.hold_run(now, of_queue, job, claims);
BEGIN
    IF workflow_id IS NULL THEN
        RETURN false;
    END IF;
    UPDATE {schema}.jobs SET errors = {errors_with_message}
    WHERE id = job AND NOT EXISTS (SELECT FROM {schema}.steps WHERE run_id = workflow_id AND number = nth AND value = given);
    RETURN true;
END
{quote};

-- Ends a job's delay, backoff or sleep. `address` is a job id or a workflow id. Returns `ready`,
-- `not delayed`, `waiting` or `not found`, as described on `RunNowOutcome`.
--
-- Like `hold_run`, it polls a locked job for 500 ms and then fails. If it queued for the lock, the
-- job could be claimed meanwhile, and we would be waiting for its handler's transaction.
CREATE OR REPLACE FUNCTION {schema}.run_job_now(now bigint, of_queue text, address bigint)
RETURNS text LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    live record;
    wait record;
    locked_job bigint;
BEGIN
    LOOP
        -- A grouped job that is delayed forever has the same `joins_at` as a follow-up that awaits
        -- its members. A follow-up gets its `place` once those have finished.
        SELECT id, run_id, group_key, attempts + released AS claims,
            joins_at IS NOT NULL AND NOT ({awaits_members} AND fan_in IS NOT NULL AND (place IS NULL OR {schema}.has_member(fan_in))) AS joins_group,
            coalesce(claim_expires_at, {waiting}) = {waiting} AND NOT {is_ready_now} AS is_delayed
        INTO live FROM {schema}.jobs
        WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address)
            AND queue IS NOT DISTINCT FROM of_queue AND (expires_at <= now) IS NOT TRUE;
        IF NOT FOUND THEN
            RETURN 'not found';
        ELSIF NOT live.is_delayed THEN
            RETURN 'not delayed';
        END IF;
        EXIT WHEN locked_job = live.id;
        SELECT id INTO locked_job FROM {schema}.jobs WHERE id = live.id FOR NO KEY UPDATE SKIP LOCKED;
        IF FOUND THEN
            -- The wait may be over already, with a check that no claim has processed yet.
            PERFORM {schema}.wake_run(now, live.run_id, live.id);
        ELSIF clock_timestamp() > statement_timestamp() + interval '500 ms' THEN
            RAISE lock_not_available USING MESSAGE = format('another transaction has locked job %s', live.id);
        ELSE
            PERFORM pg_sleep(0.002);
        END IF;
    END LOOP;

    SELECT number, kind INTO wait FROM {schema}.steps WHERE run_id = live.run_id AND suspended_by = live.claims
    ORDER BY number DESC LIMIT 1;
    IF wait.kind IN ('signal', 'join') THEN
        RETURN 'waiting';
    END IF;
    UPDATE {schema}.steps SET deadline = now WHERE run_id = live.run_id AND number = wait.number;
    -- The branches of `all` back off separately, but an operator means them all.
    UPDATE {schema}.steps SET deadline = now WHERE run_id = live.run_id AND kind = 'retry' AND deadline > now;
    -- The `late_job` trigger invalidates the watermarks if necessary. A job that is waiting for its
    -- group must keep `run_at > created_at`, or a policy change or an import would reorder it.
    UPDATE {schema}.jobs SET run_at = now, joins_at = CASE WHEN live.joins_group THEN least(joins_at, now) ELSE joins_at END,
        created_at = CASE WHEN live.joins_group THEN least(created_at, now - 1) ELSE created_at END
    WHERE id = live.id;
    IF live.joins_group THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        VALUES (of_queue, live.group_key, {immediately}, now, {no_place});
    END IF;
    RETURN 'ready';
END
{quote};

-- Deletes a workflow's step 0 and its steps from `first_step` on, except compensations. The caller must have just requeued its job.
--
-- Returned signals are numbered from 1, which also puts them ahead of uncommitted signals that we
-- can't see. An unconsumed signal is only renumbered if it is in the way, which happens after an
-- import or an earlier restart. Renumbering the others could make them overtake an uncommitted one.
CREATE OR REPLACE FUNCTION {schema}.forget_steps(now bigint, of_queue text, workflow_id bigint, first_step bigint, returns_signals boolean)
RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    joins bigint[];
    last_number bigint;
BEGIN
    WITH gone AS (
        DELETE FROM {schema}.steps WHERE run_id = workflow_id AND (number >= first_step OR number = 0) AND kind <> 'compensation'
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
    WHILE {last_job_id} < last_number LOOP
        PERFORM {schema}.next_job_id();
    END LOOP;
END
{quote};

-- Returns the queue in which `find_run` would find `address`, or null.
--
-- Ordering a range while sorting is forbidden leaves only the primary keys. Otherwise a plan made
-- for an emptied table could scan a smaller index that merely contains `id`.
--
-- One statement has one snapshot. The function isn't STABLE, for the reason given at `find_run`.
CREATE OR REPLACE FUNCTION {schema}.find_queue_of(now bigint, address bigint)
RETURNS text LANGUAGE plpgsql {generic_planner} SET enable_sort = off AS {quote}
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

GRANT EXECUTE ON FUNCTION {schema}.run_job_now(bigint, text, bigint), {schema}.forget_steps(bigint, text, bigint, bigint, boolean),
    {schema}.record_failed_try(bigint, text, bigint, bigint, bigint, bytea, text), {schema}.find_queue_of(bigint, bigint) TO PUBLIC;
