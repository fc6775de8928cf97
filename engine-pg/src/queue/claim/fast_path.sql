-- Parameters: {shared}
--
-- The fast path of a claim: leases the immediately ready jobs of the queue's highest priority. A job
-- is *immediately ready* if it is pending, has no expiry, and hasn't been delayed by its enqueue, a backoff
-- or a snooze. If another kind of job could come first, nothing is claimed, and `step` tells the caller
-- what to run next.
--
-- One statement can serve several workers. The parameters that all claims share are:
--
-- $clock_offset      A test clock's offset. {now} is the server's time in seconds plus this.
-- $queue             The queue.
-- $workers, $totals  The workers, and the running totals of their limits: limits of 2 and 3 give [2, 5].
--                    {wanted} is the last total.
-- $max_bytes         A budget for payload bytes, or null.
-- $free_slots        How many jobs can start at once, or null. Further jobs are prefetched, unless on their last attempt.
-- $starts, $levels   The watermarks. The variant without watermarks omits these parameters.
--
-- A *watermark* is a position in an index before which all entries belong to deleted or updated rows.
-- With watermarks, {from_deadline}, {from_expiry} and similar conditions start a scan there. Without,
-- they are empty. They don't change a result, unless the server's clock moves backwards.
--
-- {same_queue_hash} matches $queue by its hash, with which the indexes start. `statements.rs` fills
-- in the names in braces, and `../snapshots/claim_fast_path.sql` is the result.
--
-- Before changing which jobs can be claimed, see the checklist in `../claim.rs`.
WITH {watermark_ctes}
-- The queue's policy, if it has one. A policy with a limit, a rate or a group limit *gates* the queue,
-- so that only `claim_bounded` may claim from it.
policy AS MATERIALIZED (
    SELECT {gates} AS gates FROM {schema}.policies WHERE queue = $queue
),
-- `step` is null unless the queue is paused or gated. {has_groups} also gates it. That is true if the queue has
-- jobs that their groups have admitted, or rows in `group_checks` that ask to re-examine a group, fan-in or workflow.
stopped AS MATERIALIZED (
    SELECT CASE
        WHEN {is_paused} THEN {status_finished}
        WHEN (SELECT gates FROM policy) OR {has_groups} THEN {status_gated}
    END AS step
),
-- Has a row if a clean-up must come first: a lease has expired, or 1 to {max_expired} jobs have expired.
-- With more, we claim first, so that the clean-up doesn't delay the ready jobs.
overdue AS MATERIALIZED (
    SELECT WHERE EXISTS (
        SELECT FROM {schema}.jobs WHERE {same_queue_hash} AND {lease_expired_at} {now} {from_deadline}
    ) OR EXISTS (
        SELECT FROM {schema}.jobs WHERE {same_queue_hash} AND {job_expired_at} {now} {from_expiry}
    ) AND NOT EXISTS (
        SELECT FROM {schema}.jobs WHERE {same_queue_hash} AND {job_expired_at} {now} {from_expiry}
        OFFSET {max_expired} LIMIT 1
    )
),
-- Has a row if a delayed job or a job with an expiry may be ready. They are in other indexes, and
-- could outrank the jobs that this statement sees.
others AS MATERIALIZED (SELECT WHERE {has_delayed_or_expiring}),
-- The `priority`, `run_at` and `id` of the first immediately ready job, in claim order: highest
-- priority first, then by `run_at` and `id`. It isn't locked, so another claim may take it.
top AS MATERIALIZED ({first_immediately_ready}),
-- Locks the wanted number of jobs with that priority. The ids go into an array, because the planner
-- could run a subquery again for each row, and lock more jobs each time.
picked AS MATERIALIZED (
    SELECT ARRAY(
        SELECT id FROM {schema}.jobs
        WHERE {same_queue_hash} AND {is_immediately_ready} AND queue = $queue
            AND priority = (SELECT priority FROM top)
            -- Starting at `top` avoids reading the dead index entries before it a second time.
            AND (run_at, id) >= ((SELECT run_at FROM top), (SELECT id FROM top))
            -- If the clock has moved backwards, a job that was retried without a delay waits for its
            -- `run_at`. One that has never failed stays ready.
            AND {is_ready}
            AND NOT EXISTS (SELECT FROM overdue)
            AND NOT EXISTS (SELECT FROM others)
            AND (SELECT step FROM stopped) IS NULL
        ORDER BY run_at, id
        LIMIT {wanted} FOR NO KEY UPDATE SKIP LOCKED
    ) AS ids
),
-- Leases the picked jobs, which uses an attempt. The stamp lets later writes detect a failover.
claimed AS (
    UPDATE {schema}.jobs SET
        attempts = attempts + 1,
        stamp = {schema}.server_stamp(),
        -- With totals of [2, 5], `width_bucket` sends positions 0 and 1 to the first worker, and 2 to 4 to
        -- the second.
        worker_id = CASE
            WHEN cardinality($totals) = 1 THEN ($workers::text[])[1]
            ELSE ($workers::text[])[1 + width_bucket(array_position((SELECT ids FROM picked), id) - 1, $totals)]
        END,
        claimed_at = (SELECT {now}),
        -- Now plus the job's `visibility_timeout_s`.
        claim_expires_at = {lease_deadline}
    WHERE id = ANY ((
        -- `fit_claim` keeps a prefix of the ids. It ends with the job that uses up the byte budget, or
        -- before a job that would be on its last attempt without a free slot. The rest stay pending.
        SELECT CASE
            WHEN $max_bytes::bigint IS NULL AND $free_slots::bigint IS NULL THEN ids
            ELSE {schema}.fit_claim(ids, $max_bytes, $free_slots)
        END FROM picked
    )::bigint[])
    RETURNING {claim_columns}
),
-- What the caller must do next, as a `ClaimStatus`:
--
-- {status_finished}  Nothing, except to run `general.sql` for any workers that `MAX_FAST_PATH_JOBS` excluded.
-- {status_plain}     Run `general.sql` for the jobs that are still wanted.
-- {status_overdue}   Clean up the expired leases and jobs, and then run `general.sql`.
-- {status_gated}     Call `claim_bounded`.
remaining AS MATERIALIZED (
    SELECT CASE
        WHEN step IS NOT NULL THEN step
        WHEN EXISTS (SELECT FROM overdue) THEN {status_overdue}
        WHEN EXISTS (SELECT FROM others) THEN {status_plain}
        WHEN
            -- The general statement must run if we picked nothing from more than {spare_candidates} jobs, which
            -- `mark_skipped` reports. It also marks skipped unique jobs: enqueueing a duplicate locks such a
            -- job, so a stream of duplicates could starve it, and the mark tells later enqueues not to lock it.
            CASE WHEN (SELECT id FROM top) <> coalesce((SELECT ids FROM picked)[1], 0)
                THEN {schema}.mark_skipped(
                    {now},
                    ARRAY(
                        SELECT id FROM {schema}.jobs
                        WHERE {same_queue_hash} AND {is_immediately_ready}
                            AND priority = (SELECT priority FROM top)
                            AND (run_at, id) >= ((SELECT run_at FROM top), (SELECT id FROM top))
                        -- The cap keeps the sum from overflowing.
                        ORDER BY run_at, id LIMIT least({wanted}, 1000000) + {spare_candidates}
                    ),
                    (SELECT ids FROM picked),
                    {wanted}
                )
                ELSE false
            END
            -- It must also run if we have too few jobs, and there is a lower priority or an expired job.
            OR (SELECT count(*) FROM claimed) < {wanted} AND (
                EXISTS ({first_of_lower_priority})
                OR EXISTS (
                    SELECT FROM {schema}.jobs WHERE {same_queue_hash} AND {job_expired_at} {now} {from_expiry}
                )
            )
        -- But if `fit_claim` has left out a picked job, the caller has no room for more.
        THEN CASE
            WHEN (SELECT count(*) FROM claimed) < (SELECT cardinality(ids) FROM picked) THEN {status_finished}
            ELSE {status_plain}
        END
        ELSE {status_finished}
    END AS step, EXISTS (SELECT FROM policy) AS has_policy
    FROM stopped
)
-- One row per job, in no particular order. If there is no job, one row with a null id has the status,
-- unless there is nothing to report.
SELECT claimed.*, step, has_policy FROM remaining LEFT JOIN claimed ON true
WHERE claimed.id IS NOT NULL OR step <> {status_finished} OR has_policy
