ALTER TABLE __alkstore_schedules ADD COLUMN backoff_max_s INTEGER;

-- Earlier releases would fire and export a schedule without the maximum of its retry delay.
CREATE TRIGGER __alkstore_schedule_backoff_added AFTER INSERT ON __alkstore_schedules
    WHEN new.backoff_max_s IS NOT NULL
BEGIN
    UPDATE __alkstore_meta SET value = 5 WHERE key = 'schema_version' AND value < 5;
END;
CREATE TRIGGER __alkstore_schedule_backoff_changed AFTER UPDATE OF backoff_max_s ON __alkstore_schedules
    WHEN new.backoff_max_s IS NOT NULL
BEGIN
    UPDATE __alkstore_meta SET value = 5 WHERE key = 'schema_version' AND value < 5;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 5);
