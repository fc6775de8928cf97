-- $starts and $levels are the current watermarks (`Watermarks` in
-- `survey.rs`), where every scan below starts. `statements.rs` fills in the names in braces.
WITH RECURSIVE
-- The watermarks, or no row after a late job, a server restart or a backward step of the clock.
-- Without a row, the scans start at the beginning of each index.
valid AS MATERIALIZED (
    SELECT $starts::bigint[] AS starts, $levels::bigint[] AS levels
    WHERE coalesce(
        $starts::bigint[] <> '{}'
            AND $starts[1] = coalesce(pg_sequence_last_value({late_jobs}::regclass), 0)
            AND $starts[2] IN ({schema}.server_stamp())
            AND $starts[3] <= {now},
        false
    )
),
-- One row per known `priority`, highest first, with its watermarks. The priorities from `lowest` to
-- `highest` are the gap above it, without watermarks. A last row covers all the remaining priorities.
levels AS MATERIALIZED (
    SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority,
        numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn
    FROM coalesce((SELECT levels FROM valid), ARRAY[{min}, {max}]) AS numbers,
        generate_series(0, cardinality(numbers) - 1, 6) AS at
),
-- The first immediately ready job of each priority. Each recursive step finds the next lower
-- priority. The lateral joins keep the order of the levels.
heads AS (
    (SELECT first.* FROM levels CROSS JOIN LATERAL (
        (SELECT priority, run_at, id FROM {schema}.jobs
         WHERE {same_queue_hash} AND {ready} AND true
             AND priority >= levels.lowest AND priority <= levels.highest
         ORDER BY priority DESC, run_at, id LIMIT 1)
        UNION ALL
        (SELECT priority, run_at, id FROM {schema}.jobs
         WHERE {same_queue_hash} AND {ready} AND true
             AND priority = levels.priority AND (run_at, id) >= (levels.run_at, levels.id)
         ORDER BY run_at, id LIMIT 1)
    ) AS first LIMIT 1)
    UNION ALL
    SELECT below.* FROM heads CROSS JOIN LATERAL (
        SELECT first.* FROM levels CROSS JOIN LATERAL (
            (SELECT priority, run_at, id FROM {schema}.jobs
             WHERE {same_queue_hash} AND {ready} AND priority < heads.priority
                 AND priority >= levels.lowest AND priority <= levels.highest
             ORDER BY priority DESC, run_at, id LIMIT 1)
            UNION ALL
            (SELECT priority, run_at, id FROM {schema}.jobs
             WHERE {same_queue_hash} AND {ready} AND priority < heads.priority
                 AND priority = levels.priority AND (run_at, id) >= (levels.run_at, levels.id)
             ORDER BY run_at, id LIMIT 1)
        ) AS first LIMIT 1
    ) AS below
),
-- The extra row shows that the queue has too many priorities to track.
first_heads AS MATERIALIZED (SELECT * FROM heads LIMIT {max_levels} + 1),
-- The same for jobs admitted by their groups, which are ordered by round-robin position (`turn`).
turns AS (
    (SELECT first.* FROM levels CROSS JOIN LATERAL (
        (SELECT priority, turn FROM {schema}.jobs
         WHERE queue = $queue AND turn IS NOT NULL AND true
             AND priority >= levels.lowest AND priority <= levels.highest
         ORDER BY priority DESC, turn LIMIT 1)
        UNION ALL
        (SELECT priority, turn FROM {schema}.jobs
         WHERE queue = $queue AND turn IS NOT NULL AND true
             AND priority = levels.priority AND (turn) >= (levels.turn)
         ORDER BY turn LIMIT 1)
    ) AS first LIMIT 1)
    UNION ALL
    SELECT below.* FROM turns CROSS JOIN LATERAL (
        SELECT first.* FROM levels CROSS JOIN LATERAL (
            (SELECT priority, turn FROM {schema}.jobs
             WHERE queue = $queue AND turn IS NOT NULL AND priority < turns.priority
                 AND priority >= levels.lowest AND priority <= levels.highest
             ORDER BY priority DESC, turn LIMIT 1)
            UNION ALL
            (SELECT priority, turn FROM {schema}.jobs
             WHERE queue = $queue AND turn IS NOT NULL AND priority < turns.priority
                 AND priority = levels.priority AND (turn) >= (levels.turn)
             ORDER BY turn LIMIT 1)
        ) AS first LIMIT 1
    ) AS below
),
first_turns AS MATERIALIZED (SELECT * FROM turns LIMIT {max_levels} + 1)
SELECT
    -- The new mark. It is backdated, because an insert that has just started may not hold its table
    -- lock yet.
    floor(date_part('epoch', statement_timestamp() - interval '40 ms'))::bigint + $clock_offset AS time,
    coalesce({last_job_id} + {ids_per_block}, {min}) AS id,
    coalesce({last_late_job}, 0) AS late,
    {schema}.server_stamp() AS server,

    -- The transactions that must end before the mark can be used.
    ARRAY(
        SELECT DISTINCT virtualtransaction FROM pg_locks
        WHERE relation IN ({jobs}::regclass, {group_checks}::regclass)
            AND mode <> 'AccessShareLock' AND granted
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
            AND pid IS DISTINCT FROM pg_backend_pid()
    ) AS writers,

    -- The first delayed job that is due, the first expired lease and the first expired job.
    (SELECT run_at FROM {schema}.jobs
     WHERE {same_queue_hash} AND {delayed} AND run_at <= {now}
         AND run_at >= coalesce((SELECT starts[4] FROM valid), {min})
     ORDER BY run_at, priority, id LIMIT 1) AS due,
    (SELECT claim_expires_at FROM {schema}.jobs
     WHERE {same_queue_hash} AND claim_expires_at IS NOT NULL AND claim_expires_at < {now}
         AND claim_expires_at >= coalesce((SELECT starts[5] FROM valid), {min})
     ORDER BY claim_expires_at, id LIMIT 1) AS deadline,
    (SELECT expires_at FROM {schema}.jobs
     WHERE {same_queue_hash} AND expires_at IS NOT NULL AND expires_at <= {now}
         AND expires_at >= coalesce((SELECT starts[6] FROM valid), {min})
     ORDER BY expires_at, id LIMIT 1) AS expiry,

    -- The lowest number among the checks that are always due; see
    -- `queue/check.rs`. A check's id is its number, written as a UUID.
    (SELECT min(('x' || right(replace(id::text, '-', ''), 16))::bit(64)::bigint) FROM (
        SELECT found.* FROM (VALUES ({min}, -1), (0, 0), (1, {max})) AS ranges (first_due, last_due)
        CROSS JOIN LATERAL (
            SELECT id FROM {schema}.group_checks
            WHERE {same_queue_hash}
                -- Ignore checks created under an older schema, which have random UUIDs.
                AND id <= lpad(to_hex(({max})::bigint), 32, '0')::uuid
                AND (due_at, id) >= (
                    first_due,
                    lpad(to_hex((coalesce((SELECT starts[7] FROM valid), 0))::bigint), 32, '0')::uuid
                )
                AND due_at <= least(last_due, first_due)
            ORDER BY due_at, id LIMIT 1
        ) AS found
    ) AS firsts) AS check_id,

    ARRAY(SELECT priority FROM first_turns ORDER BY priority DESC) AS turn_priorities,
    ARRAY(SELECT turn FROM first_turns ORDER BY priority DESC) AS turns,
    ARRAY(SELECT priority FROM first_heads ORDER BY priority DESC) AS priorities,
    ARRAY(SELECT run_at FROM first_heads ORDER BY priority DESC) AS run_ats,
    ARRAY(SELECT id FROM first_heads ORDER BY priority DESC) AS ids,

    -- Watermarks are unsafe if the trigger that counts late jobs is disabled.
    EXISTS (
        SELECT FROM pg_trigger
        WHERE tgrelid = {jobs}::regclass AND tgname = 'late_job' AND tgenabled IN ('O', 'A')
    ) AS counts_late,
    (SELECT {oldest_age} FROM {snapshot_holders}) AS oldest_snapshot,
    pg_stat_get_dead_tuples({jobs}::regclass) AS deleted
