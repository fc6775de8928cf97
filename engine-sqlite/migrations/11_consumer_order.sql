-- A consumer by key keeps the queue of its name in order. Triggers do that for the policies of earlier releases too.
ALTER TABLE __alkstore_offsets ADD COLUMN by_key INTEGER NOT NULL DEFAULT 0;
CREATE TRIGGER __alkstore_policy_keeps_order AFTER INSERT ON __alkstore_policies
    WHEN EXISTS (SELECT 1 FROM __alkstore_offsets WHERE consumer = new.queue AND by_key)
BEGIN
    UPDATE __alkstore_policies SET group_limit = 1, hold_on_dead = 1 WHERE queue = new.queue;
END;
CREATE TRIGGER __alkstore_order_outlasts_policy AFTER DELETE ON __alkstore_policies
    WHEN EXISTS (SELECT 1 FROM __alkstore_offsets WHERE consumer = old.queue AND by_key)
BEGIN
    INSERT INTO __alkstore_policies (queue, group_limit, hold_on_dead) VALUES (old.queue, 1, 1);
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 11);
