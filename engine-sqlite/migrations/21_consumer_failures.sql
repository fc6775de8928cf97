-- Each consumer's latest failing event. A row counts only while `after_offset` is the saved offset, so a save
-- need not delete it.
CREATE TABLE __alkstore_consumer_failures (
    stream TEXT NOT NULL,
    consumer TEXT NOT NULL,
    after_offset INTEGER NOT NULL,
    event INTEGER NOT NULL,
    attempts INTEGER NOT NULL,
    since INTEGER NOT NULL,
    error TEXT NOT NULL,
    PRIMARY KEY (stream, consumer)
) WITHOUT ROWID;

-- A rewind also resets `attempts`. Watching that column keeps the trigger out of the statements that save an offset.
CREATE TRIGGER __alkstore_consumer_rewound AFTER UPDATE OF attempts ON __alkstore_offsets
    WHEN new."offset" < old."offset"
BEGIN
    DELETE FROM __alkstore_consumer_failures WHERE stream = old.stream AND consumer = old.consumer;
END;
CREATE TRIGGER __alkstore_consumer_gone AFTER DELETE ON __alkstore_offsets BEGIN
    DELETE FROM __alkstore_consumer_failures WHERE stream = old.stream AND consumer = old.consumer;
END;

-- A dead workflow keeps its key's row, to show that the key hasn't been used since.
CREATE TRIGGER __alkstore_dead_key_gone AFTER DELETE ON __alkstore_dead_jobs WHEN old.unique_key IS NOT NULL BEGIN
    DELETE FROM __alkstore_unique_keys
    WHERE queue = old.queue AND key = old.unique_key AND job = old.id AND +free_at = -9223372036854775808;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 21);
