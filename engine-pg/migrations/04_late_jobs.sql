-- Counts the jobs that became pending behind others that were claimed before. A claim starts its scans at
-- the first position that was ever live since, which holds only while this number stays the same.
CREATE SEQUENCE {schema}.late_jobs_seq;

-- Counts a job that is pending again at an earlier position than new ones. Inserts count late jobs
-- themselves: a trigger would slow down each of them.
CREATE FUNCTION {schema}.count_late_job() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM nextval(format('%I.late_jobs_seq', tg_table_schema)::regclass);
    RETURN NULL;
END
{quote};
CREATE TRIGGER late_job AFTER UPDATE OF run_at, released ON {schema}.jobs FOR EACH ROW
    WHEN (new.claim_expires_at IS NULL
        AND new.run_at <= floor(date_part('epoch', clock_timestamp()))::bigint)
    EXECUTE FUNCTION {schema}.count_late_job();

-- Advances every 256 events, so that the newest version of a row is the last one in an index. While an
-- old snapshot is held, each publish leaves a version of the row that cannot be removed.
ALTER TABLE {schema}.streams ADD generation bigint NOT NULL DEFAULT 0;
CREATE INDEX streams_newest ON {schema}.streams (hashtextextended(name, 0), generation);

-- A role that may use the jobs may use the sequence too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT USAGE ON SEQUENCE %I.late_jobs_seq TO %s', {name}, granted.role);
    END LOOP;
END
{quote};

UPDATE {schema}.schema_version SET version = 4;
-- The functions of unique jobs. In READ COMMITTED each of their statements sees the latest commits. They
-- run with the rights of the caller.

