-- The lease that led to the deadline `lease_end`. It is known only while that equals `expires_at`:
-- earlier releases renew a lock without these columns.
ALTER TABLE __alkstore_locks ADD COLUMN lease_s INTEGER;
ALTER TABLE __alkstore_locks ADD COLUMN lease_end INTEGER;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 6);
