-- Keeping what was sent to a cancelled job away from the job that replaces it.
--
-- A replacement normally keeps the job's id, and so would receive a request that it can't see. Waiting
-- for the sender, however briefly, could deadlock two application transactions. Instead the replacement
-- detects such a request, and then takes a new id:
--
-- - While a sender's transaction is open, it holds a shared advisory lock for the job.
-- - A request may also commit after the replacement's snapshot. Such a sender therefore uses one of the
--   numbers -1 to -8. Inserting those numbers finds the request, because a primary key sees all rows.

-- `kind` is `request`, or a request's number.
CREATE OR REPLACE FUNCTION {schema}.sender_lock(kind text, of_queue text, workflow_id bigint) RETURNS bigint
LANGUAGE sql IMMUTABLE AS {quote}
    SELECT hashtextextended({name} || ' ' || kind || ' ' || of_queue COLLATE "C", workflow_id)
{quote};

-- Locks a dead job, so that it can't be requeued before we commit. Returns whether it did.
CREATE OR REPLACE FUNCTION {schema}.pin_job(job bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} SET enable_sort = off AS {quote}
BEGIN
    PERFORM FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1 FOR KEY SHARE SKIP LOCKED;
    RETURN FOUND;
EXCEPTION WHEN serialization_failure THEN
    RETURN false;
END
{quote};

-- If the job has a key and could still be replaced, takes the sender's lock and returns true.
--
-- The server's lock table is small. Few jobs are running, but any number can be dead, so after 500
-- requests a transaction pins dead jobs instead.
CREATE OR REPLACE FUNCTION {schema}.announce_sender(of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} SET enable_sort = off AS {quote}
DECLARE
    counter text := 'alkstore.request_locks';
    held bigint := coalesce(nullif(current_setting(counter, true), ''), '0');
    its_job bigint;
BEGIN
    -- Use one statement, because dying or being requeued moves the job between tables.
    SELECT job INTO its_job FROM coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id) AS job
    WHERE coalesce((SELECT unique_key IS NOT NULL AND has_begun IS NULL FROM {schema}.jobs WHERE id = job), (
        SELECT unique_key IS NOT NULL AND (run_id IS NULL OR (SELECT plain_job FROM {schema}.requeued_runs WHERE id = workflow_id) = job)
        FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1
    ));
    IF NOT FOUND THEN
        RETURN false;
    ELSIF (CASE WHEN held >= 500 THEN {schema}.pin_job(its_job) END) THEN
        RETURN false;
    END IF;
    PERFORM set_config(counter, (held + 1)::text, true), pg_advisory_xact_lock_shared({schema}.sender_lock('request', of_queue, workflow_id));
    RETURN true;
END
{quote};

-- Returns whether another session holds this advisory lock in shared mode.
CREATE OR REPLACE FUNCTION {schema}.is_shared(lock_id bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN EXISTS (
        SELECT FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ShareLock' AND pid IS DISTINCT FROM pg_backend_pid()
            AND objsubid = 1 AND (classid::bigint << 32 | objid::bigint) = lock_id
    );
END
{quote};

-- Returns whether another transaction is sending a request to this workflow. Keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.has_sender(of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    lock_id bigint := {schema}.sender_lock('request', of_queue, workflow_id);
BEGIN
    -- Another replacement may be testing the same lock. It holds it exclusively, and only for a moment.
    WHILE NOT pg_try_advisory_xact_lock(lock_id) LOOP
        IF {schema}.is_shared(lock_id) THEN
            RETURN true;
        END IF;
    END LOOP;
    RAISE {release_locks};
EXCEPTION WHEN {release_locks} THEN
    RETURN false;
END
{quote};

-- Stores a request under the first number that no other sender has or is inserting. Returns false, and
-- stores nothing, if the job already has a findable request or no number is free.
--
-- It only waits if eight other open transactions have sent a request to this job.
CREATE OR REPLACE FUNCTION {schema}.store_findable_request(now bigint, of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    waits boolean;
    lock_id bigint;
BEGIN
    -- One findable request is enough, unless `xmax` shows that a replacement is deleting it.
    IF EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number BETWEEN -8 AND -1 AND xmax = 0) THEN
        RETURN false;
    END IF;
    -- A lock, even a released one, leaves a trace in the row's `xmax`. `replace_job` then searches for a request.
    BEGIN
        PERFORM FROM {schema}.jobs WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id)
        FOR KEY SHARE SKIP LOCKED;
        RAISE {release_locks};
    EXCEPTION WHEN {release_locks} OR serialization_failure THEN
        NULL;
    END;
    FOREACH waits IN ARRAY ARRAY[false, true] LOOP
        FOR nth IN 1..8 LOOP
            -- A replacement may be deleting a row that we can see, and the insert would wait for that.
            CONTINUE WHEN EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number = -nth);
            lock_id := {schema}.sender_lock(nth::text, of_queue, workflow_id);
            BEGIN
                CONTINUE WHEN NOT (CASE WHEN waits THEN pg_advisory_xact_lock(lock_id) IS NOT NULL ELSE pg_try_advisory_xact_lock(lock_id) END);
                RETURN {schema}.store_signal(now, of_queue, workflow_id, -nth, 'cancel', 'null');
            EXCEPTION WHEN unique_violation THEN
                NULL;
            END;
        END LOOP;
    END LOOP;
    RETURN false;
