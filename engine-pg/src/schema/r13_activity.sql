-- Attempts of workers by minute and by worker. Exports leave them out, so no row raises the version.
CREATE TABLE {schema}.queue_activity (
    minute_at bigint NOT NULL,
    done bigint NOT NULL,
    retried bigint NOT NULL,
    dead bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    PRIMARY KEY (minute_at, queue)
) WITH (vacuum_truncate = false);

CREATE TABLE {schema}.worker_activity (
    recorded_at bigint NOT NULL,
    done bigint NOT NULL,
    retried bigint NOT NULL,
    dead bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    worker text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue, worker)
) WITH (vacuum_truncate = false);
CREATE INDEX worker_activity_by_time ON {schema}.worker_activity (recorded_at);
