-- Workflows: steps, waits, signals and cleanup. Function names call a workflow a "run". See
-- docs/decisions/workflows.md.
--
-- Changing a workflow requires the lock on its job's row. The exception is sending a signal, which
-- inserts a check for a claim to process under that lock. So a signal can't be missed: either the
-- claim finds the job suspended, or the suspending workflow finds the signal.

-- Locks a claimed job and marks it as a workflow. Returns the workflow's id, or null if the claim
-- was lost. Like `end_job`, it polls a locked job for 500 ms and then fails.
--
-- It also renews a lease that is half over. Heartbeats skip locked jobs, and could miss a job with
-- many steps every time.
CREATE OR REPLACE FUNCTION {schema}.hold_run(now bigint, of_queue text, job bigint, claims bigint)
RETURNS bigint LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    held record;
BEGIN
    LOOP
        SELECT coalesce(run_id, id) AS id, run_id, has_begun, claim_expires_at - now <= visibility_timeout_s / 2 AS is_old INTO held FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
        FOR NO KEY UPDATE SKIP LOCKED;
        EXIT WHEN FOUND;
        IF NOT EXISTS (
            SELECT FROM {schema}.jobs
            WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
        ) THEN
            RETURN NULL;
        ELSIF clock_timestamp() > statement_timestamp() + interval '500 ms' THEN
            RAISE lock_not_available USING MESSAGE = format('another transaction has locked job %s', job);
        END IF;
        PERFORM pg_sleep(0.002);
    END LOOP;
    IF held.has_begun IS NULL OR held.is_old THEN
        UPDATE {schema}.jobs SET run_id = held.id, has_begun = true, claim_expires_at = CASE WHEN held.is_old
            THEN now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0)) ELSE claim_expires_at END
        WHERE id = job;
        IF held.has_begun IS NULL AND held.run_id IS NOT NULL THEN
            UPDATE {schema}.requeued_runs SET plain_job = NULL WHERE id = held.id;
        END IF;
    END IF;
    RETURN held.id;
END
{quote};

-- Saves a step, or completes a wait that is over. The returned `state` is one of:
--
-- - `lost`: the claim is no longer valid.
-- - `ended`: the step is complete. For a signal, `result` is its value.
-- - `joined`: the join's members have all finished, or its deadline has passed.
-- - `waits`: the workflow must wait, and `until` is the deadline.
-- - `cancel`: the wait is unfinished, and a cancellation is pending.
CREATE OR REPLACE FUNCTION {schema}.save_step(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, its_name text, its_kind text, given bytea, timeout_s bigint,
    its_fan_in bigint, changes_job boolean, OUT state text, OUT result bytea, OUT until bigint
) LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    workflow_id bigint;
    has_ended boolean;
    must_cancel boolean;
