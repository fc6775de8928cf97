-- Schedules that skip a boundary while their last job is live, and interval schedules with a rule for missed
-- boundaries. Earlier releases would ignore both rules.
ALTER TABLE __alkstore_schedules ADD COLUMN skips_while_live INTEGER NOT NULL DEFAULT 0;

CREATE TRIGGER __alkstore_schedule_rules_added AFTER INSERT ON __alkstore_schedules
    WHEN new.skips_while_live OR (new.zone IS NULL AND new.catch_up IS NOT NULL)
BEGIN
    UPDATE __alkstore_meta SET value = 14 WHERE key = 'schema_version' AND value < 14;
END;
CREATE TRIGGER __alkstore_schedule_rules_changed AFTER UPDATE ON __alkstore_schedules
    WHEN new.skips_while_live OR (new.zone IS NULL AND new.catch_up IS NOT NULL)
BEGIN
    UPDATE __alkstore_meta SET value = 14 WHERE key = 'schema_version' AND value < 14;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 14);
