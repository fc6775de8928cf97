-- Sagas: storing compensations, and rolling workflows back. Core makes the decisions; see
-- docs/decisions/sagas.md.
--
-- A saga's state is a header of its job, so the job's row lock orders a step against a deletion.

-- Saves a compensation or pivot, and returns a `state` like that of `save_step`.
CREATE OR REPLACE FUNCTION {schema}.save_saga_step(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, its_name text, its_kind text, given bytea, new_headers text
) RETURNS text LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    workflow_id bigint := {schema}.hold_run(now, of_queue, job, claims);
BEGIN
    IF workflow_id IS NULL THEN
        RETURN 'lost';
    ELSIF its_kind = 'pivot' AND given IS NOT NULL THEN
        -- The pivot's body has run, so ignore any cancellation request, even if a failover has lost the pivot's row.
        NULL;
    ELSIF (CASE WHEN EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number < 0) THEN NOT EXISTS (
        SELECT FROM {schema}.steps WHERE run_id = workflow_id AND (number = nth OR kind IN ('cancelled', 'pivot'))
    ) END) THEN
        RETURN 'cancel';
    END IF;
    INSERT INTO {schema}.steps AS stored (run_id, number, ended_at, name, kind, value)
    VALUES (workflow_id, nth, CASE WHEN given IS NOT NULL THEN now END, its_name, its_kind, given)
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = excluded.ended_at, value = excluded.value
    WHERE stored.ended_at IS NULL AND excluded.value IS NOT NULL;
    -- Write the row even if it doesn't change, so that a rollback with an older snapshot fails instead of missing this step.
    UPDATE {schema}.jobs SET headers = new_headers WHERE id = job;
    IF given IS NULL THEN
        RETURN 'waits';
    END IF;
    UPDATE {schema}.jobs SET released = released + attempts - 1, attempts = 1, last_error = NULL
    WHERE id = job AND (attempts > 1 OR last_error IS NOT NULL);
    RETURN 'ended';
END
{quote};

-- Locks a live or dead job, after its unique key, and then its live children. Otherwise a child could die and
-- be requeued without the rollback seeing it in either state. `address` is a job id or a workflow id. See
-- `forget_run` for the range.
CREATE OR REPLACE FUNCTION {schema}.lock_run(of_queue text, address bigint)
RETURNS void LANGUAGE plpgsql {generic_planner} SET enable_sort = off AS {quote}
DECLARE
    job_id bigint;
    tried bigint;
    workflow_id bigint;
    its_join bigint;
BEGIN
    -- A requeue that we wait for gives the job a new id.
    LOOP
        job_id := coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address);
        EXIT WHEN job_id = tried;
        PERFORM {schema}.lock_key(of_queue, unique_key, {wait}) FROM {schema}.jobs
        WHERE id = job_id AND unique_key IS NOT NULL AND queue IS NOT DISTINCT FROM of_queue;
        SELECT run_id INTO workflow_id FROM {schema}.jobs WHERE id = job_id AND queue IS NOT DISTINCT FROM of_queue FOR UPDATE;
        EXIT WHEN FOUND;
        SELECT run_id INTO workflow_id FROM {schema}.dead_jobs
        WHERE id BETWEEN job_id AND job_id AND queue IS NOT DISTINCT FROM of_queue ORDER BY id LIMIT 1 FOR UPDATE;
        EXIT WHEN FOUND;
        tried := job_id;
    END LOOP;
    FOR its_join IN SELECT fan_in FROM {schema}.steps WHERE run_id = workflow_id AND fan_in IS NOT NULL ORDER BY number LOOP
        PERFORM {schema}.lock_members(its_join);
    END LOOP;
END
{quote};

-- Locks a live job without waiting, and returns whether that worked and the job has a cancellation request. The second
-- statement's snapshot shows if a replacement has just deleted the request.
CREATE OR REPLACE FUNCTION {schema}.lock_if_requested(workflow_id bigint) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    PERFORM FROM {schema}.jobs WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id)
    FOR UPDATE SKIP LOCKED;
    RETURN FOUND AND EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number < 0);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.lock_members(of_fan_in bigint) RETURNS bigint[] LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    RETURN ARRAY(SELECT id FROM {schema}.jobs WHERE member_of = of_fan_in ORDER BY id + 0 FOR NO KEY UPDATE);
END
{quote};

-- Reads a new snapshot. A statement that has waited for a rollback can't see the fan-in that its job was moved to.
CREATE OR REPLACE FUNCTION {schema}.has_fan_in(this bigint) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    RETURN EXISTS (SELECT FROM {schema}.fan_ins WHERE id = this);
END
{quote};

-- Returns the `output` of a claimed member that is deleted or expires. Only done members have a result, so the
-- others use this column for the end of their lease, until which their handler may be running.
--
-- The body must name the schema. Otherwise 0.1.9 concludes that the schema was renamed, and refuses it.
CREATE OR REPLACE FUNCTION {schema}.encode_lease(lease_end bigint) RETURNS bytea LANGUAGE plpgsql AS {quote}
DECLARE
    -- A saturated lease is capped, so that `after_leases` can add a second.
    capped {schema}.jobs.claim_expires_at%TYPE := least(lease_end, {opened} - 1);
BEGIN
    RETURN CASE WHEN lease_end NOT IN ({opened}, {waiting}) THEN convert_to(capped::text, 'UTF8') END;
