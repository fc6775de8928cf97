-- Keeping what was sent to a cancelled job away from the job that replaces it.
--
-- A replacement normally keeps the job's id, and so would receive a request or signal that it can't
-- see yet. Waiting for the sender could deadlock two application transactions. Instead, `replace_job`
-- detects such a sender, and then gives the new job a new id or leaves the old one alone:
--
-- - An open transaction holds a shared advisory lock, which nobody waits for.
-- - Above READ COMMITTED, a request may have committed after the replacement's snapshot. One of each
--   job's requests therefore has the number -1, which the primary key finds whatever the snapshot.

-- `kind` is `request` or `signal`. The workflow id 0 stands for all of the queue's jobs.
CREATE OR REPLACE FUNCTION {schema}.sender_lock(kind text, of_queue text, workflow_id bigint) RETURNS bigint
LANGUAGE sql IMMUTABLE AS {quote}
    SELECT hashtextextended({name} || ' ' || kind || ' ' || of_queue COLLATE "C", workflow_id)
{quote};

-- Takes the sender's lock, if the job has a key and could still be replaced. To protect the server's
-- small lock table, a transaction that has many uses one for the whole queue. Requests get more, because that
-- lock affects all replacements, whereas the one for signals only affects those of cancelled jobs.
CREATE OR REPLACE FUNCTION {schema}.announce_sender(kind text, of_queue text, workflow_id bigint) RETURNS void
LANGUAGE plpgsql {generic_planner} SET enable_sort = off AS {quote}
DECLARE
    counter text := 'alkstore.' || kind || '_locks';
    most bigint := CASE kind WHEN 'request' THEN 256 ELSE 16 END;
    held bigint := coalesce(nullif(current_setting(counter, true), ''), '0');
BEGIN
    -- Use one statement, because dying or being requeued moves the job between tables.
    IF (
        SELECT coalesce((SELECT unique_key IS NOT NULL AND has_begun IS NULL FROM {schema}.jobs WHERE id = job),
            (SELECT unique_key IS NOT NULL FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1))
        FROM coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id) AS job
    ) THEN
        -- The application may have made all constraints immediate.
        SET CONSTRAINTS {schema}.request_commits DEFERRED;
        PERFORM pg_advisory_xact_lock_shared({schema}.sender_lock(kind, of_queue, CASE WHEN held < most THEN workflow_id ELSE 0 END)),
            set_config(counter, (held + 1)::text, true);
    END IF;
END
{quote};

-- Returns whether another open transaction may have sent something to this workflow. Keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.has_sender(kind text, of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    is_held boolean := false;
    lock_id bigint;
BEGIN
    FOREACH lock_id IN ARRAY ARRAY[{schema}.sender_lock(kind, of_queue, workflow_id), {schema}.sender_lock(kind, of_queue, 0)] LOOP
        -- Another replacement may be testing the same lock. It holds it exclusively, and only for a moment.
        WHILE NOT is_held AND NOT pg_try_advisory_xact_lock(lock_id) LOOP
            is_held := {schema}.is_shared(lock_id);
        END LOOP;
    END LOOP;
    RAISE {release_locks};
EXCEPTION WHEN {release_locks} THEN
    RETURN is_held;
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

-- Returns whether a request has committed since our snapshot, provided that the snapshot shows none.
CREATE OR REPLACE FUNCTION {schema}.has_later_request(workflow_id bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.signals VALUES (workflow_id, -1, 0, '', 'cancel', 'null');
    RAISE {release_locks};
EXCEPTION WHEN {release_locks} THEN
    RETURN false;
WHEN unique_violation OR serialization_failure THEN
    RETURN true;
END
{quote};

-- Deferred trigger that gives a request the number -1, unless another has it. Doing that earlier
-- would make senders wait for each other.
CREATE OR REPLACE FUNCTION {schema}.commit_request() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp {generic_planner} AS {quote}
BEGIN
    UPDATE {schema}.signals SET number = -1 WHERE run_id = new.run_id AND number = new.number
        AND NOT EXISTS (SELECT FROM {schema}.signals WHERE run_id = new.run_id AND number = -1);
    RETURN NULL;
EXCEPTION WHEN unique_violation THEN
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.commit_request() FROM PUBLIC;

-- Decides how to replace a job that may have a request. Returns one of:
--
-- - `overwrite`: nothing can be on its way to this job, except signals that the replacement should get.
-- - `keep`: the job has signals, which its clean-up must see. Treat it as running.
-- - `delete`: enqueue the replacement with a new id, so that nothing sent to the old one can reach it.
CREATE OR REPLACE FUNCTION {schema}.plan_replacement(of_queue text, workflow_id bigint, may_have_been_busy boolean)
RETURNS text LANGUAGE plpgsql AS {quote}
DECLARE
    has_old_snapshot boolean := current_setting('transaction_isolation') <> 'read committed';
    -- Test each lock before reading, so that we can't miss a sender that commits in between.
    is_being_cancelled boolean := {schema}.has_sender('request', of_queue, workflow_id);
BEGIN
    IF NOT is_being_cancelled THEN
        IF EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number < 0) THEN
            is_being_cancelled := has_old_snapshot;
        -- A request is only stored if the job is busy. The test writes, which can fail serializable transactions.
        ELSIF (CASE WHEN has_old_snapshot AND may_have_been_busy THEN {schema}.has_later_request(workflow_id) END) THEN
            is_being_cancelled := true;
        ELSE
            RETURN 'overwrite';
        END IF;
    END IF;
    IF {schema}.has_sender('signal', of_queue, workflow_id) THEN
        RETURN 'keep';
    ELSIF EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number > 0) THEN
        RETURN 'keep';
    END IF;
    RETURN CASE WHEN is_being_cancelled THEN 'delete' ELSE 'overwrite' END;
END
{quote};

-- Cancels an unclaimed job to make way for its replacement, and frees its key even if it was to stay reserved.
CREATE OR REPLACE FUNCTION {schema}.delete_replaced(now bigint, of_queue text, of_key text, of_job bigint)
RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM FROM {schema}.jobs WHERE id = of_job AND {is_replaceable} FOR UPDATE;
    IF FOUND THEN
        PERFORM {schema}.end_cancelled(now, of_job);
        DELETE FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key AND job = of_job;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.sender_lock(text, text, bigint), {schema}.announce_sender(text, text, bigint),
    {schema}.has_sender(text, text, bigint), {schema}.is_shared(bigint), {schema}.has_later_request(bigint),
    {schema}.plan_replacement(text, bigint, boolean), {schema}.delete_replaced(bigint, text, text, bigint) TO PUBLIC;
