-- Attempts at the event after the offset `attempts_after`. They count only while that is the saved
-- offset, so a save need not reset them.
ALTER TABLE __alkstore_offsets ADD COLUMN attempts INTEGER;
ALTER TABLE __alkstore_offsets ADD COLUMN attempts_after INTEGER;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 4);