-- Ends the key of a job that the caller has deleted from the live jobs. Returns whether the key's next
-- run has become a live job.
CREATE OR REPLACE FUNCTION {schema}.end_unique(now bigint, queue text, key text, job bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
#variable_conflict use_column
DECLARE
    next_job bigint;
    next_run_at bigint;
BEGIN
    DELETE FROM {schema}.unique_keys
    WHERE queue = end_unique.queue AND key = end_unique.key AND job = end_unique.job
        AND free_at IS NULL AND unique_for_s = 0 AND NOT runs_again;
    IF FOUND THEN
        RETURN false;
    END IF;
    UPDATE {schema}.unique_keys
    SET free_at = now + least(unique_for_s, 9223372036854775807 - greatest(now, 0))
    WHERE queue = end_unique.queue AND key = end_unique.key AND job = end_unique.job
        AND free_at IS NULL AND NOT runs_again;
    IF FOUND THEN
        RETURN false;
    END IF;
    UPDATE {schema}.unique_keys SET job = DEFAULT, runs_again = false
    WHERE queue = end_unique.queue AND key = end_unique.key AND job = end_unique.job AND runs_again
    RETURNING job INTO next_job;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    WITH run AS (
        DELETE FROM {schema}.next_runs
        WHERE queue = end_unique.queue AND key = end_unique.key
        RETURNING *
    )
    INSERT INTO {schema}.jobs (id, unique_key, queue, payload, priority, run_at, created_at,
        expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
        dead_letter_retention_s, headers)
    OVERRIDING SYSTEM VALUE
    SELECT next_job, key, queue, payload, priority, run_at, created_at,
        expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
        dead_letter_retention_s, headers
    FROM run
    RETURNING run_at INTO next_run_at;
    IF next_run_at < now THEN
        PERFORM nextval({late_jobs});
    END IF;
    RETURN true;
END
{quote};

-- Inserts a job unless its key is taken. Returns the job of the key, what happened, and whether the
-- queue has a job that its receivers must be woken for.
--
-- The policy `hold` keeps a job, and also locks it while it is pending. So it is claimed after the commit
-- of the caller's transaction, and its handler sees the changes.
CREATE OR REPLACE FUNCTION {schema}.insert_unique(
    now bigint, policy text, queue text, key text, unique_for_s bigint, payload bytea, run_at bigint,
    priority bigint, expires_at bigint, visibility_timeout_s bigint, max_attempts bigint,
    backoff_base_s bigint, dead_letter_retention_s bigint, backoff_max_s bigint, headers text,
    OUT id bigint, OUT outcome text, OUT wakes boolean
) LANGUAGE plpgsql AS {quote}
#variable_conflict use_column
DECLARE
    taken {schema}.unique_keys;
    live record;
BEGIN
    wakes := false;
    -- Before an id is drawn: a claim counts on it that writers of jobs hold this lock.
    LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
    -- Each further round follows a change by another transaction.
    LOOP
        SELECT * INTO taken FROM {schema}.unique_keys
        WHERE queue = insert_unique.queue AND key = insert_unique.key;
        IF taken.job IS NULL OR taken.free_at <= now THEN
            IF taken.free_at <= now THEN
                DELETE FROM {schema}.unique_keys
                WHERE queue = insert_unique.queue AND key = insert_unique.key AND free_at <= now;
            END IF;
            -- Waits for a transaction that has inserted the key.
            INSERT INTO {schema}.unique_keys (queue, key, unique_for_s)
            VALUES (queue, key, unique_for_s)
            ON CONFLICT DO NOTHING RETURNING job INTO id;
            CONTINUE WHEN NOT FOUND;
            INSERT INTO {schema}.jobs (id, unique_key, queue, payload, priority, run_at, created_at,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers)
            OVERRIDING SYSTEM VALUE
            VALUES (id, key, queue, payload, priority, run_at, now,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers);
            IF run_at < now OR expires_at <= now OR floor(date_part('epoch', clock_timestamp() - interval '20 ms')) > floor(date_part('epoch', statement_timestamp())) THEN
                PERFORM nextval({late_jobs});
            END IF;
            outcome := 'new';
            wakes := true;
            RETURN;
        END IF;

        id := taken.job;
        outcome := 'kept';
        IF taken.free_at > now THEN
            RETURN;
        END IF;
        SELECT claim_expires_at IS NULL AS is_pending, expires_at <= now AS has_expired INTO live
        FROM {schema}.jobs WHERE id = taken.job;
        IF NOT FOUND THEN
            -- It has just ended, or was ended by a release that knows no keys.
            wakes := {schema}.end_unique(now, queue, key, taken.job) OR wakes;
            CONTINUE;
        END IF;
        IF live.has_expired THEN
            WITH expired AS (
                DELETE FROM {schema}.jobs WHERE id = taken.job AND expires_at <= now RETURNING *
            )
            INSERT INTO {schema}.dead_jobs (id, unique_key, queue, payload, priority, run_at,
                created_at, expires_at, attempts, released, max_attempts, worker_id, claimed_at,
                visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers,
                last_error, died_at, purge_at)
            SELECT id, unique_key, queue, payload, priority, run_at,
                created_at, expires_at, attempts, released, max_attempts, worker_id, claimed_at,
                visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers,
                'expired', now, CASE WHEN dead_letter_retention_s IS NOT NULL THEN
                    now + least(dead_letter_retention_s, 9223372036854775807 - greatest(now, 0)) END
            FROM expired;
            IF FOUND THEN
                wakes := {schema}.end_unique(now, queue, key, taken.job) OR wakes;
            END IF;
            CONTINUE;
        END IF;

        IF live.is_pending AND policy IN ('replace', 'run_again') THEN
            UPDATE {schema}.jobs
            SET payload = insert_unique.payload, priority = insert_unique.priority,
                run_at = insert_unique.run_at, created_at = now,
                expires_at = insert_unique.expires_at, max_attempts = insert_unique.max_attempts,
                visibility_timeout_s = insert_unique.visibility_timeout_s,
                backoff_base_s = insert_unique.backoff_base_s,
                backoff_max_s = insert_unique.backoff_max_s,
                dead_letter_retention_s = insert_unique.dead_letter_retention_s,
                headers = insert_unique.headers,
                attempts = 0, released = released + attempts, last_error = NULL,
                claimed_at = NULL
            WHERE id = taken.job AND claim_expires_at IS NULL;
            CONTINUE WHEN NOT FOUND;
            UPDATE {schema}.unique_keys
            SET unique_for_s = insert_unique.unique_for_s, runs_again = false
            WHERE queue = insert_unique.queue AND key = insert_unique.key;
            DELETE FROM {schema}.next_runs
            WHERE queue = insert_unique.queue AND key = insert_unique.key;
            outcome := 'replaced';
            wakes := true;
        ELSIF live.is_pending AND policy = 'hold' THEN
            PERFORM FROM {schema}.jobs WHERE id = taken.job AND claim_expires_at IS NULL
            FOR SHARE;
            CONTINUE WHEN NOT FOUND;
            wakes := true;
        ELSIF policy = 'run_again' THEN
            -- The job cannot end before the commit, but its claim can be extended.
            PERFORM FROM {schema}.jobs WHERE id = taken.job AND claim_expires_at IS NOT NULL
            FOR KEY SHARE;
            CONTINUE WHEN NOT FOUND;
            UPDATE {schema}.unique_keys
            SET unique_for_s = insert_unique.unique_for_s, runs_again = true
            WHERE queue = insert_unique.queue AND key = insert_unique.key;
            DELETE FROM {schema}.next_runs
            WHERE queue = insert_unique.queue AND key = insert_unique.key;
            INSERT INTO {schema}.next_runs (queue, key, payload, priority, run_at, created_at,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers)
            VALUES (queue, key, payload, priority, run_at, now,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers);
            outcome := 'will_run_again';
        END IF;
        RETURN;
    END LOOP;
END
{quote};

-- The default rights of the database may exclude other roles.
GRANT EXECUTE ON FUNCTION {schema}.end_unique, {schema}.insert_unique TO PUBLIC;
