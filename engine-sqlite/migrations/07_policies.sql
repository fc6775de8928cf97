-- Policies, groups, done jobs and progress.
CREATE TABLE __alkstore_policies (
    queue TEXT PRIMARY KEY,
    keep_done_s INTEGER,
    claim_limit INTEGER,
    rate INTEGER,
    period_ms INTEGER,
    burst INTEGER,
    group_limit INTEGER,
    hold_on_dead INTEGER NOT NULL,
    -- Time at which the rate allows the next claim, in microseconds.
    next_claim_us INTEGER NOT NULL DEFAULT 0
) WITHOUT ROWID;
CREATE TRIGGER __alkstore_policy_added AFTER INSERT ON __alkstore_policies BEGIN UPDATE __alkstore_meta SET value = 7 WHERE key = 'schema_version' AND value < 7; END;

-- Until its first claim, a grouped job is parked: its claim_expires_at is 'waiting' or 'opened'. A text sorts
-- after all numbers, so the job is in no index of pending jobs and never lapses.
ALTER TABLE __alkstore_jobs ADD COLUMN group_key TEXT;
ALTER TABLE __alkstore_jobs ADD COLUMN place INTEGER;
-- While it waits: the run_at of a delayed job, and otherwise the smallest number.
ALTER TABLE __alkstore_jobs ADD COLUMN joins_at INTEGER;
-- While it is opened: the time, and its position among the opened jobs of its priority.
ALTER TABLE __alkstore_jobs ADD COLUMN opened_at INTEGER;
ALTER TABLE __alkstore_jobs ADD COLUMN turn INTEGER;
ALTER TABLE __alkstore_jobs ADD COLUMN progress BLOB;
ALTER TABLE __alkstore_dead_jobs ADD COLUMN group_key TEXT;
ALTER TABLE __alkstore_dead_jobs ADD COLUMN place INTEGER;
ALTER TABLE __alkstore_next_runs ADD COLUMN group_key TEXT;
ALTER TABLE __alkstore_next_runs ADD COLUMN place INTEGER;
CREATE INDEX __alkstore_jobs_groups ON __alkstore_jobs (queue, group_key, joins_at, coalesce(place, id))
    WHERE group_key IS NOT NULL;
CREATE INDEX __alkstore_jobs_turns ON __alkstore_jobs (queue, priority DESC, turn) WHERE turn IS NOT NULL;
CREATE INDEX __alkstore_dead_jobs_groups ON __alkstore_dead_jobs (queue, group_key) WHERE group_key IS NOT NULL;

-- Groups in which a claim from due_at on must look for jobs to open.
CREATE TABLE __alkstore_group_checks (
    queue TEXT NOT NULL,
    group_key TEXT NOT NULL,
    due_at INTEGER NOT NULL,
    since INTEGER NOT NULL,
    PRIMARY KEY (queue, group_key, due_at)
) WITHOUT ROWID;
CREATE INDEX __alkstore_group_checks_due ON __alkstore_group_checks (queue, due_at, since);

-- Setting the group of a job makes it wait there. No trigger relies on a conflict, because the statement that
-- fires it can override the policy.
CREATE TRIGGER __alkstore_job_joins_group AFTER UPDATE OF group_key ON __alkstore_jobs
    WHEN new.group_key IS NOT NULL
BEGIN
    UPDATE __alkstore_jobs SET claim_expires_at = 'waiting', turn = NULL,
        joins_at = CASE WHEN run_at > created_at THEN run_at ELSE -9223372036854775808 END
    WHERE id = new.id;
    INSERT INTO __alkstore_group_checks SELECT queue, group_key, joins_at, max(run_at, created_at)
    FROM __alkstore_jobs WHERE id = new.id AND NOT EXISTS (SELECT 1 FROM __alkstore_group_checks
        WHERE queue = new.queue AND group_key = new.group_key AND due_at = joins_at);
    UPDATE __alkstore_meta SET value = 7 WHERE key = 'schema_version' AND value < 7;
END;
CREATE TRIGGER __alkstore_job_leaves_group AFTER UPDATE OF group_key ON __alkstore_jobs
    WHEN old.group_key IS NOT NULL AND NOT EXISTS (SELECT 1 FROM __alkstore_group_checks
        WHERE queue = old.queue AND group_key = old.group_key AND due_at = -9223372036854775808)
BEGIN
    INSERT INTO __alkstore_group_checks VALUES (old.queue, old.group_key, -9223372036854775808, new.created_at);
END;
CREATE TRIGGER __alkstore_grouped_job_gone AFTER DELETE ON __alkstore_jobs
    WHEN old.group_key IS NOT NULL AND NOT EXISTS (SELECT 1 FROM __alkstore_group_checks
        WHERE queue = old.queue AND group_key = old.group_key AND due_at = -9223372036854775808)
BEGIN
    INSERT INTO __alkstore_group_checks VALUES (old.queue, old.group_key, -9223372036854775808, strftime('%s', 'now'));
END;
CREATE TRIGGER __alkstore_grouped_dead_job_gone AFTER DELETE ON __alkstore_dead_jobs
    WHEN old.group_key IS NOT NULL AND NOT EXISTS (SELECT 1 FROM __alkstore_group_checks
        WHERE queue = old.queue AND group_key = old.group_key AND due_at = -9223372036854775808)
BEGIN
    INSERT INTO __alkstore_group_checks VALUES (old.queue, old.group_key, -9223372036854775808, strftime('%s', 'now'));
END;

-- A next run gets its id later, so its place is behind the newest job.
CREATE TRIGGER __alkstore_grouped_next_run AFTER INSERT ON __alkstore_next_runs
    WHEN new.group_key IS NOT NULL AND new.place IS NULL
BEGIN
    UPDATE __alkstore_next_runs
    SET place = (SELECT max(coalesce((SELECT max(id) FROM __alkstore_jobs), 0), id) FROM __alkstore_last_job)
    WHERE queue = new.queue AND unique_key = new.unique_key;
    UPDATE __alkstore_meta SET value = 7 WHERE key = 'schema_version' AND value < 7;
END;

CREATE TABLE __alkstore_done_jobs (
    id INTEGER PRIMARY KEY,
    queue TEXT NOT NULL,
    done_at INTEGER NOT NULL,
    kept_until INTEGER NOT NULL,
    priority INTEGER NOT NULL,
    run_at INTEGER NOT NULL,
    attempts INTEGER NOT NULL,
    released INTEGER NOT NULL,
    max_attempts INTEGER NOT NULL,
    worker_id TEXT,
    claimed_at INTEGER,
    created_at INTEGER NOT NULL,
    expires_at INTEGER,
    visibility_timeout_s INTEGER NOT NULL,
    backoff_base_s INTEGER NOT NULL,
    backoff_max_s INTEGER,
    dead_letter_retention_s INTEGER,
    unique_key TEXT,
    group_key TEXT,
    place INTEGER,
    headers TEXT,
    last_error TEXT,
    output BLOB,
    payload BLOB NOT NULL
);
CREATE INDEX __alkstore_done_jobs_kept ON __alkstore_done_jobs (queue, kept_until);
-- One statement moves a job here, as to dead storage.
CREATE TRIGGER __alkstore_job_done AFTER INSERT ON __alkstore_done_jobs BEGIN
    DELETE FROM __alkstore_jobs WHERE id = new.id;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 7);
