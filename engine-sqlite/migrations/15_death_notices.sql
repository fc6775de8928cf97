-- The queues whose deaths leave notices, with the settings of those. An export by an earlier release would lack them.
CREATE TABLE __alkstore_death_notices (
    queue TEXT PRIMARY KEY,
    visibility_timeout_s INTEGER NOT NULL,
    max_attempts INTEGER NOT NULL,
    backoff_base_s INTEGER NOT NULL,
    backoff_max_s INTEGER,
    dead_letter_retention_s INTEGER
) WITHOUT ROWID;

CREATE TRIGGER __alkstore_death_notices_added AFTER INSERT ON __alkstore_death_notices BEGIN
    -- The payload of a notice is cast from text.
    SELECT RAISE(ABORT, 'alkstore: the encoding of the database must be UTF-8') WHERE CAST('a' AS BLOB) <> x'61';
    UPDATE __alkstore_meta SET value = 15 WHERE key = 'schema_version' AND value < 15;
END;

-- A trigger also serves enqueues from SQL and earlier releases. An imported job has no live row.
CREATE TRIGGER __alkstore_death_leaves_notice BEFORE INSERT ON __alkstore_dead_jobs
    WHEN EXISTS (SELECT 1 FROM __alkstore_death_notices WHERE queue = new.queue)
        AND EXISTS (SELECT 1 FROM __alkstore_jobs WHERE id = new.id)
BEGIN
    INSERT INTO __alkstore_jobs (id, queue, priority, run_at, created_at, visibility_timeout_s, max_attempts,
        backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, payload)
    SELECT (SELECT max((SELECT max(id) FROM __alkstore_jobs), id) + 1 FROM __alkstore_last_job),
        queue || ':deaths', 0, new.died_at, new.died_at, visibility_timeout_s, max_attempts,
        backoff_base_s, backoff_max_s, dead_letter_retention_s, new.headers,
        CAST('{"id":' || new.id || ',"attempts":' || new.attempts || ',"error":'
            || json_quote(coalesce(new.last_error, '')) || ',"payload":' || CAST(new.payload AS TEXT) || '}' AS BLOB)
    FROM __alkstore_death_notices WHERE queue = new.queue;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 15);
