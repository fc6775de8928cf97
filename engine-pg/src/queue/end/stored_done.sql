-- Follows `ended.sql`. Keeps the jobs that succeeded, if their queue's policy has `keep_done`.
stored_done AS (
    INSERT INTO {schema}.done_jobs ({kept_columns}, last_error, output, done_at, kept_until)
    SELECT {kept_columns}, last_error, output, {now}, {kept_until} FROM (
        SELECT *, (SELECT keep_done_s FROM {schema}.policies WHERE policies.queue = ended.queue)
        -- `wakes` is true for every job with a policy, so the others skip the lookup.
        FROM ended WHERE wakes AND error IS NULL OFFSET 0
    ) AS done
    WHERE keep_done_s IS NOT NULL
)
