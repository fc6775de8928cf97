-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('dead_jobs done_jobs group_checks jobs next_runs policies schema_version', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}) ORDER BY relname
    );
    altered regclass;
BEGIN
    -- Autovacuum gives way to a lock after deadlock_timeout. This lock delays no reader or writer.
    PERFORM set_config('lock_timeout', least(deadlock_ms + 2000, 2147483647)::text, true);
    FOREACH altered IN ARRAY tables LOOP
        EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', altered);
    END LOOP;
    -- They do wait behind the next locks, so those have short timeouts. While the migration holds one, it gives
    -- all of them up before the server would end a business transaction as a deadlock.
    PERFORM set_config('lock_timeout', '1s', true);
    FOR attempt IN 1..20 LOOP
        BEGIN
            FOREACH altered IN ARRAY tables LOOP
                EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', altered);
                PERFORM set_config('lock_timeout', least(deadlock_ms / 10 + 1, 100)::text, true);
            END LOOP;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF altered = tables[1] OR attempt = 20 THEN
                RAISE;
            END IF;
            tables := altered || array_remove(tables, altered);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', '1s', true);
END
{quote};

-- Policies, groups, done jobs and progress.
CREATE TABLE {schema}.policies (
    queue text COLLATE "C" PRIMARY KEY,
    keep_done_s bigint,
    claim_limit bigint,
    rate bigint,
    period_ms bigint,
    burst bigint,
    group_limit bigint,
    hold_on_dead boolean NOT NULL,
    -- The spacing that follows from the rate, and the time of the next claim, in microseconds.
    interval_us bigint,
    credit_us bigint,
    tolerance_us bigint,
    next_claim_us numeric NOT NULL DEFAULT 0
) WITH (fillfactor = 50);
CREATE TRIGGER policy_added AFTER INSERT ON {schema}.policies FOR EACH ROW EXECUTE FUNCTION {schema}.raise_version(10);

-- Until its first claim, a grouped job is parked: it has no worker, and its claim_expires_at is
-- 9223372036854775806 while it waits and 9223372036854775805 once it is opened. So it is in no index of
-- pending jobs and never lapses.
ALTER TABLE {schema}.jobs ADD group_key text COLLATE "C", ADD place bigint,
    -- While it waits: the run_at of a delayed job, and otherwise the smallest number.
    ADD joins_at bigint,
    -- While it is opened: the time, and its position among the opened jobs.
    ADD opened_at bigint, ADD turn bigint,
    ADD progress bytea;
ALTER TABLE {schema}.dead_jobs ADD group_key text COLLATE "C", ADD place bigint;
ALTER TABLE {schema}.next_runs ADD group_key text COLLATE "C", ADD place bigint;
CREATE INDEX jobs_groups ON {schema}.jobs (queue, group_key, joins_at, coalesce(place, id))
    WHERE group_key IS NOT NULL;
CREATE INDEX jobs_turns ON {schema}.jobs (queue, priority DESC, turn) WHERE turn IS NOT NULL;
CREATE INDEX dead_jobs_groups ON {schema}.dead_jobs (hashtextextended(queue, 0), group_key, id)
    WHERE group_key IS NOT NULL;

-- Groups in which a claim from due_at on must look for jobs to open. Each change inserts a row of its own, so
-- that none waits for another. The indexes begin differently, so that each statement fits only one.
CREATE TABLE {schema}.group_checks (
    queue text COLLATE "C" NOT NULL,
    group_key text COLLATE "C" NOT NULL,
    due_at bigint NOT NULL,
    since bigint NOT NULL,
    id uuid NOT NULL DEFAULT gen_random_uuid(),
    PRIMARY KEY (queue, group_key, due_at, id)
) WITH (vacuum_truncate = false);
CREATE INDEX group_checks_due ON {schema}.group_checks (hashtextextended(queue, 0), due_at, since);

CREATE TABLE {schema}.done_jobs (
    id bigint PRIMARY KEY,
    done_at bigint NOT NULL,
    kept_until bigint NOT NULL,
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    attempts bigint NOT NULL,
    released bigint NOT NULL,
    max_attempts bigint NOT NULL,
    claimed_at bigint,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    backoff_max_s bigint,
    dead_letter_retention_s bigint,
    place bigint,
    queue text COLLATE "C" NOT NULL,
    worker_id text COLLATE "C",
    unique_key text COLLATE "C",
    group_key text COLLATE "C",
    headers text COLLATE "C",
    last_error text COLLATE "C",
    output bytea,
    payload bytea NOT NULL
) WITH (vacuum_truncate = false);
CREATE INDEX done_jobs_kept ON {schema}.done_jobs (queue, kept_until, id);