BEGIN
    -- Fast path for an ordinary step that needn't update its job.
    IF its_kind = 'step' AND NOT changes_job THEN
        INSERT INTO {schema}.steps (run_id, number, ended_at, name, kind, value)
        SELECT run_id, nth, now, its_name, its_kind, given FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
            AND has_begun AND {lease_is_fresh}
        FOR NO KEY UPDATE SKIP LOCKED ON CONFLICT DO NOTHING;
        IF FOUND THEN
            state := 'ended';
            RETURN;
        END IF;
    END IF;
    workflow_id := {schema}.hold_run(now, of_queue, job, claims);
    IF workflow_id IS NULL THEN
        state := 'lost';
        RETURN;
    END IF;
    IF its_kind <> 'step' THEN
        DELETE FROM {schema}.suspensions WHERE run_id = workflow_id;
    END IF;
    IF its_fan_in IS NOT NULL THEN
        -- As in `save_saga_step`, a rollback with an older snapshot must fail instead of missing these children.
        UPDATE {schema}.jobs SET headers = headers WHERE id = job AND strpos(headers, '"alkstore-saga":') > 0;
    END IF;
    INSERT INTO {schema}.steps AS stored (run_id, number, deadline, ended_at, fan_in, name, kind, value)
    VALUES (workflow_id, nth, CASE WHEN timeout_s IS NOT NULL THEN now + least(timeout_s, 9223372036854775807 - greatest(now, 0)) END,
        CASE WHEN given IS NOT NULL AND its_kind <> 'retry' THEN now END, its_fan_in, its_name, its_kind, given)
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = excluded.ended_at, value = excluded.value, suspended_by = NULL,
        kind = excluded.kind, deadline = CASE stored.kind WHEN 'retry' THEN excluded.deadline ELSE stored.deadline END
    WHERE stored.ended_at IS NULL AND excluded.value IS NOT NULL;
    IF given IS NULL THEN
        SELECT ended_at IS NOT NULL, value, deadline, {cancel_requested_at} IS NOT NULL
        INTO has_ended, result, until, must_cancel FROM {schema}.steps WHERE run_id = workflow_id AND number = nth;
    ELSIF its_kind IN ('retry', 'failed', 'cancelled') THEN
        DELETE FROM {schema}.signals WHERE its_kind = 'cancelled' AND run_id = workflow_id AND number < 0;
        SELECT deadline INTO until FROM {schema}.steps WHERE run_id = workflow_id AND number = nth AND ended_at IS NULL;
        IF FOUND THEN
            state := 'waits';
            RETURN;
        END IF;
    END IF;
    IF NOT has_ended THEN
        IF must_cancel THEN
            state := 'cancel';
            RETURN;
        ELSIF its_kind = 'join' THEN
            state := CASE WHEN until <= now OR NOT {schema}.has_member(its_fan_in) THEN 'joined' ELSE 'waits' END;
            RETURN;
        ELSIF its_kind = 'signal' THEN
            DELETE FROM {schema}.signals WHERE ctid = (
                SELECT ctid FROM {schema}.signals WHERE run_id = workflow_id AND number > 0 AND name = its_name ORDER BY number LIMIT 1
            ) RETURNING value INTO result;
        END IF;
        IF result IS NULL AND until > now THEN
            state := 'waits';
            RETURN;
        END IF;
        UPDATE {schema}.steps SET ended_at = now, value = result, suspended_by = NULL WHERE run_id = workflow_id AND number = nth;
    END IF;
    state := 'ended';
    IF changes_job THEN
        UPDATE {schema}.jobs SET released = released + attempts - 1, attempts = 1, last_error = NULL
        WHERE id = job AND (attempts > 1 OR last_error IS NOT NULL);
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.has_member(of_fan_in bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN (SELECT true FROM {schema}.jobs WHERE member_of = of_fan_in ORDER BY id + 0 DESC LIMIT 1) IS NOT NULL;
END
{quote};

-- Makes a suspended job ready if its signal has arrived, its join is complete or a cancellation is
-- pending. A cancellation also ends a saga's backoff. A parked job rejoins its group instead.
-- The caller must have locked the job.
--
-- The job becomes a delayed job that is due now, which means moving `created_at` back if it was
-- enqueued this second. It then sorts after the watermark for delayed jobs, so the `late_job`
-- trigger doesn't have to invalidate the watermarks.
--
-- This function also adds the job to `suspensions`. A `suspend_run` call that is blocked by the
-- migration still runs the old definition, but calls the new `wake_run`.
CREATE OR REPLACE FUNCTION {schema}.wake_run(now bigint, this bigint, job bigint) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    live record;
    wait record;
    woken record;
    must_roll_back boolean;
BEGIN
    SELECT queue, run_at, attempts + released AS claims, {is_owing} AS is_owing INTO live FROM {schema}.jobs
    WHERE id = job AND coalesce(claim_expires_at, {waiting}) = {waiting};
    IF NOT FOUND THEN
        RETURN;
    END IF;
    -- A retry has waited since its first failure. Its error may contain a NUL, so we can't parse the value as JSON.
    SELECT number, name, kind, fan_in, {cancel_requested_at} IS NOT NULL AS must_cancel,
        CASE kind WHEN 'retry' THEN substring(encode(substr(value, 1, 64), 'escape') FROM '"since":([0-9]+),')::numeric END AS since
    INTO wait FROM {schema}.steps WHERE run_id = this AND suspended_by = live.claims
    ORDER BY number DESC LIMIT 1;
    IF FOUND THEN
        INSERT INTO {schema}.suspensions AS stored VALUES (this, job, live.claims, wait.number, least(wait.since, now), live.queue, wait.name)
        {replace_suspension} WHERE (stored.job, stored.claims) <> (excluded.job, excluded.claims);
    END IF;
    IF live.run_at <= now THEN
        RETURN;
    ELSIF live.is_owing THEN
        must_roll_back := EXISTS (SELECT FROM {schema}.signals WHERE run_id = this AND number < 0)
            AND NOT EXISTS (SELECT FROM {schema}.steps WHERE run_id = this AND kind = 'cancelled');
    END IF;
    IF wait.must_cancel OR must_roll_back
        OR wait.kind = 'signal' AND EXISTS (SELECT FROM {schema}.signals WHERE run_id = this AND number > 0 AND name = wait.name)
        OR wait.kind = 'join' AND NOT {schema}.has_member(wait.fan_in)
    THEN
        UPDATE {schema}.jobs SET run_at = now, created_at = least(created_at, now - 1), joins_at = CASE WHEN joins_at IS NOT NULL THEN now END
        WHERE id = job RETURNING queue, group_key, joins_at INTO woken;
        IF woken.joins_at IS NOT NULL THEN
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            VALUES (woken.queue, woken.group_key, {immediately}, now, {no_place});
        END IF;
    END IF;
END
{quote};

-- Releases a job until the wait in step `nth` is over. Returns false if the claim was lost.
--
-- With `free_group_on_wait` or `free_group_on_retry`, the job is parked as a delayed member of its group.
CREATE OR REPLACE FUNCTION {schema}.suspend_run(now bigint, of_queue text, job bigint, claims bigint, nth bigint)
RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    this bigint := {schema}.hold_run(now, of_queue, job, claims);
    until bigint;
    its_kind text;
    policy {schema}.workflow_policies;
BEGIN
    IF this IS NULL THEN
        RETURN false;
    END IF;
    UPDATE {schema}.steps SET suspended_by = claims WHERE run_id = this AND number = nth RETURNING deadline, kind INTO until, its_kind;
    SELECT * INTO policy FROM {schema}.workflow_policies WHERE queue = of_queue;
    UPDATE {schema}.jobs SET {to_pending}, attempts = attempts - 1, released = released + 1,
        run_at = greatest(until, now), created_at = least(created_at, now), priority = greatest(priority, policy.resume_priority)
    WHERE id = job;
    IF (CASE its_kind WHEN 'retry' THEN {schema}.frees_group_on_retry(of_queue) ELSE policy.free_group_on_wait END) THEN
        -- Policy changes and imports recognize a delayed job by `run_at > created_at`.
        WITH parked AS (
            UPDATE {schema}.jobs SET claim_expires_at = {waiting}, joins_at = run_at, created_at = least(created_at, run_at - 1)
            WHERE id = job AND num_nonnulls(group_key) = 1
                AND NOT EXISTS (SELECT FROM {schema}.offsets WHERE consumer = of_queue AND by_key)
            RETURNING group_key
        )
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT of_queue, group_key, {immediately}, now, {no_place} FROM parked;
    END IF;
    PERFORM {schema}.wake_run(now, this, job);
    RETURN true;
END
{quote};

-- Inserts a signal and the check that makes a claim act on it. Returns false if the job has just been cancelled.
CREATE OR REPLACE FUNCTION {schema}.store_signal(now bigint, of_queue text, workflow_id bigint, nth bigint, its_name text, given bytea)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (CASE WHEN nth > 0 THEN NOT {schema}.register_signal(workflow_id, nth) END) THEN
        RETURN false;
    END IF;
    INSERT INTO {schema}.signals VALUES (workflow_id, nth, now, of_queue, its_name, given);
    INSERT INTO {schema}.group_checks VALUES (of_queue, {no_group}, {new_check}, now, DEFAULT, NULL, workflow_id);
    RETURN true;
END
{quote};

-- Stores a signal. `address` is a job id or a workflow id. Returns false if the job isn't live.
CREATE OR REPLACE FUNCTION {schema}.send_signal(now bigint, of_queue text, address bigint, its_name text, given bytea)
RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    this bigint := (
        SELECT coalesce(run_id, id) FROM {schema}.jobs
        WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address)
            AND queue IS NOT DISTINCT FROM of_queue AND (expires_at <= now) IS NOT TRUE
    );
