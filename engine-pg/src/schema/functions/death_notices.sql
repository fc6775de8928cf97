-- Dead job notices, which feed a queue's `deaths()` source.

-- Enqueues a dead job notice. As a trigger, it covers every statement and function in which a job can die.
CREATE OR REPLACE FUNCTION {schema}.leave_notice() RETURNS trigger LANGUAGE plpgsql {planner} AS {quote}
DECLARE
    notices record;
BEGIN
    -- Imported jobs get no notice.
    IF current_setting('alkstore.imports', true) = 'yes' THEN
        RETURN NULL;
    END IF;
    SELECT * INTO notices FROM {schema}.death_notices WHERE queue = new.queue;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    PERFORM {schema}.insert_run(new.died_at, {schema}.next_job_id(), ROW(
        0, new.died_at, notices.max_attempts, new.died_at, NULL, notices.visibility_timeout_s, notices.backoff_base_s,
        notices.backoff_max_s, notices.dead_letter_retention_s, new.queue || ':deaths', NULL, new.headers,
        convert_to(
            format('{"id":%s,"attempts":%s,"error":%s,"payload":', new.id, new.attempts, to_json(coalesce(new.last_error, ''))),
            'UTF8'
        ) || new.payload || convert_to('}', 'UTF8'), NULL, NULL
    ), NULL);
    IF {has_room} THEN
        PERFORM pg_notify({channel}, {queue_wake} || new.queue || ':deaths');
    END IF;
    RETURN NULL;
END
{quote};