-- The functions of groups. Each change to a group inserts a check in its own transaction. A claim deletes the
-- checks that it sees, and reads their groups in a later statement, so it misses no change.

-- Raises the version for the first grouped or done job. A check without a queue has a deferred trigger do it, so
-- that the row of the version is locked only during the commit.
CREATE OR REPLACE FUNCTION {schema}.require_policies() RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF EXISTS (SELECT FROM {schema}.schema_version WHERE version < 10) THEN
        INSERT INTO {schema}.group_checks VALUES ('', gen_random_uuid(), 0, 0);
    END IF;
    RETURN true;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.raise_for_groups() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    UPDATE {schema}.schema_version SET version = 10 WHERE version < 10;
    DELETE FROM {schema}.group_checks WHERE queue = '' AND group_key = new.group_key;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.raise_for_groups() FROM PUBLIC;
DO {quote}
BEGIN
    CREATE CONSTRAINT TRIGGER first_group AFTER INSERT ON {schema}.group_checks INITIALLY DEFERRED
        FOR EACH ROW WHEN (new.queue = '') EXECUTE FUNCTION {schema}.raise_for_groups();
EXCEPTION WHEN duplicate_object THEN
    NULL;
END
{quote};

-- Makes a stored job wait in a group.
CREATE OR REPLACE FUNCTION {schema}.join_group(job bigint, name text, first_id bigint)
RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS {quote}
BEGIN
    WITH parked AS (
        UPDATE {schema}.jobs SET group_key = name, place = coalesce(first_id, place),
            claim_expires_at = 9223372036854775806, turn = NULL, joins_at = CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END
        WHERE id = job RETURNING queue, group_key, joins_at, greatest(run_at, created_at)
    )
    INSERT INTO {schema}.group_checks SELECT * FROM parked WHERE {schema}.require_policies();
END
{quote};

-- Opens jobs in the groups whose checks are due, oldest first. The caller holds the lock of the queue. A round
-- has up to 128 groups, and opens up to 128 jobs of each.
CREATE OR REPLACE FUNCTION {schema}.open_groups(
    now bigint, of_queue text, most bigint, holds boolean, wanted bigint
) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    due text[];
    blocked text[] := '{}';
    opened bigint;
