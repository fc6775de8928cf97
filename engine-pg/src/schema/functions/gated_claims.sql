-- Claiming from a gated queue: one with a limit, a rate, groups or checks.

-- Deletes a queue's bookmarks and writes the next allowed claim time back to its policy. Does
-- nothing and returns false if an old snapshot is still held.
CREATE OR REPLACE FUNCTION {schema}.drop_bookmarks(bookmark {schema}.bookmarks) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF {snapshot_age} >= 100 THEN
        RETURN false;
    END IF;
    DELETE FROM {schema}.bookmarks WHERE queue = bookmark.queue;
    UPDATE {schema}.policies SET next_claim_us = bookmark.next_claim_us WHERE queue = bookmark.queue AND next_claim_us <> bookmark.next_claim_us;
    RETURN true;
END
{quote};

-- Claims jobs from a gated queue, enforcing its limit, rates and groups. Returns the jobs in claim
-- order, divided among `workers` according to `totals`, the running totals of their limits.
--
-- It may instead return one row with no job and a `step` (see `ClaimStatus` in queue/claim.rs):
--
-- - {status_plain}: the queue isn't gated, so the caller should use the plain statements.
-- - {status_overdue}: the caller should clean up expired leases and expired jobs, then call again.
--
-- `done` is the last `ClaimStatus` that the caller handled. Only higher ones are returned, so its loop ends.
--
-- `starts` and `levels` are the caller's watermarks, which are ignored if no longer valid.
-- `is_held` means that the caller has detected an old snapshot. The queue then gets a bookmark,
-- which all claims maintain (see docs/decisions/postgres-watermarks.md). It holds:
--
-- - The next claim time that the rate allows. Updating this in the policy row would leave dead
--   versions for every reader to step over.
-- - The claimed jobs that count towards the limit. The list is valid until the policy row changes.
--
-- The body's steps, each with a name to search for:
--
--  1. Take the table lock and the queue's advisory lock, then read the clock (`now_us`).
--  2. Read the `policy` and the `bookmark`. Drop the bookmarks if the old snapshot is gone.
--  3. Collect the due `checks` for step 7's shortcut, if there are few and all are undelayed group checks.
--     Return if the queue isn't gated.
--  4. Process the checks of fan-ins and workflows, which can make jobs ready (`follow_fan_ins`).
--  5. Read the queue's `state`. Return if it is paused, or if expired leases or jobs need cleaning up.
--  6. Reduce `allowed`, the number of jobs to claim, to what the limit and the rate permit.
--  7. Insert checks for the groups whose rate allows another claim (`check_rated_groups`). Then let groups
--     admit jobs, with the shortcut `take_group_heads` or else with `open_groups`.
--  8. Merge pending and opened jobs in claim order, and lock up to `allowed` of them (`picked`). The `WHILE`
--     loop widens the search if too many are locked. With a per-group rate, it also returns retries to their
--     groups (`park_retries`) and opens the groups. If there is no pending or opened job, the loop picks
--     the `heads` from `take_group_heads` directly.
--  9. Mark the skipped unique jobs (`mark_skipped`), and apply the byte budget and free slots (`fit_jobs`).
-- 10. Set the `run_id` of picked jobs that have a cancel request (`marked`), and open the jobs from
--     `take_group_heads` that weren't picked.
-- 11. Lease the picked jobs and add them to the result (`RETURN QUERY`).
-- 12. Charge the groups' rates (`charge_groups`). Store the next claim time (`next_us`) in a new bookmark,
--     or else in the policy.
--
-- Before changing which jobs can be claimed, see the checklist in queue/claim.rs.
CREATE OR REPLACE FUNCTION {schema}.claim_bounded(
    clock_offset bigint, of_queue text, workers text[], totals bigint[], max_bytes bigint, done int,
    starts bigint[], levels bigint[], is_held boolean
) RETURNS TABLE (job {schema}.jobs, step int, has_policy boolean, is_limited boolean) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET enable_tidscan = on SET lock_timeout = '100ms' AS {quote}
DECLARE
    policy record;
    bookmark {schema}.bookmarks;
    has_bookmarks boolean;
    claims bigint[];
    writers text[];
    first_check uuid;
    group_rate {schema}.group_rates;
    due_groups text[];
    first_due_us numeric;
    may_open boolean := true;
    -- All of the queue's due checks, if they are few, undelayed and for groups. Otherwise NULL.
    checks tid[];
    next_check_at bigint;
    has_other_checks boolean;
    -- Jobs that their groups have admitted, and that we have yet to claim or open.
    heads bigint[];
    state record;
    has_expiring boolean;
    positions record;
    now bigint;
    now_us numeric;
    first_us numeric;
    next_us numeric;
    allowed bigint := least(totals[cardinality(totals)], 1000000);
    search_limit bigint;
    pending_ids bigint[];
    merged bigint[];
    picked bigint[] := '{}';
    locked_at timestamptz;
