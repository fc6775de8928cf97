-- Keeping what was sent to a cancelled job away from the job that replaces it.
--
-- A replacement normally keeps the job's id, and so would receive a request that it can't see. Waiting
-- for the sender, however briefly, could deadlock two application transactions. Instead the replacement
-- detects such a request, and then takes a new id:
--
-- - While a sender's transaction is open, it holds a shared advisory lock for the job.
-- - A request may also commit after the replacement's snapshot. Requests for replaceable jobs therefore
--   get the numbers -1 to -8. Inserting those numbers finds them, because a primary key sees all rows.

-- `kind` is `request`, `signal` or a request's number. The workflow id 0 stands for all of the queue's jobs.
CREATE OR REPLACE FUNCTION {schema}.sender_lock(kind text, of_queue text, workflow_id bigint) RETURNS bigint
LANGUAGE sql IMMUTABLE AS {quote}
    SELECT hashtextextended({name} || ' ' || kind || ' ' || of_queue COLLATE "C", workflow_id)
{quote};

-- Takes the sender's lock, if the job has a key and could still be replaced. Returns whether it took the
-- job's own lock. A transaction that holds too many for the server's lock table takes the queue's instead.
CREATE OR REPLACE FUNCTION {schema}.announce_sender(kind text, of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} SET enable_sort = off AS {quote}
DECLARE
    counter text := 'alkstore.' || kind || '_locks';
    held bigint := coalesce(nullif(current_setting(counter, true), ''), '0');
    -- The queue's lock for requests affects all replacements. The one for signals only affects cancelled jobs.
    has_room boolean := held < CASE kind WHEN 'request' THEN 500 ELSE 16 END;
BEGIN
    -- Use one statement, because dying or being requeued moves the job between tables.
    IF (
        SELECT coalesce((SELECT unique_key IS NOT NULL AND has_begun IS NULL FROM {schema}.jobs WHERE id = job), (
            SELECT unique_key IS NOT NULL AND (run_id IS NULL OR (SELECT plain_job FROM {schema}.requeued_runs WHERE id = workflow_id) = job)
            FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1
        )) FROM coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id) AS job
    ) IS NOT TRUE THEN
        RETURN false;
    END IF;
    PERFORM pg_advisory_xact_lock_shared({schema}.sender_lock(kind, of_queue, CASE WHEN has_room THEN workflow_id ELSE 0 END)),
        set_config(counter, (held + 1)::text, true);
    RETURN has_room;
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

-- Returns the workflow's id if another transaction holds its sender's lock, 0 if one holds the queue's,
-- and otherwise null. Keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.find_sender(kind text, of_queue text, workflow_id bigint) RETURNS bigint
LANGUAGE plpgsql AS {quote}
DECLARE
    target bigint;
    held_for bigint;
BEGIN
    FOREACH target IN ARRAY ARRAY[workflow_id, 0] LOOP
        -- Another replacement may be testing the same lock. It holds it exclusively, and only for a moment.
        WHILE held_for IS NULL AND NOT pg_try_advisory_xact_lock({schema}.sender_lock(kind, of_queue, target)) LOOP
            held_for := CASE WHEN {schema}.is_shared({schema}.sender_lock(kind, of_queue, target)) THEN target END;
        END LOOP;
    END LOOP;
    RAISE {release_locks};
EXCEPTION WHEN {release_locks} THEN
    RETURN held_for;
END
{quote};

-- Stores a request under the first number that no other sender has or is inserting. Returns whether it did.
CREATE OR REPLACE FUNCTION {schema}.store_findable_request(now bigint, of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    -- A lock, even a released one, leaves a trace in the row's `xmax`. That makes `replace_job` search for us.
    BEGIN
        PERFORM FROM {schema}.jobs WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id)
        FOR KEY SHARE SKIP LOCKED;
        RAISE {release_locks};
    EXCEPTION WHEN {release_locks} OR serialization_failure THEN
        NULL;
    END;
    FOR nth IN 1..8 LOOP
        -- A replacement may be deleting a row that we can see, and the insert would wait for that.
        CONTINUE WHEN EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number = -nth);
        BEGIN
            CONTINUE WHEN NOT pg_try_advisory_xact_lock({schema}.sender_lock(nth::text, of_queue, workflow_id));
            RETURN {schema}.store_signal(now, of_queue, workflow_id, -nth, 'cancel', 'null');
        EXCEPTION WHEN unique_violation THEN
            NULL;
        END;
    END LOOP;
    RETURN false;
END
{quote};

-- Returns whether the workflow has a request that is newer than our snapshot, which must show none.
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
CREATE OR REPLACE FUNCTION {schema}.plan_replacement(of_queue text, workflow_id bigint, may_have_request boolean)
RETURNS text LANGUAGE plpgsql AS {quote}
DECLARE
    has_old_snapshot boolean := current_setting('transaction_isolation') <> 'read committed';
    -- Test each lock before reading, so that we can't miss a sender that commits in between.
    has_requester boolean := {schema}.find_sender('request', of_queue, workflow_id) IS NOT NULL;
    signaller bigint;
BEGIN
    IF NOT has_requester THEN
        IF NOT EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number < 0) THEN
            IF (CASE WHEN has_old_snapshot AND may_have_request THEN {schema}.has_later_request(of_queue, workflow_id) END) IS NOT TRUE THEN
                RETURN 'overwrite';
            END IF;
        END IF;
    END IF;
    signaller := {schema}.find_sender('signal', of_queue, workflow_id);
    IF signaller = workflow_id OR EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number > 0) THEN
        RETURN 'keep';
    END IF;
    RETURN CASE WHEN has_requester OR has_old_snapshot OR signaller IS NOT NULL THEN 'delete' ELSE 'overwrite' END;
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
    {schema}.is_shared(bigint), {schema}.find_sender(text, text, bigint), {schema}.store_findable_request(bigint, text, bigint),
    {schema}.has_later_request(text, bigint), {schema}.plan_replacement(text, bigint, boolean),
    {schema}.delete_replaced(bigint, text, text, bigint) TO PUBLIC;
