-- Inserts unique jobs that have one queue, distinct keys and no groups, outside a transaction.
--
-- New keys are locked before existing ones, so the order of the locks isn't the keys' order. If that causes a
-- deadlock, this statement's short lock timeout ends it, and the statement is retried.
WITH sorted AS MATERIALIZED (
    SELECT * FROM {given} WHERE {lock_timeout} ORDER BY key COLLATE "C"
), new_keys AS (
    INSERT INTO {schema}.unique_keys (queue, key, unique_for_s)
    SELECT queue, key, unique_for_s FROM sorted
    -- A conflict would wait for a transaction that has changed the key's row, which `put_keyed` may not have to.
    WHERE (SELECT true FROM {schema}.unique_keys AS taken WHERE taken.queue = sorted.queue AND taken.key = sorted.key) IS NULL
    ON CONFLICT DO NOTHING RETURNING key, job
), drawn AS MATERIALIZED (
    -- The planner might run a join by comparing every job with every key.
    SELECT *, ((SELECT jsonb_object_agg(key, job) FROM new_keys) -> key)::bigint AS job FROM sorted
), new_jobs AS (
    INSERT INTO {schema}.jobs (id, unique_key, payload, {times}, {copied}) OVERRIDING SYSTEM VALUE
    SELECT job, key, payload, {times}, {copied} FROM drawn WHERE job IS NOT NULL RETURNING id
), others AS MATERIALIZED (
    SELECT ordinal, {put_keyed} AS result FROM drawn WHERE job IS NULL
), results AS MATERIALIZED (
    SELECT ordinal, job AS id, 'new' AS outcome, true AS wakes, {is_late} AS is_late
    -- Insert the jobs before we ask whether the statement took too long.
    FROM drawn WHERE job IS NOT NULL AND (SELECT count(*) FROM new_jobs) > 0
    UNION ALL
    SELECT ordinal, (result).id, (result).outcome, (result).wakes, false FROM others
)
SELECT id, outcome, wakes, {notify}, {count_late} FROM results ORDER BY ordinal
