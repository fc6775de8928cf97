-- Inserts a fan-in: its members, and the follow-up job that waits for them. A workflow's join is a
-- fan-in without a follow-up.
--
-- `fan_in` in `../insert.rs` declares the parameters. There is one array per job option, such as
-- $payload and $queue. Element 1 describes the follow-up, and the rest the members. In a join, element 1
-- is a placeholder that isn't inserted. After the arrays come:
--
-- $member_queue   The members' queue.
-- $requeued       The existing fan-in's id, when requeueing a dead follow-up. Deleting the dead job has already
--                 inserted the check that makes a claim look at the fan-in again.
-- $run_id         The workflow's id, for a join.
--
-- {given} turns the arrays into one row per job, with a one-based `ordinal`. {times} are the computed
-- columns, such as `run_at`, and {copied} those that are stored as they were sent.
WITH
-- The follow-up's id, which is also a new fan-in's id.
head AS MATERIALIZED (
    SELECT job, coalesce($requeued::bigint, job) AS id FROM (SELECT {schema}.next_job_id() AS job) AS drawn
),
-- Stores the fan-in, or points an existing one at the requeued follow-up.
started AS (
    INSERT INTO {schema}.fan_ins (id, job, members, queue, member_queue, run_id)
    SELECT id, job, cardinality($payload) - 1, ($queue::text[])[1], $member_queue::text, $run_id::bigint FROM head
    ON CONFLICT (id) DO UPDATE SET job = excluded.job
),
inserted AS (
    INSERT INTO {schema}.jobs (id, payload, {times}, {copied}, claim_expires_at, joins_at, member_of, fan_in)
    OVERRIDING SYSTEM VALUE
    SELECT
        CASE WHEN ordinal = 1 THEN (SELECT job FROM head) ELSE {schema}.next_job_id() END,
        payload, {times}, {copied},
        -- `claim_expires_at`: a sentinel hides a job from claims if it is in a group, or is a follow-up that
        -- must wait.
        CASE
            WHEN group_key IS NOT NULL OR ordinal = 1 AND (cardinality($payload) > 1 OR $requeued::bigint IS NOT NULL)
            THEN {waiting}
        END,
        -- `joins_at`: a grouped follow-up that must wait only joins its group once the members have finished.
        CASE
            WHEN group_key IS NULL THEN NULL
            WHEN ordinal = 1 AND (cardinality($payload) > 1 OR $requeued::bigint IS NOT NULL) THEN {never}
            ELSE {joins_at}
        END,
        -- `member_of` and `fan_in`.
        CASE WHEN ordinal > 1 THEN (SELECT id FROM head) END,
        CASE WHEN ordinal = 1 THEN (SELECT id FROM head) END
    FROM {given}
    -- The first condition is always true. It draws `head`'s id before the members', even in a join.
    WHERE (SELECT job FROM head) > 0 AND (ordinal > 1 OR $run_id::bigint IS NULL)
    ORDER BY ordinal
    RETURNING id, queue, group_key, place, joins_at, {times}
),
-- Asks the next claim to examine the groups that jobs have joined.
{checks_cte}
-- Returns the ids in the order of the jobs. A join's first row has the fan-in's id. {notify} wakes the
-- workers, and {count_late} discards the watermarks if a job may sort before them.
SELECT id, {notify}, {count_late} FROM (
    SELECT id, {times} FROM inserted
    UNION ALL
    SELECT id, NULL, NULL, NULL FROM head WHERE $run_id::bigint IS NOT NULL
) AS drawn
ORDER BY id
