-- Keeping what was sent to a cancelled job away from the job that replaces it.
--
-- A replacement normally keeps the job's id, and so would receive a request that it can't see: one
-- that is uncommitted, or newer than its snapshot. Waiting for the sender could deadlock two
-- application transactions. Instead the replacement detects such a request, and then takes a new id.
--
-- Requests for these jobs get the numbers -1 to -8. Inserting those numbers finds them, because a
-- primary key sees all rows. That is expensive, so under READ COMMITTED we only do it while some
-- open transaction has sent a request to the queue, which it shows by holding an advisory lock.

-- `kind` is `request` or `signal`. Senders hold this lock in shared mode.
CREATE OR REPLACE FUNCTION {schema}.sender_lock(kind text, of_queue text) RETURNS bigint LANGUAGE sql IMMUTABLE AS {quote}
    SELECT hashtextextended({name} || ' ' || kind || ' ' || of_queue COLLATE "C", 0)
{quote};

-- Returns whether another open transaction may have sent something to the queue. Keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.has_sender(kind text, of_queue text) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF pg_try_advisory_xact_lock({schema}.sender_lock(kind, of_queue)) THEN
        RAISE {release_locks};
    END IF;
    RETURN true;
EXCEPTION WHEN {release_locks} THEN
    RETURN false;
END
{quote};

-- Stores a request under the first free number, if the job has a key and could still be replaced. Returns
-- whether it did. The timeout makes concurrent senders take different numbers instead of waiting.
CREATE OR REPLACE FUNCTION {schema}.store_findable_request(now bigint, of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} SET enable_sort = off SET lock_timeout = '10ms' AS {quote}
BEGIN
    -- Use one statement, because dying or being requeued moves the job between tables.
    IF (
        SELECT coalesce((SELECT unique_key IS NOT NULL AND has_begun IS NULL FROM {schema}.jobs WHERE id = job),
            (SELECT unique_key IS NOT NULL FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1))
        FROM coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id) AS job
    ) THEN
        FOR nth IN 1..8 LOOP
            BEGIN
                PERFORM {schema}.store_signal(now, of_queue, workflow_id, -nth, 'cancel', 'null');
                RETURN true;
            EXCEPTION WHEN unique_violation OR lock_not_available OR serialization_failure THEN
                NULL;
            END;
        END LOOP;
    END IF;
    RETURN false;
END
{quote};

-- Returns whether the workflow has a request, given that we can't see any.
CREATE OR REPLACE FUNCTION {schema}.has_unseen_request(workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql SET lock_timeout = '100ms' AS {quote}
BEGIN
    INSERT INTO {schema}.signals SELECT workflow_id, -nth, 0, '', 'cancel', 'null' FROM generate_series(1, 8) AS nth;
    RAISE {release_locks};
EXCEPTION WHEN {release_locks} THEN
    RETURN false;
WHEN unique_violation OR lock_not_available OR serialization_failure THEN
    RETURN true;
END
{quote};

-- Decides how to replace a job. Returns one of:
--
-- - `overwrite`: nothing is on its way to the job, except signals that the replacement should get.
-- - `keep`: the job is being cancelled and has signals, which its clean-up must see. Treat it as running.
-- - `delete`: enqueue the replacement with a new id, so that nothing sent to the old one can reach it.
--
-- A job only gets a request if it is busy, because it is otherwise cancelled at once. `may_have_been_busy`
-- spares the other jobs a search, whose writes can make serializable transactions fail.
CREATE OR REPLACE FUNCTION {schema}.plan_replacement(of_queue text, workflow_id bigint, may_have_been_busy boolean)
RETURNS text LANGUAGE plpgsql AS {quote}
DECLARE
    has_old_snapshot boolean := current_setting('transaction_isolation') <> 'read committed';
    -- Test each lock before reading, so that we can't miss a sender that commits in between.
    may_miss_messages boolean := {schema}.has_sender('request', of_queue) OR has_old_snapshot AND may_have_been_busy;
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number < 0) THEN
        IF (CASE WHEN may_miss_messages THEN {schema}.has_unseen_request(workflow_id) END) IS NOT TRUE THEN
            RETURN 'overwrite';
        END IF;
    END IF;
    may_miss_messages := may_miss_messages OR has_old_snapshot OR {schema}.has_sender('signal', of_queue);
    IF EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number > 0) THEN
        RETURN 'keep';
    END IF;
    RETURN CASE WHEN may_miss_messages THEN 'delete' ELSE 'overwrite' END;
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

GRANT EXECUTE ON FUNCTION {schema}.sender_lock(text, text), {schema}.has_sender(text, text),
    {schema}.store_findable_request(bigint, text, bigint), {schema}.has_unseen_request(bigint),
    {schema}.plan_replacement(text, bigint, boolean), {schema}.delete_replaced(bigint, text, text, bigint) TO PUBLIC;
