-- The fast path of a claim: leases the immediately ready jobs of the queue's highest priority. A job
-- is *immediately ready* if it is pending, and was enqueued without a delay or an expiry. If another
-- kind of job could come first, nothing is claimed, and `step` tells the caller what to run next.
--
-- One statement can serve several workers. The parameters are:
--
-- $1      A test clock's offset. {now} is the server's time in seconds plus this.
-- $2      The queue.
-- $3, $4  The workers, and the running totals of their limits: limits of 2 and 3 give [2, 5].
--         {wanted} is the last total.
-- $5, $6  A budget for payload bytes, and the number of free slots. Either may be null.
-- $7, $8  The watermarks, in one of this statement's two variants.
--
-- A *watermark* is a position in an index before which there are only dead entries. With watermarks,
-- {from_deadline}, {from_expiry} and similar conditions start a scan there. Without, they are empty.
-- They never change a result.
--
-- {same_queue_hash} matches queue $2 by its hash, with which the indexes start. `statements.rs` fills
-- in the names in braces, and `../snapshots/claim_fast_path.sql` is the result.
--
-- A rule about which jobs can be claimed must also go into `general.sql` and `candidates.rs`, and into
-- the functions `claim_quiet` and `claim_bounded`, which need a migration.
WITH {watermark_ctes}
-- The queue's policy, if it has one. A policy with a limit, a rate or a group limit *gates* the queue,
-- so that only `claim_bounded` may claim from it.
policy AS MATERIALIZED (
    SELECT {gates} AS gates FROM {schema}.policies WHERE queue = $2
),
-- `step` is null unless the queue is paused or gated. {has_groups} means that it has jobs admitted by
-- their groups, or requests to re-examine a group, fan-in or workflow. Those gate it too.
stopped AS MATERIALIZED (
    SELECT CASE
        WHEN {is_paused} THEN {finished}
        WHEN (SELECT gates FROM policy) OR {has_groups} THEN {gated}
    END AS step
),
-- Has a row if a clean-up must come first: a lease has expired, or a few jobs have. More expired jobs
-- than {max_expired} don't count, because clearing them all would hold up the ready ones.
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
        WHERE {same_queue_hash} AND {is_immediately_ready} AND queue = $2
            AND priority = (SELECT priority FROM top)
            -- Starting at `top` avoids reading the dead index entries before it a second time.
            AND (run_at, id) >= ((SELECT run_at FROM top), (SELECT id FROM top))
            -- `run_at` has come. This only matters if the clock has moved backwards.
            AND {is_due}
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
        -- The first worker gets the first jobs. `width_bucket` counts the totals in $4 that the job's
        -- zero-based position has reached, which is the number of workers that are already served.
        worker_id = CASE
            WHEN cardinality($4) = 1 THEN ($3::text[])[1]
            ELSE ($3::text[])[1 + width_bucket(array_position((SELECT ids FROM picked), id) - 1, $4)]
        END,
        claimed_at = (SELECT {now}),
        -- Now plus the job's `visibility_timeout_s`.
        claim_expires_at = {lease_deadline}
    WHERE id = ANY ((
        -- `fit_claim` keeps a prefix of the ids. It ends with the job that uses up the byte budget, or
        -- before a job that would be on its last attempt without a free slot. The rest stay pending.
        SELECT CASE
            WHEN $5::bigint IS NULL AND $6::bigint IS NULL THEN ids
            ELSE {schema}.fit_claim(ids, $5, $6)
        END FROM picked
    )::bigint[])
    RETURNING {claim_columns}
),
-- What the caller must do next, as a `ClaimStatus`:
--
-- {finished}  Nothing.
-- {plain}     Run `general.sql` for the jobs that are still wanted.
-- {overdue}   Clean up the expired leases and jobs, and then run `general.sql`.
-- {gated}     Call `claim_bounded`.
remaining AS MATERIALIZED (
    SELECT CASE
        WHEN step IS NOT NULL THEN step
        WHEN EXISTS (SELECT FROM overdue) THEN {overdue}
        WHEN EXISTS (SELECT FROM others) THEN {plain}
        WHEN
            -- If `top` wasn't picked, it was probably locked. `mark_skipped` marks the unique keys of skipped
            -- jobs, or overlapping transactions could keep them locked forever. It returns true if it was
            -- given more than {spare_candidates} jobs and all were skipped.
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
            -- Or we have too few jobs, and there is a lower priority to claim from, or an expired job to clear.
            OR (SELECT count(*) FROM claimed) < {wanted} AND (
                EXISTS ({first_of_lower_priority})
                OR EXISTS (
                    SELECT FROM {schema}.jobs WHERE {same_queue_hash} AND {job_expired_at} {now} {from_expiry}
                )
            )
        -- But if `fit_claim` has left out a picked job, the caller has no room for more.
        THEN CASE
            WHEN (SELECT count(*) FROM claimed) < (SELECT cardinality(ids) FROM picked) THEN {finished}
            ELSE {plain}
        END
        ELSE {finished}
    END AS step, EXISTS (SELECT FROM policy) AS has_policy
    FROM stopped
)
-- One row per job, in no particular order. If there is no job, one row with a null id has the status,
-- unless there is nothing to report.
SELECT claimed.*, step, has_policy FROM remaining LEFT JOIN claimed ON true
WHERE claimed.id IS NOT NULL OR step <> {finished} OR has_policy
