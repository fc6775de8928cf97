ALTER TABLE __alkstore_policies ADD COLUMN free_group_on_retry INTEGER NOT NULL DEFAULT 0;

CREATE TRIGGER __alkstore_retry_policy_added AFTER INSERT ON __alkstore_policies WHEN new.free_group_on_retry BEGIN
    UPDATE __alkstore_meta SET value = 22 WHERE key = 'schema_version' AND value < 22;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 22);