END
{quote};

-- Tells `leave_run` that a requeued job's handler has ended, so that nothing waits for its lease. Always returns true.
-- Unmarked jobs cause a wait, which is the safe choice for any other kind of deletion.
CREATE OR REPLACE FUNCTION {schema}.mark_settled(job_id bigint, its_run bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    -- Each append copies its setting, so we spread the ids over 64. `leave_run` must use the same mask.
    setting text := 'alkstore.settled_children_' || (job_id & 63);
BEGIN
    PERFORM set_config(setting, format('%s(%I.%s)', current_setting(setting, true), {name}, job_id), true)
    FROM {schema}.ended_members WHERE job + 0 = its_run AND how IN ('dead', 'expired');
    RETURN true;
END
{quote};

-- Returns the second after the latest lease that `encode_lease` has stored in a fan-in.
CREATE OR REPLACE FUNCTION {schema}.after_leases(of_fan_in bigint) RETURNS bigint LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    RETURN (
        SELECT max(convert_from(output, 'UTF8')::bigint) + 1 FROM {schema}.ended_members WHERE fan_in = of_fan_in AND how <> 'done'
    );
END
{quote};

-- Makes a new job the follow-up of the members that already point to it.
CREATE OR REPLACE FUNCTION {schema}.await_members(follow_up bigint, members bigint) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    WITH parked AS (UPDATE {schema}.jobs SET fan_in = id, claim_expires_at = {waiting} WHERE id = follow_up RETURNING queue)
    INSERT INTO {schema}.fan_ins
    SELECT follow_up, follow_up, await_members.members, queue,
        (SELECT queue FROM {schema}.jobs WHERE member_of = follow_up ORDER BY id + 0 DESC LIMIT 1)
    FROM parked;
END
{quote};

-- Implements `Queues::roll_back_run`. The caller must have called `lock_run`.
--
-- A child that is finishing has locked its row. We wait for that, and then don't find it. If we come
-- first, its deletion returns the new `member_of`, and so checks the compensation's fan-in.
CREATE OR REPLACE FUNCTION {schema}.roll_back_run(
    now bigint, job_id bigint, new_headers text, compensations bigint[], joins bigint[], requeued bigint[], cancels boolean
) RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    this bigint;
    live bigint[];
    earliest bigint;
    moved bigint;
    children bigint := 0;
BEGIN
    UPDATE {schema}.jobs SET headers = new_headers WHERE id = job_id;
    IF NOT FOUND THEN
        UPDATE {schema}.dead_jobs SET headers = new_headers
        WHERE ctid = (SELECT ctid FROM {schema}.dead_jobs WHERE id BETWEEN job_id AND job_id ORDER BY id LIMIT 1);
    END IF;
    IF compensations <> '{}' THEN
        FOREACH this IN ARRAY joins LOOP
            live := {schema}.lock_members(this);
            earliest := {schema}.after_leases(this);
            UPDATE {schema}.jobs SET run_at = earliest WHERE id = compensations[1] AND (run_at < earliest) IS TRUE;
            UPDATE {schema}.jobs SET member_of = compensations[1] WHERE id = ANY (live);
            GET DIAGNOSTICS moved = ROW_COUNT;
            UPDATE {schema}.fan_ins SET members = members - moved WHERE id = this AND moved > 0;
            children := children + moved;
        END LOOP;
        FOREACH this IN ARRAY requeued LOOP
            UPDATE {schema}.jobs SET member_of = compensations[1]
            WHERE id = (SELECT job FROM {schema}.requeued_runs WHERE id = this) AND num_nonnulls(member_of) = 0;
            children := children + FOUND::int;
        END LOOP;
        IF children > 0 THEN
            PERFORM {schema}.await_members(compensations[1], children);
        END IF;
    END IF;
    FOR nth IN 2..cardinality(compensations) LOOP
        UPDATE {schema}.jobs SET member_of = compensations[nth] WHERE id = compensations[nth - 1];
        PERFORM {schema}.await_members(compensations[nth], 1);
    END LOOP;
    IF cancels THEN
        PERFORM {schema}.end_cancelled(now, job_id);
    END IF;
END
{quote};

-- Deletes a key's rerun, including one that this transaction has deferred.
CREATE OR REPLACE FUNCTION {schema}.drop_rerun(of_queue text, of_key text) RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    PERFORM {schema}.apply_note(of_queue, of_key);
    UPDATE {schema}.unique_keys SET runs_again = false WHERE queue = of_queue AND key = of_key AND runs_again;
    IF FOUND THEN
        DELETE FROM {schema}.next_runs WHERE queue = of_queue AND key = of_key;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION
    {schema}.save_saga_step(bigint, text, bigint, bigint, bigint, text, text, bytea, text), {schema}.lock_run(text, bigint),
    {schema}.await_members(bigint, bigint), {schema}.roll_back_run(bigint, bigint, text, bigint[], bigint[], bigint[], boolean),
    {schema}.encode_lease(bigint), {schema}.after_leases(bigint), {schema}.begin_if_signalled(bigint, bigint),
    {schema}.lock_if_requested(bigint), {schema}.mark_settled(bigint, bigint),
    {schema}.lock_members(bigint), {schema}.has_fan_in(bigint), {schema}.drop_rerun(text, text) TO PUBLIC;
