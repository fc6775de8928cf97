-- Finding, cancelling and continuing workflows.
--
-- A cancellation request is a signal with a negative number, so it resumes its workflow in the same
-- way. Both are stored under the workflow's id, which survives a death, a requeue and a
-- continuation. A sender therefore locks no row, and may act on an outdated snapshot.

-- The body of `find_run`. STABLE gives all lookups one snapshot, so that we can't miss a job that
-- moves between tables. See `forget_run` for the ranges.
CREATE OR REPLACE FUNCTION {schema}.find_run_in_snapshot(
    now bigint, of_queue text, address bigint, OUT workflow_id bigint, OUT job_id bigint, OUT state text
) LANGUAGE plpgsql STABLE {generic_planner} SET enable_sort = off AS {quote}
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

-- Finds a job by its own id or its workflow's. `state` is `live`, `dead` (which includes expired),
-- `kept` (done or cancelled), or null if there is no such job.
--
-- A STABLE function uses its caller's snapshot, which is taken before it waits for a table. If it waits for
-- REPACK (CONCURRENTLY), the table then looks empty. So we lock the tables first, and take the snapshot afterwards.
CREATE OR REPLACE FUNCTION {schema}.find_run(
    now bigint, of_queue text, address bigint, OUT workflow_id bigint, OUT job_id bigint, OUT state text
) LANGUAGE plpgsql AS {quote}
BEGIN
    LOCK TABLE {schema}.requeued_runs, {schema}.jobs, {schema}.dead_jobs, {schema}.done_jobs IN ACCESS SHARE MODE;
    SELECT * INTO workflow_id, job_id, state FROM {schema}.find_run_in_snapshot(now, of_queue, address);
END
{quote};

-- Finds a key's live job, or else its latest dead job.
CREATE OR REPLACE FUNCTION {schema}.find_run_by_key(of_queue text, of_key text, OUT workflow_id bigint, OUT job_id bigint)
LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    -- This enqueues a rerun that our transaction has deferred, if its predecessor has finished.
    PERFORM {schema}.find_key(of_queue, of_key);
    -- Use one statement, because dying or being requeued moves the job between tables.
    SELECT coalesce(run_id, id), id INTO workflow_id, job_id FROM (
        SELECT run_id, id, false AS is_dead FROM {schema}.jobs
        WHERE id = (SELECT job FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key)
        UNION ALL
        (SELECT run_id, id, true FROM {schema}.dead_jobs
        WHERE hashtextextended(unique_key, hashtextextended(queue, 0))
                = hashtextextended(of_key COLLATE "C", hashtextextended(of_queue COLLATE "C", 0))
            AND num_nonnulls(unique_key) = 1 AND (queue, unique_key) IS NOT DISTINCT FROM (of_queue, of_key)
        ORDER BY id + 0 DESC LIMIT 1)
    ) AS candidates ORDER BY is_dead LIMIT 1;
END
{quote};

-- Gives a dead job its `run_id`, so that a purge deletes its signals. A sender in a transaction
-- leaves this to `follow_run`, because its lock would block a requeue.
CREATE OR REPLACE FUNCTION {schema}.link_dead_job(job bigint) RETURNS void LANGUAGE plpgsql SET enable_sort = off AS {quote}
BEGIN
    UPDATE {schema}.dead_jobs SET run_id = id
    WHERE ctid = (
        SELECT ctid FROM {schema}.dead_jobs WHERE id BETWEEN job AND job AND run_id IS NULL ORDER BY id LIMIT 1
        FOR NO KEY UPDATE SKIP LOCKED
    );
    IF FOUND THEN
        -- Without this, a requeue would take it for a workflow that has begun.
        INSERT INTO {schema}.requeued_runs VALUES (link_dead_job.job, link_dead_job.job, link_dead_job.job) ON CONFLICT DO NOTHING;
    END IF;
END
{quote};

-- Like `send_signal`, but also accepts a dead or expired job.
CREATE OR REPLACE FUNCTION {schema}.signal_live_or_dead(
    now bigint, of_queue text, address bigint, its_name text, given bytea, in_tx boolean
) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    target record := {schema}.find_run(now, of_queue, address);
BEGIN
    IF (target.state IN ('live', 'dead')) IS NOT TRUE THEN
        RETURN false;
    ELSIF NOT in_tx THEN
        PERFORM {schema}.link_dead_job(target.job_id);
    END IF;
    RETURN {schema}.store_signal(now, of_queue, target.workflow_id, {schema}.next_job_id(), its_name, given);
END
{quote};