BEGIN
    FOR round IN 1..40 LOOP
        due := ARRAY(
            SELECT group_key FROM {schema}.group_checks
            WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0) AND due_at <= now
            ORDER BY due_at, since LIMIT 128
        );
        EXIT WHEN due = '{}';
        DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY(
            SELECT found.ctid FROM (SELECT DISTINCT unnest(due) AS name) AS names CROSS JOIN LATERAL (
                SELECT ctid FROM {schema}.group_checks
                WHERE queue = of_queue AND group_key = name AND due_at <= now ORDER BY due_at, id OFFSET 0
            ) AS found
        ));
        WITH rooms AS MATERIALIZED (
            SELECT name, CASE
                WHEN holds AND (
                    SELECT true FROM {schema}.dead_jobs
                    WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0)
                        AND group_key = name AND queue IS NOT DISTINCT FROM of_queue LIMIT 1
                ) THEN 0
                WHEN most IS NULL THEN 128
                ELSE least(128, greatest(0, most - (
                    SELECT count(*) FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at IS NULL
                )))
            END AS room
            FROM (SELECT DISTINCT unnest(due) AS name) AS names
        ), next AS MATERIALIZED (
            SELECT name, first.* FROM rooms CROSS JOIN LATERAL (
                SELECT id, place, joins_at, row_number() OVER (ORDER BY joins_at > now, joined_at, place) AS nth
                FROM (
                    -- Jobs that were not delayed keep their order even if the clock was set back. A requeued job
                    -- has joined before all delayed ones.
                    (SELECT id, coalesce(place, id) AS place, joins_at,
                        max(CASE WHEN place IS NULL THEN created_at ELSE joins_at END)
                            OVER (ORDER BY coalesce(place, id) ROWS UNBOUNDED PRECEDING) AS joined_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at = (-9223372036854775808)::bigint
                    ORDER BY 2 LIMIT room)
                    UNION ALL
                    (SELECT id, coalesce(place, id), joins_at, joins_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at > (-9223372036854775808)::bigint
                    ORDER BY 3, 2 LIMIT room)
                ) AS lines
            ) AS first
            WHERE nth <= room
        ), locked AS MATERIALIZED (
            -- A job that a transaction is changing is neither waited for nor overtaken.
            SELECT *, bool_and((
                SELECT (jobs.group_key, jobs.joins_at) = (name, next.joins_at) FROM {schema}.jobs
                WHERE jobs.id = next.id FOR NO KEY UPDATE SKIP LOCKED
            ) IS TRUE) OVER (PARTITION BY name ORDER BY nth) AS is_free
            FROM next WHERE joins_at <= now
        ), turns AS MATERIALIZED (
            -- The first jobs of all groups come before the second ones.
            SELECT id AS job, nextval({job_ids}) AS number FROM locked WHERE is_free ORDER BY nth, place
        ), updated AS (
            UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775805, joins_at = NULL, opened_at = now,
                turn = ((SELECT jsonb_object_agg(job, number) FROM turns) -> id::text)::bigint
            WHERE id = ANY (ARRAY(SELECT job FROM turns))
        ), later AS (
            -- A clock that was ahead may have used up the check of a delayed job.
            INSERT INTO {schema}.group_checks
            SELECT of_queue, name, joins_at, greatest(joins_at, now) FROM next
            WHERE (joins_at > now OR nth = 128 AND id IN (SELECT job FROM turns)) AND (
                SELECT true FROM {schema}.group_checks
                WHERE queue = of_queue AND group_key = name AND due_at = joins_at ORDER BY id LIMIT 1
            ) IS NULL
        )
        SELECT count(*) FILTER (WHERE is_free), blocked || array_agg(DISTINCT name) FILTER (WHERE NOT is_free)
        INTO opened, blocked FROM locked;
        wanted := wanted - opened;
        EXIT WHEN wanted <= -128 OR greatest(cardinality(due), opened) < 128;
    END LOOP;
    IF blocked <> '{}' THEN
        INSERT INTO {schema}.group_checks SELECT of_queue, unnest(blocked), (-9223372036854775808)::bigint, now;
    END IF;
END
{quote};

-- Has a group checked that a dead job may have held up.
CREATE OR REPLACE FUNCTION {schema}.free_group() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks
    VALUES (old.queue, old.group_key, (-9223372036854775808)::bigint, floor(date_part('epoch', clock_timestamp())));
    RETURN NULL;
END
{quote};
CREATE OR REPLACE TRIGGER grouped_dead_job_gone AFTER DELETE ON {schema}.dead_jobs
    FOR EACH ROW WHEN (old.group_key IS NOT NULL) EXECUTE FUNCTION {schema}.free_group();

GRANT EXECUTE ON FUNCTION {schema}.require_policies(), {schema}.join_group(bigint, text, bigint),
    {schema}.open_groups(bigint, text, bigint, boolean, bigint) TO PUBLIC;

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
            IF run_at < now OR expires_at <= now OR floor(date_part('epoch', clock_timestamp() - interval '20 ms')) > floor(date_part('epoch', statement_timestamp())) THEN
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
        SELECT group_key, coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true) AS is_pending, expires_at <= now AS has_expired INTO live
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
            WHERE id = taken.job AND coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true) AND group_key IS NOT DISTINCT FROM live.group_key;
            CONTINUE WHEN NOT FOUND;
            IF live.group_key IS NOT NULL THEN
                INSERT INTO {schema}.group_checks VALUES (queue, live.group_key, (-9223372036854775808)::bigint, now);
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
            PERFORM FROM {schema}.jobs WHERE id = taken.job AND coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR SHARE;
            CONTINUE WHEN NOT FOUND;
            wakes := true;
        ELSIF policy = 'run_again' THEN
            -- The job cannot end before the commit, but its claim can be extended.
            PERFORM FROM {schema}.jobs WHERE id = taken.job AND NOT coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR KEY SHARE;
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

-- The functions of policies. The claims of a gated queue take turns under an advisory lock, and in READ
-- COMMITTED each statement after it sees all earlier claims.

