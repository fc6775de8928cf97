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
        UPDATE {schema}.jobs SET claim_expires_at = {waiting}, turn = NULL, joins_at = {joins_at}
        WHERE queue = given.queue AND turn IS NOT NULL;
        INSERT INTO {schema}.group_checks SELECT DISTINCT queue, group_key, {at_once}, now FROM {schema}.jobs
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
        INSERT INTO {schema}.group_checks VALUES (job.queue, job.group_key, {at_once}, now);
    END IF;
    IF is_done THEN
        INSERT INTO {schema}.done_jobs ({kept}, last_error, done_at, kept_until)
        SELECT {kept}, last_error, now, now + least(keep_done_s, 9223372036854775807 - greatest(now, 0))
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
        IF NOT ({has_groups}) THEN
            step := 1;
            RETURN NEXT;
            RETURN;
        END IF;
    END IF;
    SELECT EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = of_queue) AS is_paused,
        EXISTS (SELECT FROM {schema}.jobs WHERE {near_queue} AND claim_expires_at < now)
            OR EXISTS (SELECT FROM {schema}.jobs WHERE {near_queue} AND expires_at <= now) AS is_overdue,
        {has_others} AS has_others
    INTO state;
    IF state.is_paused THEN
        RETURN;
    ELSIF state.is_overdue AND done < 2 THEN
        step := 2;
        RETURN NEXT;
        RETURN;
    END IF;

    IF policy.claim_limit IS NOT NULL THEN
        allowed := least(allowed, greatest(0, policy.claim_limit - {claims}));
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
            others := ARRAY(WITH RECURSIVE {candidates} SELECT id FROM candidates LIMIT reach);
        ELSE
            others := ARRAY(SELECT id FROM {ready} ORDER BY priority DESC, run_at, id LIMIT reach);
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
                    AND coalesce(claim_expires_at = {opened}, {is_ready})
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