-- Each request gets its own row. With a shared row, senders would wait for each other, and for the
-- handler that is deleting it.
CREATE OR REPLACE FUNCTION {schema}.store_cancel_request(now bigint, of_queue text, workflow_id bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (CASE WHEN {schema}.announce_sender(of_queue, workflow_id) THEN {schema}.store_findable_request(now, of_queue, workflow_id) END) THEN
        RETURN true;
    END IF;
    RETURN {schema}.store_signal(now, of_queue, workflow_id, -{schema}.next_job_id(), 'cancel', 'null');
END
{quote};

-- Finishes a job as cancelled, and keeps it if the policy says so. The caller must have locked it.
CREATE OR REPLACE FUNCTION {schema}.end_cancelled(now bigint, job bigint) RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    cancelled {schema}.jobs := ({schema}.find_job(job)).live;
BEGIN
    -- Store it first, or with immediate constraints the deletion would take the steps with it.
    WITH ended AS (SELECT cancelled.*) {keep_cancelled};
    PERFORM {schema}.end_job(now, cancelled.queue, job, 'cancelled', cancelled.attempts + cancelled.released, gives_way => true);
END
{quote};

-- Cancels a job that is unclaimed, has no signals, has begun no workflow, and can be locked without waiting.
-- Otherwise returns false and keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.cancel_unstarted(now bigint, job bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (
        SELECT CASE WHEN unique_key IS NOT NULL THEN {schema}.lock_key(queue, unique_key, {no_wait}) END IS NOT FALSE
        FROM {schema}.jobs WHERE id = job AND {is_replaceable} AND {has_no_signals} AND {may_be_skipped}
    ) THEN
        PERFORM FROM {schema}.jobs WHERE id = job AND {is_replaceable} FOR UPDATE SKIP LOCKED;
        IF (CASE WHEN FOUND THEN {schema}.close_to_signals(ARRAY[job]) END) THEN
            PERFORM {schema}.end_cancelled(now, job);
            RETURN true;
        END IF;
        -- Release the row. We hold it if the job has a signal that we can't see, and also if a claim has just committed.
        RAISE {release_locks};
    END IF;
    RETURN false;
-- Above READ COMMITTED, a claim since our snapshot causes a serialization failure instead.
EXCEPTION WHEN {release_locks} OR serialization_failure THEN
    RETURN false;
END
{quote};

-- Keeps a new job with the same key from replacing this one, and taking the signals that its clean-up must see.
-- We skip a job that is locked or running, and `plan_replacement` protects that one.
CREATE OR REPLACE FUNCTION {schema}.begin_if_signalled(job_id bigint, workflow_id bigint) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    IF EXISTS (SELECT FROM {schema}.jobs WHERE id = job_id AND unique_key IS NOT NULL AND has_begun IS NULL AND NOT ({has_no_signals})) THEN
        UPDATE {schema}.jobs SET run_id = workflow_id, has_begun = true
        WHERE id = (SELECT id FROM {schema}.jobs WHERE id = job_id AND {is_replaceable} FOR NO KEY UPDATE SKIP LOCKED);
        IF FOUND THEN
            UPDATE {schema}.requeued_runs SET plain_job = NULL WHERE id = workflow_id;
        END IF;
    END IF;
-- Above READ COMMITTED, the job has been claimed since our snapshot.
EXCEPTION WHEN serialization_failure THEN
END
{quote};

-- Cancels a job at once and returns `cancelled`, or stores a request and returns `live` or `dead`.
-- Returns null if there is no such live or dead job.
CREATE OR REPLACE FUNCTION {schema}.request_cancel(now bigint, of_queue text, address bigint, in_tx boolean)
RETURNS text LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    target record := {schema}.find_run(now, of_queue, address);
BEGIN
    IF target.state = 'live' THEN
        IF {schema}.cancel_unstarted(now, target.job_id) THEN
            RETURN 'cancelled';
        END IF;
        PERFORM {schema}.begin_if_signalled(target.job_id, target.workflow_id);
    ELSIF target.state IS DISTINCT FROM 'dead' THEN
        RETURN NULL;
    ELSIF NOT in_tx THEN
        PERFORM {schema}.link_dead_job(target.job_id);
    END IF;
    PERFORM {schema}.store_cancel_request(now, of_queue, target.workflow_id);
    RETURN target.state;
END
{quote};

-- Restarts a workflow in the same job, keeping its signals. The caller must have called `hold_run`.
CREATE OR REPLACE FUNCTION {schema}.continue_run(now bigint, workflow_id bigint, job bigint, new_payload bytea, new_headers text)
RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    joins bigint[];
BEGIN
    WITH gone AS (DELETE FROM {schema}.steps WHERE run_id = workflow_id RETURNING fan_in)
    SELECT array_agg(fan_in) INTO joins FROM gone WHERE fan_in IS NOT NULL;
    DELETE FROM {schema}.suspensions WHERE run_id = workflow_id;
    PERFORM {schema}.release_joins(now, joins);
    UPDATE {schema}.jobs SET {to_pending}, payload = new_payload, headers = new_headers, run_at = now,
        attempts = 0, released = released + attempts, last_error = NULL, errors = NULL, progress = NULL
    WHERE id = job;
END
{quote};

-- Stores or deletes a policy's workflow options. Call `set_queue_policy` afterwards.
CREATE OR REPLACE FUNCTION {schema}.set_workflow_policy(of_queue text, priority bigint, frees_group boolean)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || of_queue, 0));
    DELETE FROM {schema}.workflow_policies WHERE queue = of_queue;
    IF priority IS NOT NULL OR frees_group THEN
        INSERT INTO {schema}.workflow_policies VALUES (of_queue, priority, frees_group);
    END IF;
    RETURN true;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.release_joins(bigint, bigint[]),
    {schema}.store_signal(bigint, text, bigint, bigint, text, bytea), {schema}.store_cancel_request(bigint, text, bigint),
    {schema}.find_run_in_snapshot(bigint, text, bigint),
    {schema}.find_run(bigint, text, bigint), {schema}.find_run_by_key(text, text), {schema}.link_dead_job(bigint),
    {schema}.signal_live_or_dead(bigint, text, bigint, text, bytea, boolean), {schema}.end_cancelled(bigint, bigint),
    {schema}.cancel_unstarted(bigint, bigint), {schema}.request_cancel(bigint, text, bigint, boolean),
    {schema}.continue_run(bigint, bigint, bigint, bytea, text), {schema}.set_workflow_policy(text, bigint, boolean) TO PUBLIC;
