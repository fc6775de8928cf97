-- The CTEs that finish jobs, however they end. `end` in `../end.rs` fills them in, and adds
-- `stored_done.sql` and `stored_dead.sql` if jobs can end that way. `../snapshots/retry.sql` has them all.
--
-- Deletes the live jobs that the `WHERE` clause {which} selects.
ended AS (
    DELETE FROM {schema}.jobs {which}
    RETURNING {kept_columns}, last_error, progress, member_of, fan_in,
        -- `output` for a fan-in or `done_jobs`, and other columns that depend on how the jobs end.
        {outcome_columns},
        -- Null unless the job dies.
        {error}::text AS error,
        -- Whether to wake the queue: the job's key has a rerun, or the job has a group or a policy.
        -- {end_key} frees or reserves a unique key, or enqueues its rerun, so it must always be called.
        -- Postgres evaluates this column even if nothing reads it. We use `greatest`, because `OR` could skip the call.
        greatest(
            CASE WHEN unique_key IS NOT NULL THEN {end_key} END,
            group_key IS NOT NULL OR (SELECT true FROM {schema}.policies WHERE policies.queue = jobs.queue)
        ) AS wakes
),
-- Asks the next claims to re-examine what these jobs were part of. See `../check.rs`.
checks AS (
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in, first_place)
    -- A group can admit its next job. For a bulk cancel, {per_group} leaves one check per group.
    SELECT queue, group_key, {immediately}, {now}, NULL, {no_place}
    FROM ended WHERE group_key IS NOT NULL {per_group}
    UNION ALL
    -- Once a follow-up has finished, its fan-in can be deleted.
    SELECT queue, {no_group}, {cleanup_check}, {now}, fan_in, NULL FROM ended WHERE fan_in IS NOT NULL
    UNION ALL
    -- A member's fan-in may be complete.
    SELECT queue, group_key, due_at, since, fan_in, NULL FROM {schema}.check_members(
        {now}, (SELECT array_agg(DISTINCT member_of) FROM ended WHERE member_of IS NOT NULL)
    )
),
-- Records the outcomes of fan-in members. One that didn't succeed keeps its payload.
stored_members AS (
    INSERT INTO {schema}.ended_members
    SELECT member_of, id, how, error, output, CASE WHEN how <> 'done' THEN payload END FROM (
        SELECT *, CASE
            -- 'done' or 'cancelled'.
            WHEN error IS NULL THEN '{without_error}'
            WHEN error = '{expired_error}' AND expires_at <= {now} THEN 'expired'
            ELSE 'dead'
        END AS how
        FROM ended
        -- Only if the fan-in still exists. If this statement's snapshot lacks it, `has_fan_in` looks again.
        WHERE CASE WHEN member_of IS NOT NULL THEN coalesce(
            (SELECT true FROM {schema}.fan_ins WHERE fan_ins.id = member_of), {schema}.has_fan_in(member_of)
        ) END
    ) AS members
)
