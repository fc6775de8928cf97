-- The application's tables, which are rewound together with alkstore's.

CREATE TABLE orders (position serial, number bigint PRIMARY KEY, job bigint);
-- There is no unique key, so that a repeated effect stays visible.
CREATE TABLE effects (position serial, number bigint, name text);
CREATE TABLE unrelated ();

-- Records an order in the commit that sends it, even if the send has no explicit transaction.
CREATE FUNCTION record_order() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO public.orders (number, job)
    VALUES (abs(convert_from(new.payload, 'UTF8')::bigint), CASE tg_table_name WHEN 'jobs' THEN (to_jsonb(new) ->> 'id')::bigint END)
    ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;

CREATE TRIGGER record_order AFTER INSERT ON alkstore.jobs FOR EACH ROW WHEN (new.queue = 'orders') EXECUTE FUNCTION record_order();
CREATE TRIGGER record_order AFTER INSERT ON alkstore.events FOR EACH ROW EXECUTE FUNCTION record_order();
CREATE TRIGGER record_order AFTER INSERT ON alkstore.staged_events FOR EACH ROW EXECUTE FUNCTION record_order();
CREATE TRIGGER record_order AFTER INSERT ON alkstore.schedules FOR EACH ROW EXECUTE FUNCTION record_order();

CREATE VIEW unfinished (what) AS
SELECT format('job %s in %s after %s attempts (%s)', id, queue, attempts, last_error) FROM alkstore.jobs
UNION ALL SELECT 'schedule ' || name FROM alkstore.schedules
UNION ALL SELECT 'staged event ' || id FROM alkstore.staged_events
UNION ALL SELECT 'event ' || "offset" FROM alkstore.events WHERE "offset" > ALL (SELECT "offset" FROM alkstore.offsets);

-- Rows that must not exist once everything has finished.
CREATE VIEW leftovers (what) AS
SELECT format('job %s has died (%s)', id, last_error) FROM alkstore.dead_jobs WHERE last_error NOT LIKE '%planned%'
UNION ALL SELECT format('step %s has no workflow', name) FROM alkstore.steps
WHERE NOT EXISTS (SELECT FROM alkstore.dead_jobs WHERE run_id = steps.run_id)
    AND NOT EXISTS (SELECT FROM alkstore.done_jobs WHERE run_id = steps.run_id)
UNION ALL SELECT format('offset %s is beyond the last event', "offset") FROM alkstore.offsets
WHERE "offset" > (SELECT coalesce(max(head), 0) FROM alkstore.streams);
