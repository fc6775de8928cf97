-- Inserts unique jobs that have distinct keys and no groups, outside a transaction. If one of the keys has a
-- row, it changes nothing and returns no rows. Handling that key afterwards would take locks out of order.
WITH sent AS MATERIALIZED (
    SELECT * FROM {given} WHERE {lock_timeout}
), drawn AS MATERIALIZED (
    SELECT *, {schema}.next_job_id() AS job FROM sent WHERE NOT EXISTS (
        SELECT FROM sent
        WHERE (SELECT true FROM {schema}.unique_keys AS taken WHERE taken.queue = sent.queue AND taken.key = sent.key)
    )
), new_keys AS (
    INSERT INTO {schema}.unique_keys (queue, key, job, unique_for_s)
    SELECT queue, key, job, unique_for_s FROM drawn ORDER BY queue COLLATE "C", key COLLATE "C"
    ON CONFLICT DO NOTHING RETURNING job
), new_jobs AS (
    INSERT INTO {schema}.jobs (id, unique_key, payload, {times}, {copied}) OVERRIDING SYSTEM VALUE
    SELECT job, key, payload, {times}, {copied} FROM drawn
    -- Fail if another transaction has just taken a key. Unlike a unique violation, this doesn't log the key.
    WHERE (SELECT 1 / (count(*) = (SELECT count(*) FROM drawn))::int = 1 FROM new_keys)
    RETURNING id
)
SELECT job AS id, 'new' AS outcome, true AS wakes, {notify}, {count_late} FROM drawn
-- Insert the jobs before the wake raises the lock timeout, and before we ask whether that took too long.
WHERE (SELECT count(*) FROM new_jobs) > 0 ORDER BY ordinal
