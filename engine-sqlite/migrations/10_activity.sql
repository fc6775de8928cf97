-- Attempts of workers by minute and by worker. Exports leave them out, so no row raises the version.
CREATE TABLE __alkstore_queue_activity (
    minute_at INTEGER NOT NULL,
    done INTEGER NOT NULL,
    retried INTEGER NOT NULL,
    dead INTEGER NOT NULL,
    queue TEXT NOT NULL,
    PRIMARY KEY (minute_at, queue)
) WITHOUT ROWID;

CREATE TABLE __alkstore_worker_activity (
    recorded_at INTEGER NOT NULL,
    done INTEGER NOT NULL,
    retried INTEGER NOT NULL,
    dead INTEGER NOT NULL,
    queue TEXT NOT NULL,
    worker TEXT NOT NULL,
    PRIMARY KEY (queue, worker)
) WITHOUT ROWID;
CREATE INDEX __alkstore_worker_activity_by_time ON __alkstore_worker_activity (recorded_at);

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 10);