-- Stores a policy, or deletes it if it has no rule.
CREATE OR REPLACE FUNCTION {schema}.set_queue_policy(now bigint, given {schema}.policies)
RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    stored {schema}.policies;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || given.queue, 0));
    DELETE FROM {schema}.policies WHERE queue = given.queue RETURNING * INTO stored;
    given.next_claim_us := coalesce(stored.next_claim_us, 0);
    INSERT INTO {schema}.policies SELECT given.*
    WHERE num_nonnulls(given.keep_done_s, given.claim_limit, given.rate, given.group_limit) > 0;
    IF (given.group_limit, given.hold_on_dead) IS DISTINCT FROM (stored.group_limit, stored.hold_on_dead IS TRUE) THEN
        -- The next claims decide again about all jobs that no claim has taken.
        UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775806, turn = NULL, joins_at = CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END
        WHERE queue = given.queue AND turn IS NOT NULL;
        INSERT INTO {schema}.group_checks SELECT DISTINCT queue, group_key, (-9223372036854775808)::bigint, now FROM {schema}.jobs
        WHERE queue = given.queue AND group_key IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};

-- Follows the deletion of a live job that has a group or a policy. Returns whether its queue must be woken.
CREATE OR REPLACE FUNCTION {schema}.end_gated(now bigint, job {schema}.jobs, is_done boolean)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF job.group_key IS NOT NULL THEN
        INSERT INTO {schema}.group_checks VALUES (job.queue, job.group_key, (-9223372036854775808)::bigint, now);
    END IF;
    IF is_done THEN
        INSERT INTO {schema}.done_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, last_error, done_at, kept_until)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, last_error, now, now + least(keep_done_s, 9223372036854775807 - greatest(now, 0))
        FROM (SELECT job.*) AS done JOIN {schema}.policies USING (queue) WHERE keep_done_s IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};