END
{quote};

-- Returns whether the workflow has a request that committed after our snapshot. Only call this if no request is
-- visible.
CREATE OR REPLACE FUNCTION {schema}.has_later_request(of_queue text, workflow_id bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    -- Keep senders out, or the insert could wait for one.
    IF NOT pg_try_advisory_xact_lock({schema}.sender_lock('request', of_queue, workflow_id)) THEN
        RETURN true;
    END IF;
    INSERT INTO {schema}.signals SELECT workflow_id, -nth, 0, '', 'cancel', 'null' FROM generate_series(1, 8) AS nth;
    RAISE {release_locks};
EXCEPTION WHEN {release_locks} THEN
    RETURN false;
WHEN unique_violation OR serialization_failure THEN
    RETURN true;
END
{quote};

-- Decides how to replace a job. Returns one of:
--
-- - `overwrite`: nothing is on its way to the job, except signals that the replacement should get.
-- - `keep`: the job is being cancelled and has signals, which its clean-up must see. Treat it as running.
-- - `delete`: enqueue the replacement with a new id, so that nothing sent to the old one can reach it.
--
-- `may_have_request` is false for a job that was never claimed, requeued or locked. That spares most
-- jobs `has_later_request`, whose writes can make serializable transactions fail.
CREATE OR REPLACE FUNCTION {schema}.plan_replacement(of_queue text, job bigint, workflow_id bigint, may_have_request boolean)
RETURNS text LANGUAGE plpgsql AS {quote}
DECLARE
    has_old_snapshot boolean := current_setting('transaction_isolation') <> 'read committed';
    -- Test the lock before reading, so that we can't miss a sender that commits in between.
    has_requester boolean := {schema}.has_sender(of_queue, workflow_id);
BEGIN
    IF NOT has_requester THEN
        IF NOT EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number < 0) THEN
            IF (CASE WHEN has_old_snapshot AND may_have_request THEN {schema}.has_later_request(of_queue, workflow_id) END) IS NOT TRUE THEN
                RETURN 'overwrite';
            END IF;
        END IF;
    END IF;
    IF {schema}.has_signals(job) THEN
        RETURN 'keep';
    END IF;
    RETURN CASE WHEN has_requester OR has_old_snapshot THEN 'delete' ELSE 'overwrite' END;
END
{quote};

-- Cancels an unclaimed job to make way for its replacement, and frees its key even if it was to stay reserved.
-- Does nothing if the job has just been claimed or signalled.
CREATE OR REPLACE FUNCTION {schema}.delete_replaced(now bigint, of_queue text, of_key text, of_job bigint)
RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM FROM {schema}.jobs WHERE id = of_job AND {is_replaceable} FOR UPDATE;
    IF (CASE WHEN FOUND THEN {schema}.close_to_signals(ARRAY[of_job]) END) THEN
        PERFORM {schema}.end_cancelled(now, of_job);
        DELETE FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key AND job = of_job;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.sender_lock(text, text, bigint), {schema}.announce_sender(text, bigint),
    {schema}.is_shared(bigint), {schema}.pin_job(bigint), {schema}.has_sender(text, bigint), {schema}.store_findable_request(bigint, text, bigint),
    {schema}.has_later_request(text, bigint), {schema}.plan_replacement(text, bigint, bigint, boolean),
    {schema}.delete_replaced(bigint, text, text, bigint) TO PUBLIC;