BEGIN
    IF this IS NULL THEN
        RETURN false;
    END IF;
    RETURN {schema}.store_signal(now, of_queue, this, {schema}.next_job_id(), its_name, given);
END
{quote};

-- Detaches fan-ins from their workflow, so that a claim deletes them once their members finish.
CREATE OR REPLACE FUNCTION {schema}.release_joins(now bigint, joins bigint[]) RETURNS void LANGUAGE plpgsql STRICT AS {quote}
BEGIN
    WITH released AS (UPDATE {schema}.fan_ins SET run_id = NULL WHERE id = ANY (joins) RETURNING queue, id)
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in) SELECT queue, {no_group}, {cleanup_check}, now, id FROM released;
END
{quote};

-- Deletes a workflow's steps and signals, and detaches its joins' fan-ins for later deletion. Does
-- nothing and returns false if the job still exists, whether live, dead or done.
CREATE OR REPLACE FUNCTION {schema}.forget_run(now bigint, this bigint) RETURNS boolean LANGUAGE plpgsql SET enable_sort = off AS {quote}
DECLARE
    joins bigint[];
BEGIN
    -- Use one statement, because dying or being requeued moves the job between tables. Ordering a
    -- range without sorting rules out any other index that merely contains `id`.
    IF (
        SELECT coalesce((SELECT true FROM {schema}.jobs WHERE id = job),
            (SELECT true FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1),
            (SELECT true FROM {schema}.done_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1))
        FROM coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = this), this) AS job
    ) THEN
        RETURN false;
    END IF;
    WITH gone AS (DELETE FROM {schema}.steps WHERE run_id = this RETURNING fan_in),
        unconsumed AS (DELETE FROM {schema}.signals WHERE run_id = this),
        address AS (DELETE FROM {schema}.requeued_runs WHERE id = this)
    SELECT array_agg(fan_in) INTO joins FROM gone WHERE fan_in IS NOT NULL;
    IF joins IS NOT NULL THEN
        PERFORM {schema}.release_joins(now, joins);
    END IF;
    RETURN true;
