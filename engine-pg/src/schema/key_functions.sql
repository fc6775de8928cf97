-- The functions of unique jobs. In READ COMMITTED each of their statements sees the latest commits. They
-- run with the rights of the caller. Releases before groups call those of unique_functions.sql instead.

-- Ends the key of a job that the caller has deleted from the live jobs. Returns whether the key's next
-- run has become a live job.
CREATE OR REPLACE FUNCTION {schema}.end_key(now bigint, queue text, key text, job bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
#variable_conflict use_column
DECLARE
    next_job bigint;
    next_run_at bigint;
    next_group text;
    next_place bigint;
BEGIN
    DELETE FROM {schema}.unique_keys
    WHERE queue = end_key.queue AND key = end_key.key AND job = end_key.job
        AND free_at IS NULL AND unique_for_s = 0 AND NOT runs_again;
    IF FOUND THEN
        RETURN false;
    END IF;
    UPDATE {schema}.unique_keys
    SET free_at = now + least(unique_for_s, 9223372036854775807 - greatest(now, 0))
    WHERE queue = end_key.queue AND key = end_key.key AND job = end_key.job
        AND free_at IS NULL AND NOT runs_again;
    IF FOUND THEN
        RETURN false;
    END IF;
    UPDATE {schema}.unique_keys SET job = DEFAULT, runs_again = false
    WHERE queue = end_key.queue AND key = end_key.key AND job = end_key.job AND runs_again
    RETURNING job INTO next_job;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    WITH run AS (
        DELETE FROM {schema}.next_runs
        WHERE queue = end_key.queue AND key = end_key.key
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
    RETURNING run_at, (SELECT group_key FROM run), (SELECT place FROM run) INTO next_run_at, next_group, next_place;
    IF next_group IS NOT NULL THEN
        PERFORM {schema}.join_group(next_job, next_group, next_place);
    END IF;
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
CREATE OR REPLACE FUNCTION {schema}.insert_keyed(
    now bigint, policy text, queue text, key text, unique_for_s bigint, payload bytea, run_at bigint,
    priority bigint, expires_at bigint, visibility_timeout_s bigint, max_attempts bigint,
    backoff_base_s bigint, dead_letter_retention_s bigint, backoff_max_s bigint, headers text,
    new_group text, new_place bigint,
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
        WHERE queue = insert_keyed.queue AND key = insert_keyed.key;
        IF taken.job IS NULL OR taken.free_at <= now THEN
            IF taken.free_at <= now THEN
                DELETE FROM {schema}.unique_keys
                WHERE queue = insert_keyed.queue AND key = insert_keyed.key AND free_at <= now;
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
            IF run_at < now OR expires_at <= now OR {took_long} THEN
                PERFORM nextval({late_jobs});
            END IF;
            IF new_group IS NOT NULL THEN
                PERFORM {schema}.join_group(id, new_group, new_place);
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
        SELECT group_key, {is_unclaimed} AS is_pending, expires_at <= now AS has_expired INTO live
        FROM {schema}.jobs WHERE id = taken.job;
        IF NOT FOUND THEN
            -- It has just ended, or was ended by a release that knows no keys.
            wakes := {schema}.end_key(now, queue, key, taken.job) OR wakes;
            CONTINUE;
        END IF;
        IF live.has_expired THEN
            WITH expired AS (
                DELETE FROM {schema}.jobs WHERE id = taken.job AND expires_at <= now
                RETURNING *, {schema}.end_gated(now, jobs, false)
            )
            INSERT INTO {schema}.dead_jobs (id, unique_key, queue, payload, priority, run_at,
                created_at, expires_at, attempts, released, max_attempts, worker_id, claimed_at,
                visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers,
                last_error, group_key, place, died_at, purge_at)
            SELECT id, unique_key, queue, payload, priority, run_at,
                created_at, expires_at, attempts, released, max_attempts, worker_id, claimed_at,
                visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers,
                'expired', group_key, place, now, CASE WHEN dead_letter_retention_s IS NOT NULL THEN
                    now + least(dead_letter_retention_s, 9223372036854775807 - greatest(now, 0)) END
            FROM expired;
            IF FOUND THEN
                wakes := {schema}.end_key(now, queue, key, taken.job) OR wakes;
            END IF;
            CONTINUE;
        END IF;

        IF live.is_pending AND policy IN ('replace', 'run_again') THEN
            UPDATE {schema}.jobs
            SET payload = insert_keyed.payload, priority = insert_keyed.priority,
                run_at = insert_keyed.run_at, created_at = now,
                expires_at = insert_keyed.expires_at, max_attempts = insert_keyed.max_attempts,
                visibility_timeout_s = insert_keyed.visibility_timeout_s,
                backoff_base_s = insert_keyed.backoff_base_s,
                backoff_max_s = insert_keyed.backoff_max_s,
                dead_letter_retention_s = insert_keyed.dead_letter_retention_s,
                headers = insert_keyed.headers,
                attempts = 0, released = released + attempts, last_error = NULL,
                claimed_at = NULL,
                claim_expires_at = NULL, group_key = NULL, joins_at = NULL, turn = NULL, progress = NULL,
                place = CASE group_key WHEN new_group THEN coalesce(place, id) END
            WHERE id = taken.job AND {is_unclaimed} AND group_key IS NOT DISTINCT FROM live.group_key;
            CONTINUE WHEN NOT FOUND;
            IF live.group_key IS NOT NULL THEN
                INSERT INTO {schema}.group_checks VALUES (queue, live.group_key, {at_once}, now);
            END IF;
            IF new_group IS NOT NULL THEN
                PERFORM {schema}.join_group(id, new_group, NULL);
            END IF;
            UPDATE {schema}.unique_keys
            SET unique_for_s = insert_keyed.unique_for_s, runs_again = false
            WHERE queue = insert_keyed.queue AND key = insert_keyed.key;
            DELETE FROM {schema}.next_runs
            WHERE queue = insert_keyed.queue AND key = insert_keyed.key;
            outcome := 'replaced';
            wakes := true;
        ELSIF live.is_pending AND policy = 'hold' THEN
            PERFORM FROM {schema}.jobs WHERE id = taken.job AND {is_unclaimed} FOR SHARE;
            CONTINUE WHEN NOT FOUND;
            wakes := true;
        ELSIF policy = 'run_again' THEN
            -- The job cannot end before the commit, but its claim can be extended.
            PERFORM FROM {schema}.jobs WHERE id = taken.job AND NOT {is_unclaimed} FOR KEY SHARE;
            CONTINUE WHEN NOT FOUND;
            UPDATE {schema}.unique_keys
            SET unique_for_s = insert_keyed.unique_for_s, runs_again = true
            WHERE queue = insert_keyed.queue AND key = insert_keyed.key;
            DELETE FROM {schema}.next_runs
            WHERE queue = insert_keyed.queue AND key = insert_keyed.key;
            INSERT INTO {schema}.next_runs (group_key, place, queue, key, payload, priority, run_at, created_at,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers)
            VALUES (new_group, CASE WHEN new_group IS NOT NULL THEN nextval({job_ids}) END,
                queue, key, payload, priority, run_at, now,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers);
            outcome := 'will_run_again';
        END IF;
        RETURN;
    END LOOP;
END
{quote};

-- The default rights of the database may exclude other roles.
GRANT EXECUTE ON FUNCTION {schema}.end_key, {schema}.insert_keyed TO PUBLIC;

