-- Finishing jobs that have a group or a policy. The grant for `end_gated` is in `gated_claims.sql`.

-- Called after deleting a live job with a group or policy. Inserts the group's check, and stores a
-- done job if the policy keeps them. Always returns true, meaning that the queue must be woken.
CREATE OR REPLACE FUNCTION {schema}.end_gated(now bigint, job {schema}.jobs, is_done boolean)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    IF job.group_key IS NOT NULL THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        VALUES (job.queue, job.group_key, {immediately}, now, {no_place});
    END IF;
    IF is_done THEN
        INSERT INTO {schema}.done_jobs ({kept}, last_error, done_at, kept_until)
        SELECT {kept}, last_error, now, now + least(keep_done_s, 9223372036854775807 - greatest(now, 0))
        FROM (SELECT job.*) AS done JOIN {schema}.policies USING (queue) WHERE keep_done_s IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};

-- Acks one job like `end_job`, but doesn't insert a check or ask for a wake if no job is waiting in
-- its group. That saves a claim that would find nothing. It can take the queue's advisory lock, so it
-- must never run in an application's transaction.
CREATE OR REPLACE FUNCTION {schema}.ack_gated(
    now bigint, of_queue text, job bigint, claims bigint, purges bigint, OUT has_ended boolean, OUT wakes boolean
) LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    name text;
    was_opened boolean;
BEGIN
    DELETE FROM {schema}.jobs WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
        AND num_nonnulls(group_key) = 1 AND num_nonnulls(unique_key, member_of, fan_in, run_id) = 0
        AND NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue AND num_nonnulls(keep_done_s, claim_limit, interval_us) > 0)
    RETURNING group_key, opened_at IS NOT NULL INTO name, was_opened;
    has_ended := FOUND;
    IF NOT has_ended THEN
        SELECT * INTO has_ended, wakes FROM {schema}.end_job(now, of_queue, job, 'done', claims, NULL, purges);
        RETURN;
    END IF;
    wakes := true;
    -- An opened job suggests a backlog, where the lock would delay claims, or an old snapshot, under
    -- which the search is slow.
    IF NOT was_opened AND current_setting('transaction_isolation') = 'read committed' THEN
        -- Before we commit, a job could arrive, and a claim could delete its check because the group
        -- still looks full. So keep claims out, and then search again with a new snapshot.
        IF (CASE WHEN NOT {has_waiting_job} THEN pg_try_advisory_xact_lock_shared({queue_lock}) END) THEN
            wakes := {has_waiting_job};
        END IF;
    END IF;
    IF wakes THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        VALUES (of_queue, name, {immediately}, now, {no_place});
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.ack_gated(bigint, text, bigint, bigint, bigint) TO PUBLIC;

-- Acks jobs in the statement that then calls `claim_bounded`, and returns their positions in `ids`.
-- It skips locked jobs, so that they can't delay the claim. `has_effects` means that other processes
-- may be waiting for more than a free place: a rerun, a follow-up or a result. Otherwise, idle
-- processes are asleep until `first_deadline` at the latest, the earliest end of these jobs' leases.
CREATE OR REPLACE FUNCTION {schema}.ack_before_claim(
    now bigint, of_queue text, ids bigint[], numbers bigint[], purges bigint, OUT acked bigint[], OUT has_effects boolean,
    OUT first_deadline bigint
) LANGUAGE plpgsql {generic_planner} SET lock_timeout = '100ms' AS {quote}
DECLARE
    its_key text;
BEGIN
    -- Take the claim's locks first, because a policy change may hold them and be waiting for these jobs.
    LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
    PERFORM pg_advisory_xact_lock({queue_lock});
    WITH held AS MATERIALIZED (
        SELECT job, nth FROM unnest(ids, numbers) WITH ORDINALITY AS given (job, claims, nth) CROSS JOIN LATERAL (
            SELECT FROM {schema}.jobs
            WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
                AND num_nonnulls(unique_key, member_of, fan_in, nullif(run_id, id)) = 0
            FOR UPDATE SKIP LOCKED
        ) AS locked WHERE (SELECT keep_done_s FROM {schema}.policies WHERE queue = of_queue) IS NULL
    ), ended AS (
        DELETE FROM {schema}.jobs WHERE id = ANY (ARRAY(SELECT job FROM held)) RETURNING group_key, claim_expires_at
    ), checks AS (
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT of_queue, group_key, {immediately}, now, {no_place} FROM ended WHERE group_key IS NOT NULL
    )
    SELECT ARRAY(SELECT nth FROM held), (SELECT min(claim_expires_at) FROM ended) INTO acked, first_deadline;
    has_effects := cardinality(acked) < cardinality(ids);
    IF NOT has_effects THEN
        RETURN;
    END IF;
    FOR other IN 1..cardinality(ids) LOOP
        CONTINUE WHEN other = ANY (acked);
        SELECT unique_key INTO its_key FROM {schema}.jobs WHERE id = ids[other] FOR UPDATE SKIP LOCKED;
        IF FOUND AND its_key IS NOT NULL THEN
            PERFORM FROM {schema}.unique_keys WHERE queue = of_queue AND key = its_key FOR UPDATE SKIP LOCKED;
        END IF;
        CONTINUE WHEN NOT FOUND;
        IF ({schema}.end_job(now, of_queue, ids[other], 'done', numbers[other], NULL, purges)).has_ended THEN
            acked := acked || other::bigint;
            purges := 0;
        END IF;
    END LOOP;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.ack_before_claim(bigint, text, bigint[], bigint[], bigint) TO PUBLIC;