-- Claims jobs within the queue's policy, grouped ones included, and returns them in the order of claims. The
-- workers share them by the running totals of their limits.
--
-- It claims nothing, and returns the next step in a row without a job, if the queue is not gated (1), or if
-- lapsed claims or expired jobs must be ended first (2). Steps up to `done` are not returned.
CREATE OR REPLACE FUNCTION {schema}.claim_gated(
    clock_offset bigint, of_queue text, workers text[], totals bigint[], done int
) RETURNS TABLE (job {schema}.jobs, step int, has_policy boolean, is_limited boolean) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET lock_timeout = '100ms' AS {quote}
DECLARE
    policy {schema}.policies;
    state record;
    now bigint;
    now_us numeric;
    first_us numeric;
    allowed bigint := least(totals[cardinality(totals)], 1000000);
    reach bigint;
    others bigint[];
    picked bigint[] := '{}';
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || of_queue, 0));
    now_us := (extract(epoch FROM clock_timestamp()) + clock_offset) * 1000000;
    now := div(now_us, 1000000);
    SELECT * INTO policy FROM {schema}.policies WHERE queue = of_queue;
    has_policy := FOUND;
    is_limited := coalesce(policy.claim_limit, policy.rate) IS NOT NULL;
    IF NOT is_limited AND policy.group_limit IS NULL AND done < 1 THEN
        IF NOT (EXISTS (SELECT FROM {schema}.group_checks WHERE queue = $2)
        OR EXISTS (SELECT FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL)) THEN
            step := 1;
            RETURN NEXT;
            RETURN;
        END IF;
    END IF;
    SELECT EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = of_queue) AS is_paused,
        EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at < now)
            OR EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at <= now) AS is_overdue,
        EXISTS (
             SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) 
         ) OR EXISTS (
             SELECT FROM {schema}.jobs
             WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at IS NOT NULL AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
         ) AS has_others
    INTO state;
    IF state.is_paused THEN
        RETURN;
    ELSIF state.is_overdue AND done < 2 THEN
        step := 2;
        RETURN NEXT;
        RETURN;
    END IF;

    IF policy.claim_limit IS NOT NULL THEN
        allowed := least(allowed, greatest(0, policy.claim_limit - ((SELECT count(*) FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at < 9223372036854775805) + (SELECT count(*) FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at > 9223372036854775806))));
    END IF;
    IF policy.rate IS NOT NULL THEN
        -- The steps of `Pace` in the library.
        first_us := now_us - policy.credit_us;
        IF first_us - policy.next_claim_us <= 5 * policy.tolerance_us THEN
            first_us := first_us - policy.tolerance_us;
        END IF;
        first_us := least(greatest(first_us, policy.next_claim_us), now_us + policy.interval_us);
        allowed := least(allowed, div(now_us - first_us + policy.interval_us, policy.interval_us));
    END IF;
    PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed);

    -- Each further round looks past jobs that transactions have locked.
    reach := allowed + 2;
    WHILE cardinality(picked) < allowed AND reach < 8 * allowed + 100000 LOOP
        IF state.has_others THEN
            others := ARRAY(WITH RECURSIVE ready_priorities AS (
                 (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true ORDER BY priority DESC, run_at, id LIMIT 1)
                 UNION ALL
                 SELECT below.* FROM ready_priorities CROSS JOIN LATERAL (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND priority < ready_priorities.priority ORDER BY priority DESC, run_at, id LIMIT 1) AS below
             ),
         from_ready AS MATERIALIZED (
             SELECT top.* FROM ready_priorities CROSS JOIN LATERAL (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND queue = $2 AND priority = ready_priorities.priority
                 AND (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL) AND (run_at, id) >= (ready_priorities.run_at, ready_priorities.id) ORDER BY run_at, id LIMIT least(reach, 1000000) + 64) AS top
             LIMIT least(reach, 1000000) + 64
         ),
         due AS MATERIALIZED (
             SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) 
             ORDER BY run_at, priority, id LIMIT 256 + 1
         ),
         delayed_priorities AS (
                 (SELECT priority FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND (SELECT count(*) FROM due) > 256
             ORDER BY priority DESC, run_at, id LIMIT 1)
                 UNION ALL
                 SELECT below.* FROM delayed_priorities CROSS JOIN LATERAL (SELECT priority FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND priority < delayed_priorities.priority
             ORDER BY priority DESC, run_at, id LIMIT 1) AS below
             ),
         first_delayed AS MATERIALIZED (
             SELECT top.* FROM (
                 SELECT priority FROM delayed_priorities LIMIT 256
             ) AS delayed_priorities
             CROSS JOIN LATERAL (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND queue = $2 AND priority = delayed_priorities.priority
                 AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) ORDER BY run_at, id LIMIT least(reach, 1000000) + 64) AS top LIMIT least(reach, 1000000) + 64
         ),
         from_delayed AS MATERIALIZED (
             SELECT priority, run_at, id FROM due WHERE (SELECT count(*) FROM due) <= 256
             UNION ALL
             SELECT priority, run_at, id FROM first_delayed WHERE (SELECT count(*) FROM first_delayed) >= least(reach, 1000000) + 64
             UNION ALL
             (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND queue = $2 AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                  AND (SELECT count(*) FROM due) > 256
                  AND (SELECT count(*) FROM first_delayed) < least(reach, 1000000) + 64
              ORDER BY priority DESC, run_at, id LIMIT least(reach, 1000000) + 64)
         ),
         ready_groups AS (
             (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND true
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)
             UNION ALL
             SELECT below.* FROM ready_groups CROSS JOIN LATERAL (
                 SELECT * FROM ((SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND priority = ready_groups.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) < ready_groups.lifetime
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1) UNION ALL (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND priority < ready_groups.priority
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)) AS either
                 ORDER BY priority DESC LIMIT 1
             ) AS below
         ),
         first_ready_groups AS MATERIALIZED (SELECT * FROM ready_groups LIMIT 256 + 1),
         from_ready_expiring AS MATERIALIZED (
             SELECT top.* FROM first_ready_groups CROSS JOIN LATERAL (
                 SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND queue = $2
                     AND priority = first_ready_groups.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) = first_ready_groups.lifetime
                     AND run_at >= CASE WHEN (greatest(least((floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), 4611686018427387903), -4611686018427387904) - first_ready_groups.lifetime) < (-2305843009213693952)
                         THEN (-9223372036854775808)::bigint ELSE (greatest(least((floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), 4611686018427387903), -4611686018427387904) - first_ready_groups.lifetime) END
                     AND (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL) AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                 ORDER BY run_at, id LIMIT least(reach, 1000000) + 64
             ) AS top
             WHERE (SELECT count(*) FROM first_ready_groups) <= 256
             UNION ALL
             (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND queue = $2 AND (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL) AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                  AND (SELECT count(*) FROM first_ready_groups) > 256
              ORDER BY priority DESC, run_at, id LIMIT least(reach, 1000000) + 64)
         ),
         delayed_groups AS (
             (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND true
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)
             UNION ALL
             SELECT below.* FROM delayed_groups CROSS JOIN LATERAL (
                 SELECT * FROM ((SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND priority = delayed_groups.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) < delayed_groups.lifetime
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1) UNION ALL (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND priority < delayed_groups.priority
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)) AS either
                 ORDER BY priority DESC LIMIT 1
             ) AS below
         ),
         first_delayed_groups AS MATERIALIZED (SELECT * FROM delayed_groups LIMIT 256 + 1),
         from_delayed_expiring AS MATERIALIZED (
             SELECT top.* FROM first_delayed_groups CROSS JOIN LATERAL (
                 SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND queue = $2
                     AND priority = first_delayed_groups.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) = first_delayed_groups.lifetime
                     AND run_at >= CASE WHEN (greatest(least((floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), 4611686018427387903), -4611686018427387904) - first_delayed_groups.lifetime) < (-2305843009213693952)
                         THEN (-9223372036854775808)::bigint ELSE (greatest(least((floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), 4611686018427387903), -4611686018427387904) - first_delayed_groups.lifetime) END
                     AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                 ORDER BY run_at, id LIMIT least(reach, 1000000) + 64
             ) AS top
             WHERE (SELECT count(*) FROM first_delayed_groups) <= 256
             UNION ALL
             (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND queue = $2 AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                  AND (SELECT count(*) FROM first_delayed_groups) > 256
              ORDER BY priority DESC, run_at, id LIMIT least(reach, 1000000) + 64)
         ),
         candidates AS MATERIALIZED (
             SELECT * FROM from_ready
             UNION ALL SELECT * FROM from_delayed
             UNION ALL SELECT * FROM from_ready_expiring
             UNION ALL SELECT * FROM from_delayed_expiring
             ORDER BY priority DESC, run_at, id
         ) SELECT id FROM candidates LIMIT reach);
        ELSE
            others := ARRAY(SELECT id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at ORDER BY priority DESC, run_at, id LIMIT reach);
        END IF;
        picked := ARRAY(
            SELECT merged.id FROM (
                SELECT id, priority, run_at, 0 AS turn FROM {schema}.jobs WHERE id = ANY (others)
                UNION ALL
                (SELECT id, priority, opened_at, turn FROM {schema}.jobs
                WHERE queue = of_queue AND turn IS NOT NULL ORDER BY priority DESC, turn LIMIT reach)
                ORDER BY priority DESC, run_at, turn, id
            ) AS merged CROSS JOIN LATERAL (
                SELECT FROM {schema}.jobs
                WHERE jobs.id = merged.id AND queue = of_queue AND (expires_at IS NULL OR expires_at > now)
                    AND coalesce(claim_expires_at = 9223372036854775805, (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL))
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS locked
            LIMIT allowed
        );
        IF cardinality(picked) < allowed AND cardinality(others) < reach THEN
            EXIT WHEN NOT EXISTS (SELECT FROM {schema}.jobs WHERE queue = of_queue AND turn IS NOT NULL OFFSET reach);
        END IF;
        reach := 8 * reach;
    END LOOP;
    IF picked <> '{}' THEN
        RETURN QUERY WITH positions AS MATERIALIZED (
            SELECT jsonb_object_agg(id, nth - 1) AS of_id FROM unnest(picked) WITH ORDINALITY AS pick (id, nth)
        ), claimed AS (
            UPDATE {schema}.jobs SET attempts = attempts + 1, turn = NULL, claimed_at = now,
                claim_expires_at = now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0)),
                worker_id = workers[1 + width_bucket(((SELECT of_id FROM positions) -> id::text)::bigint, totals)]
            WHERE id = ANY (picked) RETURNING jobs, id
        )
        SELECT jobs, 0, has_policy, is_limited FROM claimed
        ORDER BY ((SELECT of_id FROM positions) -> id::text)::bigint;
    END IF;
    IF first_us IS NOT NULL AND (picked <> '{}' OR first_us < policy.next_claim_us) THEN
        UPDATE {schema}.policies SET next_claim_us = first_us + cardinality(picked)::numeric * interval_us
        WHERE queue = of_queue;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.set_queue_policy, {schema}.end_gated, {schema}.claim_gated TO PUBLIC;

-- A role that may use the jobs may use policies too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT %s ON %I.policies TO %s', granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

-- A role that may use the jobs may use group_checks too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT %s ON %I.group_checks TO %s', granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

-- A role that may use the jobs may use done_jobs too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT %s ON %I.done_jobs TO %s', granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 10;
UPDATE {schema}.schema_version SET revision = DEFAULT;
