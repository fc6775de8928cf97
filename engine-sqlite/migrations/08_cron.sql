-- Cron schedules, and paused schedules. Their rows are masked: `next_at` and `interval_s` are the greatest
-- integer, which no runner of an earlier release fires or resets. The real values are in `masked_…`.
-- The constraint stops such a release from replacing a masked row.
ALTER TABLE __alkstore_schedules ADD COLUMN zone TEXT;
ALTER TABLE __alkstore_schedules ADD COLUMN catch_up TEXT;
ALTER TABLE __alkstore_schedules ADD COLUMN planned_at INTEGER;
ALTER TABLE __alkstore_schedules ADD COLUMN is_paused INTEGER NOT NULL DEFAULT 0;
ALTER TABLE __alkstore_schedules ADD COLUMN masked_interval_s INTEGER;
ALTER TABLE __alkstore_schedules ADD COLUMN masked_next_at INTEGER
    CONSTRAINT schedule_needs_a_later_release
    CHECK (masked_next_at IS NULL OR (next_at = 9223372036854775807 AND interval_s = 9223372036854775807));

CREATE INDEX __alkstore_schedules_cron_next ON __alkstore_schedules (masked_next_at, name)
    WHERE zone IS NOT NULL AND NOT is_paused;
CREATE INDEX __alkstore_schedules_cron_planned ON __alkstore_schedules (planned_at)
    WHERE zone IS NOT NULL AND NOT is_paused;

CREATE TRIGGER __alkstore_masked_schedule_added AFTER INSERT ON __alkstore_schedules
    WHEN new.masked_next_at IS NOT NULL
BEGIN
    UPDATE __alkstore_meta SET value = 8 WHERE key = 'schema_version' AND value < 8;
END;
CREATE TRIGGER __alkstore_masked_schedule_changed AFTER UPDATE ON __alkstore_schedules
    WHEN new.masked_next_at IS NOT NULL
BEGIN
    UPDATE __alkstore_meta SET value = 8 WHERE key = 'schema_version' AND value < 8;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 8);
