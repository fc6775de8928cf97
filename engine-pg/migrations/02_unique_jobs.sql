-- Attempts that were given back. A job was claimed attempts + released times, which never decreases.
ALTER TABLE {schema}.jobs
    ADD released bigint NOT NULL DEFAULT 0,
    ADD backoff_max_s bigint,
    ADD unique_key text COLLATE "C",
    ADD headers text COLLATE "C";
ALTER TABLE {schema}.dead_jobs
    ADD released bigint NOT NULL DEFAULT 0,
    ADD backoff_max_s bigint,
    ADD unique_key text COLLATE "C",
    ADD headers text COLLATE "C";
ALTER TABLE {schema}.events ADD headers text COLLATE "C";

-- The keys of unique jobs. A key with free_at belongs to a job that has ended, and is taken until that
-- time. The functions in unique_functions.sql change this table and the next one. They lock the row of
-- the job first, then that of its key.
CREATE TABLE {schema}.unique_keys (
    job bigint NOT NULL DEFAULT nextval({job_ids}),
    unique_for_s bigint NOT NULL,
    free_at bigint,
    runs_again boolean NOT NULL DEFAULT false,
    queue text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue, key)
) WITH (fillfactor = 50);
CREATE INDEX unique_keys_ended ON {schema}.unique_keys (queue, free_at, key)
    WHERE free_at IS NOT NULL;

-- The jobs that follow the end of the live jobs of their keys.
CREATE TABLE {schema}.next_runs (
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    max_attempts bigint NOT NULL,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    backoff_max_s bigint,
    dead_letter_retention_s bigint,
    queue text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    headers text COLLATE "C",
    payload bytea NOT NULL,
    PRIMARY KEY (queue, key)
);

-- A role that may use the jobs may use the new tables too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT %s ON %I.unique_keys, %2$I.next_runs TO %s',
            granted.privilege_type, {name}, granted.role);
    END LOOP;
END
{quote};

UPDATE {schema}.schema_version SET version = 2;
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