BEGIN
    -- This lock holds back new watermarks until we commit, so the jobs that we make ready can't end up
    -- before one, however long we take.
    LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
    locked_at := clock_timestamp();
    PERFORM pg_advisory_xact_lock({queue_lock});
    -- Tests encode a stopped clock's time, in microseconds, as a very negative offset.
    now_us := CASE WHEN clock_offset < -4611686018427387904 THEN clock_offset + 9223372036854775807
        ELSE (extract(epoch FROM clock_timestamp()) + clock_offset) * 1000000 END;
    now := div(now_us, 1000000);
    IF clock_offset < -4611686018427387904 THEN
        -- Fragments shared with the engine add the offset to the statement's time, so convert it.
        clock_offset := now - floor(date_part('epoch', statement_timestamp()))::bigint;
    END IF;
    {validate_starts};
    SELECT *, xmin INTO policy FROM {schema}.policies WHERE queue = of_queue;
    has_policy := FOUND;
    SELECT * INTO bookmark FROM ({bookmark}) AS newest;
    has_bookmarks := FOUND;
    policy.next_claim_us := coalesce(bookmark.next_claim_us, policy.next_claim_us);
    IF has_bookmarks AND NOT is_held THEN
        has_bookmarks := NOT {schema}.drop_bookmarks(bookmark);
    END IF;
    is_limited := coalesce(policy.claim_limit, policy.interval_us) IS NOT NULL;
    IF NOT (has_bookmarks OR is_held) THEN
        -- `open_groups` would stop after about this many, too.
        search_limit := least(allowed, 1000) + 128;
        SELECT ARRAY(
            SELECT CASE WHEN queue = of_queue AND group_key <> {no_group} THEN ctid END FROM {schema}.group_checks
            WHERE {same_queue_hash} AND (due_at, id) >= ({immediately}, first_check) AND due_at < {cleanup_check}
            ORDER BY due_at, id LIMIT search_limit
        ), (
            SELECT due_at FROM {schema}.group_checks
            WHERE {same_queue_hash} AND (due_at, id) >= ({cleanup_check}, first_check) ORDER BY due_at, id LIMIT 1
        ) INTO checks, next_check_at;
        IF next_check_at <= greatest(now, {cleanup_check}) OR cardinality(checks) = search_limit OR array_position(checks, NULL) IS NOT NULL THEN
            checks := NULL;
        END IF;
    END IF;
    IF NOT is_limited AND policy.group_limit IS NULL AND done < {status_plain} AND coalesce(checks, '{}') = '{}' THEN
        IF NOT ({has_groups}) THEN
            step := {status_plain};
            RETURN NEXT;
            RETURN;
        END IF;
    END IF;
    IF checks IS NULL THEN
        has_other_checks := EXISTS ({first_other_check});
    END IF;
    IF has_other_checks THEN
        PERFORM set_config('alkstore.jobs_locked_ms', floor(1000 * date_part('epoch', locked_at))::bigint::text, true);
        -- Open no grouped jobs while fan-in checks remain, since they could overtake a follow-up. Use
        -- the statement's time, as the scans below do, so that they find the jobs that become ready
        -- here.
        may_open := NOT {schema}.follow_fan_ins(floor(date_part('epoch', statement_timestamp()))::bigint + clock_offset, of_queue, first_check, has_bookmarks);
        {validate_starts};
    END IF;
    SELECT EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = of_queue) AS is_paused,
        EXISTS (SELECT FROM {schema}.jobs WHERE {same_queue_hash} AND claim_expires_at < now {from_deadline}) AS has_expired_lease,
        (SELECT expires_at FROM {schema}.jobs WHERE {same_queue_hash} {from_expiry} ORDER BY expires_at, id LIMIT 1) AS first_expiry,
        ARRAY(SELECT id FROM {due} ORDER BY run_at, priority, id LIMIT 16) AS delayed
    INTO state;
    IF state.is_paused THEN
        RETURN;
    ELSIF (state.has_expired_lease OR state.first_expiry <= now) AND done < {status_overdue} THEN
        step := {status_overdue};
        RETURN NEXT;
        RETURN;
    ELSIF state.first_expiry IS NOT NULL THEN
        has_expiring := {has_expiring};
    END IF;

    IF policy.claim_limit IS NOT NULL THEN
        claims := CASE WHEN bookmark.policy_xmin = policy.xmin THEN bookmark.jobs END;
        IF claims IS NULL AND (is_held OR has_bookmarks) THEN
            -- A concurrent plain claim may not have seen the policy. The list of claimed jobs is only
            -- complete once all writers that were open when we first counted have finished.
            SELECT array_agg(virtualtransaction) INTO writers FROM pg_locks
            WHERE relation = format('%I.jobs', {name})::regclass AND mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                AND (bookmark.policy_xmin IS DISTINCT FROM policy.xmin OR virtualtransaction = ANY (bookmark.writers));
        END IF;
        claims := {claims};
        allowed := least(allowed, greatest(0, policy.claim_limit - cardinality(claims)));
    END IF;
    IF policy.rate IS NOT NULL THEN
        -- This arithmetic must match `Pace` in core.
        first_us := now_us - policy.credit_us;
        IF first_us - policy.next_claim_us <= 5 * policy.tolerance_us THEN
            first_us := first_us - policy.tolerance_us;
        END IF;
        first_us := least(greatest(first_us, policy.next_claim_us), now_us + policy.interval_us);
        allowed := least(allowed, div(now_us - first_us + policy.interval_us, policy.interval_us));
    END IF;
    IF policy.interval_us IS NOT NULL THEN
        SELECT * INTO group_rate FROM {schema}.group_rates WHERE queue = of_queue;
        IF FOUND THEN
            due_groups := {schema}.check_rated_groups(now_us, group_rate, bookmark.rated_from);
        END IF;
    END IF;
    IF checks IS NOT NULL AND group_rate.claims IS NULL THEN
        IF checks = '{}' THEN
            heads := '{}';
        -- Under other limits, a busy queue's groups tend to admit several jobs, so don't even try.
        ELSIF policy.group_limit = 1 OR cardinality(checks) = 1 THEN
            heads := {schema}.take_group_heads(now, of_queue, policy.group_limit, policy.hold_on_dead, checks, next_check_at IS NOT NULL);
        END IF;
    END IF;
    -- With a per-group rate, the loop below opens the groups, after it has parked the retries.
    IF heads IS NULL AND may_open AND (group_rate.claims IS NULL OR allowed < 1) THEN
        PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed, first_check, has_bookmarks);
    END IF;

    -- Widen the search if too many candidates are locked.
    search_limit := allowed + 2;
    WHILE cardinality(picked) < allowed AND search_limit < 8 * allowed + 100000 LOOP
        -- The query over all indexes has a high startup cost, so avoid it for just a few delayed jobs.
        IF has_expiring OR cardinality(state.delayed) = 16 THEN
            pending_ids := ARRAY(WITH RECURSIVE {candidates} SELECT id FROM candidates LIMIT search_limit);
        ELSIF state.delayed <> '{}' THEN
            pending_ids := ARRAY(
                SELECT id FROM (
                    ({first_ready})
                    UNION ALL
                    SELECT priority, run_at, id FROM {schema}.jobs WHERE id = ANY (state.delayed) AND num_nulls(claim_expires_at) = 1
                ) AS pending ORDER BY priority DESC, run_at, id LIMIT search_limit
            );
        ELSIF levels IS NULL THEN
            pending_ids := ARRAY({first_ready_from_start});
        ELSE
            pending_ids := ARRAY(SELECT id FROM ({first_ready}) AS ready);
        END IF;
        IF may_open AND group_rate.claims IS NOT NULL THEN
            IF (CASE WHEN pending_ids <> '{}' THEN {schema}.park_retries(now, pending_ids) END) OR search_limit = allowed + 2 THEN
                PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed, first_check, has_bookmarks);
            END IF;
        END IF;
        IF heads <> '{}' THEN
            -- With no other job to compete with, the heads don't need round-robin positions.
            IF pending_ids = '{}' AND {schema}.opened_candidates(1, of_queue, levels) = '{}' THEN
                picked := heads[:allowed];
                merged := picked;
                EXIT;
            END IF;
            PERFORM {schema}.open_group_heads(now, heads);
            heads := '{}';
        END IF;
        IF pending_ids = '{}' THEN
            merged := {schema}.opened_candidates(search_limit, of_queue, levels);
            EXIT WHEN merged = '{}';
        ELSE
            merged := ARRAY(
                SELECT id FROM (
                    SELECT id, priority, run_at, 0 AS turn FROM {schema}.jobs
                    WHERE id = ANY (pending_ids) AND (group_rate.claims IS NULL OR group_key IS NULL)
                    UNION ALL
                    ({first_opened})
                ) AS both_kinds ORDER BY priority DESC, run_at, turn, id
            );
        END IF;
        picked := ARRAY(
            SELECT candidate FROM unnest(merged) AS candidate CROSS JOIN LATERAL (
                SELECT FROM {schema}.jobs
                WHERE jobs.id = candidate AND queue = of_queue AND (expires_at IS NULL OR expires_at > now)
                    AND coalesce(claim_expires_at = {opened}, {is_ready})
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS locked
            LIMIT allowed
        );
        EXIT WHEN greatest(cardinality(pending_ids), cardinality(merged)) < search_limit;
        search_limit := 8 * search_limit;
    END LOOP;
    IF merged[1] IS DISTINCT FROM picked[1] THEN
        PERFORM {schema}.mark_skipped(now, merged, picked, allowed);
    END IF;
    IF max_bytes IS NOT NULL AND picked <> '{}' THEN
        picked := {schema}.fit_jobs(picked, max_bytes);
    END IF;
    IF has_other_checks THEN
        -- Workers only look for a request if the job has a `run_id`. The request's check sets that, but may still be in the backlog.
        WITH marked AS (
            UPDATE {schema}.jobs SET run_id = id WHERE id = ANY (picked) AND num_nulls(run_id) = 1
                AND (SELECT true FROM {schema}.signals WHERE signals.run_id = jobs.id AND number < 0 LIMIT 1)
            RETURNING id
        )
        INSERT INTO {schema}.requeued_runs SELECT id, id, id FROM marked ON CONFLICT DO NOTHING;
    END IF;
    IF cardinality(heads) > cardinality(picked) THEN
        PERFORM {schema}.open_group_heads(now, heads[cardinality(picked) + 1:]);
    END IF;
    IF cardinality(picked) = 1 THEN
        RETURN QUERY UPDATE {schema}.jobs SET {to_claimed}, worker_id = workers[1 + width_bucket(0::bigint, totals)]
        WHERE id = picked[1] RETURNING jobs, {status_finished}, has_policy, is_limited;
    ELSIF picked <> '{}' THEN
        -- `width_bucket` is a binary search, which finds each job's position in `picked`.
        SELECT array_agg(id) AS ids, array_agg(nth - 1) AS numbers INTO positions
        FROM (SELECT * FROM unnest(picked) WITH ORDINALITY AS pick (id, nth) ORDER BY id) AS sorted;
        RETURN QUERY WITH claimed AS (
            UPDATE {schema}.jobs SET {to_claimed},
                worker_id = workers[1 + width_bucket(positions.numbers[width_bucket(id, positions.ids)], totals)]
            WHERE id = ANY (positions.ids) RETURNING jobs, positions.numbers[width_bucket(id, positions.ids)] AS nth
        )
        SELECT jobs, {status_finished}, has_policy, is_limited FROM claimed ORDER BY nth;
    END IF;
    IF group_rate.claims IS NOT NULL AND (picked <> '{}' OR due_groups IS NOT NULL) THEN
        PERFORM {schema}.charge_groups(now_us, group_rate, picked, due_groups);
        IF cardinality(due_groups) = 4096 THEN
            SELECT next_claim_us INTO first_due_us FROM {schema}.rated_groups
            WHERE {same_queue_hash} AND next_claim_us >= coalesce(bookmark.rated_from, {immediately}) ORDER BY next_claim_us LIMIT 1;
        END IF;
    END IF;
    next_us := CASE WHEN picked <> '{}' OR first_us < policy.next_claim_us THEN first_us + cardinality(picked)::numeric * policy.interval_us END;
    IF is_held AND NOT has_bookmarks OR has_bookmarks AND (
        next_us IS NOT NULL OR group_rate.claims IS NOT NULL
        OR claims IS NOT NULL AND (picked <> '{}' OR bookmark.jobs IS NULL OR bookmark.policy_xmin <> policy.xmin)
    ) THEN
        WITH earlier AS (DELETE FROM {schema}.bookmarks WHERE queue = of_queue AND group_key = {no_group} AND number = bookmark.number)
        INSERT INTO {schema}.bookmarks (queue, group_key, number, policy_xmin, writers, jobs, next_claim_us, rated_from)
        VALUES (of_queue, {no_group}, greatest(bookmark.number + 1, {microsecond}), policy.xmin, writers,
            CASE WHEN writers IS NULL AND cardinality(claims) <= 1000 THEN claims || picked END, coalesce(next_us, policy.next_claim_us),
            -- Later scans start at the first group that is still due, or else at the present.
            least(first_due_us, now_us - group_rate.tolerance_us));
    ELSIF next_us IS NOT NULL THEN
        UPDATE {schema}.policies SET next_claim_us = next_us WHERE queue = of_queue;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.set_queue_policy(bigint, {schema}.policies),
    {schema}.end_gated(bigint, {schema}.jobs, boolean), {schema}.fit_jobs(bigint[], bigint),
    {schema}.claim_bounded(bigint, text, text[], bigint[], bigint, int, bigint[], bigint[], boolean) TO PUBLIC;
GRANT EXECUTE ON FUNCTION {schema}.check_groups(bigint, text), {schema}.set_group_rate(bigint, {schema}.group_rates),
    {schema}.check_rated_groups(numeric, {schema}.group_rates, numeric), {schema}.park_retries(bigint, bigint[]),
    {schema}.charge_groups(numeric, {schema}.group_rates, bigint[], text[]), {schema}.drop_bookmarks({schema}.bookmarks) TO PUBLIC;