END
{quote};

-- Processes a workflow's check, resuming the job if its wait is over. If the job has no `run_id` yet, sets it so
-- that deleting the job will delete the signals, and records that it is plain. If the job is gone, deletes the
-- workflow. Returns false if the job is locked, or can't be cancelled yet.
CREATE OR REPLACE FUNCTION {schema}.follow_run(now bigint, this bigint) RETURNS boolean LANGUAGE plpgsql SET enable_sort = off AS {quote}
DECLARE
    its_job bigint := coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = this), this);
    is_told boolean;
    is_unstarted boolean;
BEGIN
    SELECT run_id IS NOT NULL, has_begun IS NULL INTO is_told, is_unstarted FROM {schema}.jobs WHERE id = its_job FOR NO KEY UPDATE SKIP LOCKED;
    IF is_unstarted IS NOT FALSE THEN
        PERFORM {schema}.trim_early_signals() FROM (SELECT this) AS given (workflow_id) WHERE {trims_early_signals};
    END IF;
    IF is_told THEN
        PERFORM {schema}.wake_run(now, this, its_job);
    ELSIF NOT is_told THEN
        UPDATE {schema}.jobs SET run_id = this WHERE id = its_job;
        INSERT INTO {schema}.requeued_runs VALUES (this, its_job, its_job) ON CONFLICT DO NOTHING;
    ELSE
        -- Above READ COMMITTED, `leave_run` misses a row that was backfilled after its snapshot.
        DELETE FROM {schema}.suspensions WHERE run_id = this AND (SELECT true FROM {schema}.jobs WHERE id = suspensions.job) IS NULL;
        PERFORM {schema}.link_dead_job(its_job);
        -- With `id = its_job`, a plan made for an empty table could scan another index that contains `id`.
        UPDATE {schema}.dead_jobs SET run_id = this
        WHERE ctid = (SELECT ctid FROM {schema}.dead_jobs WHERE id BETWEEN its_job AND its_job ORDER BY id LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED);
        IF NOT FOUND THEN
            UPDATE {schema}.done_jobs SET run_id = this
            WHERE ctid = (SELECT ctid FROM {schema}.done_jobs WHERE id BETWEEN its_job AND its_job ORDER BY id LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED);
        END IF;
        IF NOT FOUND THEN
            RETURN {schema}.forget_run(now, this);
        END IF;
    END IF;
    IF is_unstarted THEN
        RETURN {schema}.retry_cancel(now, its_job);
    END IF;
    RETURN true;
