-- Queues whose jobs are not claimed.
CREATE TABLE __alkstore_paused_queues (
    queue TEXT PRIMARY KEY
) WITHOUT ROWID;
-- Lists the dead jobs of a queue by id.
CREATE INDEX __alkstore_dead_jobs_queue ON __alkstore_dead_jobs (queue);
-- Last boundary that has fired.
ALTER TABLE __alkstore_schedules ADD COLUMN fired_at INTEGER;

CREATE TABLE IF NOT EXISTS __alkstore_meta (
    key TEXT PRIMARY KEY, value INTEGER NOT NULL
) WITHOUT ROWID;
INSERT INTO __alkstore_meta (key, value) VALUES ('schema_version', 3)
    ON CONFLICT (key) DO UPDATE SET value = excluded.value;
