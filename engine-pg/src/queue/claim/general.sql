-- Parameters: {shared}
--
-- The general claim: leases ready jobs of any priority, with or without a delay or an expiry. It runs
-- when `fast_path.sql` may have left some or hasn't served every worker, and has the same parameters.
-- Read that file first.
-- `../snapshots/claim_general.sql` has this statement with all names filled in.
WITH RECURSIVE
-- `clock (now)`, for the CTEs that finish expired jobs.
{clock_cte},
{watermark_ctes}
-- Several CTEs, of which the last is `candidates (priority, run_at, id)`: the first ready jobs in claim
-- order, without locks. Each index contributes about {wanted} plus {spare_candidates} jobs, in case other claims
-- lock some. `candidates.rs` explains the search, which `claim_bounded` shares.
{candidates_ctes},
-- Locks the candidates one by one, up to the wanted number. The conditions are repeated, because a job
-- may have changed before we lock it, and because candidates can be from another queue with the same hash.
picked AS MATERIALIZED (
    SELECT locked.* FROM candidates CROSS JOIN LATERAL (
        SELECT id, priority, run_at FROM {schema}.jobs
        WHERE id = candidates.id AND queue = $queue AND {is_pending}
            AND {is_ready} AND (expires_at IS NULL OR expires_at > {now})
        FOR NO KEY UPDATE SKIP LOCKED
    ) AS locked
    -- The queue may have been paused, or been given a policy that gates it, since the fast path ran.
    WHERE NOT ({is_paused} OR {is_gated})
    LIMIT {wanted}
),
-- If `picked` has too few jobs, these CTEs move a bounded number of expired jobs to `dead_jobs`.
-- `ended` has one row per job that was moved. See `../end/ended.sql`.
{expire_ctes},
ordered AS MATERIALIZED (
    SELECT ARRAY(SELECT id FROM picked ORDER BY priority DESC, run_at, id) AS ids
),
-- Leases the jobs, as in the fast path. `ordinal` is a job's one-based position in claim order.
claimed AS (
    UPDATE {schema}.jobs SET
        attempts = attempts + 1,
        stamp = {schema}.server_stamp(),
        worker_id = ($workers::text[])[1 + width_bucket(ordinal - 1, $totals)],
        claimed_at = (SELECT {now}),
        claim_expires_at = {lease_deadline}
    FROM unnest((
        SELECT CASE
            WHEN $max_bytes::bigint IS NULL AND $free_slots::bigint IS NULL THEN ids
            ELSE {schema}.fit_claim(ids, $max_bytes, $free_slots)
        END FROM ordered
    )) WITH ORDINALITY AS pick (picked_id, ordinal)
    -- The second condition forces the primary key. With only the first, a plan that was made for an
    -- empty table would read all of it.
    WHERE id = picked_id AND id = ANY (ARRAY(SELECT id FROM picked))
    RETURNING {claim_columns}
)
-- One row per claimed job.
SELECT *, NULL::bigint[] AS dead, NULL::bigint[] AS dead_attempts, false AS wakes, false AS needs_gate
FROM claimed
UNION ALL
-- And a status row, if there is anything to report. `LEFT JOIN claimed ON false` pads it with nulls.
SELECT claimed.*, died.* FROM (
    SELECT
        -- The expired jobs that have died, for the log.
        ARRAY(SELECT id FROM ended ORDER BY id) AS ids,
        ARRAY(SELECT attempts FROM ended ORDER BY id) AS attempts,
        -- Whether their deaths may have made other jobs ready, or someone may be waiting for their results.
        {wakes} AS wakes,
        -- Whether a caller that has claimed no jobs must call `claim_bounded`: the queue is now gated, or all
        -- candidates were locked and only that function searches further. The fast path explains `mark_skipped`.
        {is_gated} OR CASE
            WHEN (SELECT id FROM candidates WHERE NOT ({is_paused} OR {is_gated}) LIMIT 1)
                <> coalesce((ARRAY(SELECT id FROM picked))[1], 0)
            THEN {schema}.mark_skipped(
                {now},
                ARRAY(SELECT id FROM candidates WHERE NOT ({is_paused} OR {is_gated})),
                (ARRAY(SELECT id FROM picked)),
                {wanted}
            )
            ELSE false
        END AS needs_gate
    OFFSET 0
) AS died LEFT JOIN claimed ON false
WHERE died.wakes OR died.needs_gate OR died.ids <> '{}'