END
{quote};

-- Cleans up a workflow after its job is deleted. The trigger is deferred so that it sees the job's
-- new row if the job died or was requeued. Above READ COMMITTED the snapshot may miss signals, so
-- the cleanup is left to a claim.
--
-- It is SECURITY DEFINER because an SQL producer, which has no table privileges, can fire it by
-- enqueueing with an expired job's key.
CREATE OR REPLACE FUNCTION {schema}.leave_run() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp {generic_planner} AS {quote}
DECLARE
    now bigint := floor(date_part('epoch', clock_timestamp()));
BEGIN
    DELETE FROM {schema}.suspensions WHERE run_id = old.run_id AND job = old.id;
    -- A requeued child has left its join, but compensations must still wait for its lease if it is deleted or
    -- expires while it runs. See `mark_settled` for how we tell that from an ack.
    IF old.run_id <> old.id AND tg_table_name = 'jobs' THEN
        UPDATE {schema}.ended_members
        SET output = {schema}.encode_lease(greatest(old.claim_expires_at, convert_from(output, 'UTF8')::bigint))
        WHERE job + 0 = old.run_id AND how IN ('dead', 'expired') AND old.member_of IS NULL AND old.worker_id IS NOT NULL
            AND strpos(coalesce(current_setting('alkstore.settled_children_' || (old.id & 63), true), ''), format('(%I.%s)', {name}, old.id)) = 0;
    END IF;
    IF tg_table_name = 'dead_jobs' AND old.unique_key IS NOT NULL THEN
        -- See `end_dead_key`. Sweeps don't purge a job while someone is enqueueing its key.
        DELETE FROM {schema}.unique_keys WHERE ctid = (
            SELECT ctid FROM {schema}.unique_keys
            WHERE queue = old.queue AND key = old.unique_key AND (job = old.id AND free_at = {immediately}) IS TRUE FOR UPDATE SKIP LOCKED
        );
    END IF;
    IF current_setting('transaction_isolation') = 'read committed' THEN
        PERFORM {schema}.forget_run(now, old.run_id);
    ELSE
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        VALUES (old.queue, {no_group}, {cleanup_check}, now, old.run_id);
    END IF;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.leave_run() FROM PUBLIC;

GRANT EXECUTE ON FUNCTION {schema}.hold_run(bigint, text, bigint, bigint),
    {schema}.save_step(bigint, text, bigint, bigint, bigint, text, text, bytea, bigint, bigint, boolean),
    {schema}.has_member(bigint), {schema}.wake_run(bigint, bigint, bigint),
    {schema}.suspend_run(bigint, text, bigint, bigint, bigint), {schema}.send_signal(bigint, text, bigint, text, bytea),
    {schema}.forget_run(bigint, bigint), {schema}.follow_run(bigint, bigint) TO PUBLIC;
