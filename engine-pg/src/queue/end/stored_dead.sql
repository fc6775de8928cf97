-- Follows `ended.sql`. Stores the dead jobs with their error history {errors}. A trigger on `dead_jobs`
-- enqueues their notices. {is_stored} leaves out the jobs that succeeded in the same batch. In a sweep, it
-- leaves out expired jobs with zero retention (see `purge.rs`).
stored_dead AS (
    INSERT INTO {schema}.dead_jobs ({common_columns}, errors, last_error, progress, fan_in, died_at, purge_at)
    SELECT {common_columns}, {errors}, error, progress, fan_in, {now}, {purge_at}
    FROM ended WHERE {is_stored}
)
