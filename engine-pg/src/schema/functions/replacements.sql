-- Keeping what was sent to a cancelled job away from the job that replaces it.
--
-- A replacement keeps the job's id, and so its requests and signals. `replace_job` drops a request,
-- and refuses to take a cancelled job's signals, but it can only see those that have committed. So a
-- sender holds a shared advisory lock, for which the replacement waits. Row locks would also make
-- workers wait. A replacement with an older snapshot can't see the commit, and must fail instead.

-- `kind` is `request` or `signal`. The workflow id 0 stands for all of the queue's jobs.
CREATE OR REPLACE FUNCTION {schema}.sender_lock(kind text, of_queue text, workflow_id bigint) RETURNS bigint
LANGUAGE sql IMMUTABLE AS {quote}
    SELECT hashtextextended({name} || ' ' || kind || ' ' || of_queue COLLATE "C", workflow_id)
{quote};

-- Takes the sender's lock, if the job has a key and could still be replaced. After 16 locks a
-- transaction uses one for the whole queue, to protect the server's small lock table.
CREATE OR REPLACE FUNCTION {schema}.announce_sender(kind text, of_queue text, workflow_id bigint) RETURNS void
LANGUAGE plpgsql {generic_planner} SET enable_sort = off AS {quote}
DECLARE
    held bigint := coalesce(nullif(current_setting('alkstore.sender_locks', true), ''), '0');
BEGIN
    -- Use one statement, because dying or being requeued moves the job between tables.
    IF (
        SELECT coalesce((SELECT unique_key IS NOT NULL AND has_begun IS NULL FROM {schema}.jobs WHERE id = job),
            (SELECT unique_key IS NOT NULL FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1))
        FROM coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id) AS job
    ) THEN
        -- The application may have made all constraints immediate.
        SET CONSTRAINTS {schema}.sender_commits DEFERRED;
        PERFORM pg_advisory_xact_lock_shared({schema}.sender_lock(kind, of_queue, CASE WHEN held < 16 THEN workflow_id ELSE 0 END)),
            set_config('alkstore.sender_locks', (held + 1)::text, true);
    END IF;
END
{quote};

-- Waits for the transactions that have announced themselves, and keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.await_senders(kind text, of_queue text, workflow_id bigint) RETURNS void
LANGUAGE plpgsql AS {quote}
BEGIN
    BEGIN
        PERFORM pg_advisory_xact_lock({schema}.sender_lock(kind, of_queue, workflow_id));
        RAISE {release_locks};
    EXCEPTION WHEN {release_locks} THEN
        NULL;
    END;
    PERFORM pg_advisory_xact_lock({schema}.sender_lock(kind, of_queue, 0));
    RAISE {release_locks};
EXCEPTION WHEN {release_locks} THEN
    NULL;
END
{quote};

-- Deferred trigger that rewrites the key's row of a job that has a request. Above READ COMMITTED,
-- `replace_job` updates that row, so it gets a serialization failure unless it has seen this commit.
CREATE OR REPLACE FUNCTION {schema}.commit_sender() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp {generic_planner} AS {quote}
DECLARE
    its_key text := (
        SELECT unique_key FROM {schema}.jobs
        WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = new.run_id), new.run_id) AND has_begun IS NULL
    );
BEGIN
    IF its_key IS NULL OR NOT EXISTS (SELECT FROM {schema}.signals WHERE run_id = new.run_id AND number < 0) THEN
        RETURN NULL;
    END IF;
    -- Notes lock jobs, which must come before their keys.
    IF {takes_notes} THEN
        PERFORM {schema}.apply_notes(false);
    END IF;
    BEGIN
        UPDATE {schema}.unique_keys SET runs_again = runs_again
        WHERE ctid = (SELECT ctid FROM {schema}.unique_keys WHERE queue = new.queue AND key = its_key FOR NO KEY UPDATE SKIP LOCKED);
    -- The job has finished or was sent again since our snapshot.
    EXCEPTION WHEN serialization_failure THEN
        NULL;
    END;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.commit_sender() FROM PUBLIC;

GRANT EXECUTE ON FUNCTION {schema}.sender_lock(text, text, bigint), {schema}.announce_sender(text, text, bigint),
    {schema}.await_senders(text, text, bigint) TO PUBLIC;
