-- Pending jobs have an index for each kind, so that no claim reads jobs that it cannot take.
DROP INDEX IF EXISTS __alkstore_jobs_pending;
DROP INDEX IF EXISTS __alkstore_jobs_lifetime;
-- Ready at their enqueue, without an expiry.
CREATE INDEX IF NOT EXISTS __alkstore_jobs_ready
    ON __alkstore_jobs (queue, priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at;
-- Delayed, without an expiry: in the order of claims, and by the time at which they are due.
CREATE INDEX IF NOT EXISTS __alkstore_jobs_delayed
    ON __alkstore_jobs (queue, priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at;
CREATE INDEX IF NOT EXISTS __alkstore_jobs_due
    ON __alkstore_jobs (queue, run_at, priority, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at;
-- With an expiry, grouped by lifetime: the time from run_at to the expiry. In each group the
-- expired jobs come first. The bounds keep the difference within the range of integers.
CREATE INDEX IF NOT EXISTS __alkstore_jobs_ready_expiring
    ON __alkstore_jobs (queue, priority DESC, (min(max(expires_at, -2305843009213693952), 2305843009213693952)
        - min(max(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at;
CREATE INDEX IF NOT EXISTS __alkstore_jobs_delayed_expiring
    ON __alkstore_jobs (queue, priority DESC, (min(max(expires_at, -2305843009213693952), 2305843009213693952)
        - min(max(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at;
-- A release takes an attempt back. The job's number of claims, which never goes back, is the sum of
-- `attempts` and `released`.
ALTER TABLE __alkstore_jobs ADD COLUMN released INTEGER NOT NULL DEFAULT 0;
ALTER TABLE __alkstore_jobs ADD COLUMN backoff_max_s INTEGER;
ALTER TABLE __alkstore_jobs ADD COLUMN headers TEXT;
ALTER TABLE __alkstore_jobs ADD COLUMN unique_key TEXT;
ALTER TABLE __alkstore_dead_jobs ADD COLUMN released INTEGER NOT NULL DEFAULT 0;
ALTER TABLE __alkstore_dead_jobs ADD COLUMN backoff_max_s INTEGER;
ALTER TABLE __alkstore_dead_jobs ADD COLUMN headers TEXT;
ALTER TABLE __alkstore_dead_jobs ADD COLUMN unique_key TEXT;
ALTER TABLE __alkstore_events ADD COLUMN headers TEXT;

-- Keys of unique jobs. The row of a key names its live job, or the last one while the key stays
-- taken after its end.
CREATE TABLE __alkstore_unique_keys (
    queue TEXT NOT NULL,
    key TEXT NOT NULL,
    job INTEGER NOT NULL,
    unique_for_s INTEGER NOT NULL,
    -- Time from which the key is free; NULL while its job is live.
    free_at INTEGER,
    PRIMARY KEY (queue, key)
) WITHOUT ROWID;
CREATE INDEX __alkstore_unique_keys_kept
    ON __alkstore_unique_keys (queue, free_at)
    WHERE free_at IS NOT NULL;

-- Jobs that are enqueued when the job that has their key ends.
CREATE TABLE __alkstore_next_runs (
    queue TEXT NOT NULL,
    unique_key TEXT NOT NULL,
    unique_for_s INTEGER NOT NULL,
    priority INTEGER NOT NULL,
    run_at INTEGER NOT NULL,
    max_attempts INTEGER NOT NULL,
    created_at INTEGER NOT NULL,
    expires_at INTEGER,
    visibility_timeout_s INTEGER NOT NULL,
    backoff_base_s INTEGER NOT NULL,
    backoff_max_s INTEGER,
    dead_letter_retention_s INTEGER,
    headers TEXT,
    payload BLOB NOT NULL,
    PRIMARY KEY (queue, unique_key)
) WITHOUT ROWID;

-- Keys whose job has ended. The operation that ended it settles the key and deletes the row: a trigger
-- does not know the engine's clock. With a short trigger the ends of other jobs cost the same as
-- before.
CREATE TABLE __alkstore_ended_keys (
    queue TEXT NOT NULL,
    key TEXT NOT NULL,
    PRIMARY KEY (queue, key)
) WITHOUT ROWID;
CREATE TRIGGER __alkstore_unique_job_gone AFTER DELETE ON __alkstore_jobs
    WHEN old.unique_key IS NOT NULL
BEGIN
    INSERT OR IGNORE INTO __alkstore_ended_keys VALUES (old.queue, old.unique_key);
END;

CREATE TABLE IF NOT EXISTS __alkstore_meta (
    key TEXT PRIMARY KEY, value INTEGER NOT NULL
) WITHOUT ROWID;
INSERT INTO __alkstore_meta (key, value) VALUES ('schema_version', 2)
    ON CONFLICT (key) DO UPDATE SET value = excluded.value;
