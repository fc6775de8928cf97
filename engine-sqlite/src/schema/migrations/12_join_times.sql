-- The time at which a job with a place has joined its group. A requeued one has none.
ALTER TABLE __alkstore_jobs ADD COLUMN joined_at INTEGER;
CREATE TRIGGER __alkstore_job_keeps_place AFTER UPDATE OF place ON __alkstore_jobs
    WHEN (old.place IS NULL) <> (new.place IS NULL)
BEGIN
    UPDATE __alkstore_jobs SET joined_at = CASE WHEN new.place IS NOT NULL THEN old.created_at END WHERE id = new.id;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 12);
