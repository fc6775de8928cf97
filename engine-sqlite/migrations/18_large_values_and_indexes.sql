-- A search in a WITHOUT ROWID table reads every row that it compares in full, so one large value slows
-- down its neighbours. Rebuild the tables that hold such values with a rowid and the same columns.

-- The rebuild would cascade into application rows that refer to these tables, so refuse in that case.
CREATE TABLE __alkstore_copy (
    referring_keys INTEGER CONSTRAINT turn_foreign_keys_off_for_this_migration CHECK (referring_keys = 0)
);
INSERT INTO __alkstore_copy
SELECT count(*) FROM sqlite_schema AS child, pragma_foreign_key_list(child.name) AS reference
WHERE child.type = 'table' AND (SELECT foreign_keys FROM pragma_foreign_keys) AND lower(reference."table") IN (
    '__alkstore_steps', '__alkstore_signals', '__alkstore_ended_members', '__alkstore_next_runs', '__alkstore_schedules'
);
DROP TABLE __alkstore_copy;

-- Without this setting, a rename would also rewrite every view and trigger that mentions the table.
PRAGMA legacy_alter_table = ON;

ALTER TABLE __alkstore_steps RENAME TO __alkstore_copy;
CREATE TABLE __alkstore_steps (
    run_id INTEGER NOT NULL,
    number INTEGER NOT NULL,
    name TEXT NOT NULL,
    kind TEXT NOT NULL,
    deadline INTEGER,
    ended_at INTEGER,
    fan_in INTEGER,
    suspended_by INTEGER,
    value BLOB,
    PRIMARY KEY (run_id, number)
);
INSERT INTO __alkstore_steps SELECT * FROM __alkstore_copy;
DROP TABLE __alkstore_copy;

CREATE TRIGGER __alkstore_step_added AFTER INSERT ON __alkstore_steps WHEN new.number = 1 BEGIN
    UPDATE __alkstore_meta SET value = 17 WHERE key = 'schema_version' AND value < 17;
END;

ALTER TABLE __alkstore_signals RENAME TO __alkstore_copy;
CREATE TABLE __alkstore_signals (
    run_id INTEGER NOT NULL,
    number INTEGER NOT NULL,
    queue TEXT NOT NULL,
    name TEXT NOT NULL,
    sent_at INTEGER NOT NULL,
    value BLOB NOT NULL,
    PRIMARY KEY (run_id, number)
);
INSERT INTO __alkstore_signals SELECT * FROM __alkstore_copy;
DROP TABLE __alkstore_copy;

CREATE TRIGGER __alkstore_signal_added AFTER INSERT ON __alkstore_signals BEGIN
    UPDATE __alkstore_meta SET value = 17 WHERE key = 'schema_version' AND value < 17;
END;

ALTER TABLE __alkstore_ended_members RENAME TO __alkstore_copy;
CREATE TABLE __alkstore_ended_members (
    fan_in INTEGER NOT NULL,
    job INTEGER NOT NULL,
    how TEXT NOT NULL,
    error TEXT,
    output BLOB,
    payload BLOB,
    PRIMARY KEY (fan_in, job)
);
INSERT INTO __alkstore_ended_members SELECT * FROM __alkstore_copy;
DROP TABLE __alkstore_copy;

ALTER TABLE __alkstore_next_runs RENAME TO __alkstore_copy;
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
    group_key TEXT,
    place INTEGER,
    PRIMARY KEY (queue, unique_key)
);
INSERT INTO __alkstore_next_runs SELECT * FROM __alkstore_copy;
DROP TABLE __alkstore_copy;

CREATE TRIGGER __alkstore_grouped_next_run AFTER INSERT ON __alkstore_next_runs
    WHEN new.group_key IS NOT NULL AND new.place IS NULL
BEGIN
    UPDATE __alkstore_next_runs
    SET place = (SELECT max(coalesce((SELECT max(id) FROM __alkstore_jobs), 0), id) FROM __alkstore_last_job)
    WHERE queue = new.queue AND unique_key = new.unique_key;
    UPDATE __alkstore_meta SET value = 7 WHERE key = 'schema_version' AND value < 7;
END;

ALTER TABLE __alkstore_schedules RENAME TO __alkstore_copy;
CREATE TABLE __alkstore_schedules (
    name TEXT NOT NULL PRIMARY KEY,
    spec TEXT NOT NULL,
    interval_s INTEGER NOT NULL,
    next_at INTEGER NOT NULL,
    queue TEXT NOT NULL,
    priority INTEGER NOT NULL,
    expires INTEGER,
    max_attempts INTEGER NOT NULL,
    visibility_timeout_s INTEGER NOT NULL,
    backoff_base_s INTEGER NOT NULL,
    dead_letter_retention_s INTEGER,
    payload BLOB NOT NULL,
    fired_at INTEGER,
    backoff_max_s INTEGER,
    zone TEXT,
    catch_up TEXT,
    planned_at INTEGER,
    is_paused INTEGER NOT NULL DEFAULT 0,
    masked_interval_s INTEGER,
    masked_next_at INTEGER
        CONSTRAINT schedule_needs_a_later_release
        CHECK (masked_next_at IS NULL OR (next_at = 9223372036854775807 AND interval_s = 9223372036854775807)),
    skips_while_live INTEGER NOT NULL DEFAULT 0
);
INSERT INTO __alkstore_schedules SELECT * FROM __alkstore_copy;
DROP TABLE __alkstore_copy;

PRAGMA legacy_alter_table = OFF;

-- The job's error history as a JSON array, or null if it has never failed.
ALTER TABLE __alkstore_jobs ADD errors TEXT;
ALTER TABLE __alkstore_dead_jobs ADD errors TEXT;
ALTER TABLE __alkstore_done_jobs ADD errors TEXT;

CREATE INDEX __alkstore_schedules_cron_next ON __alkstore_schedules (masked_next_at, name)
    WHERE zone IS NOT NULL AND NOT is_paused;

CREATE INDEX __alkstore_schedules_cron_planned ON __alkstore_schedules (planned_at)
    WHERE zone IS NOT NULL AND NOT is_paused;

CREATE INDEX __alkstore_schedules_next ON __alkstore_schedules (next_at, name);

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

-- Finds the next interval schedule without passing the cron and paused ones.
CREATE INDEX __alkstore_schedules_unmasked ON __alkstore_schedules (next_at) WHERE masked_next_at IS NULL;

-- For the triggers that keep a `by_key` consumer's queue ordered.
CREATE INDEX __alkstore_offsets_by_key ON __alkstore_offsets (consumer) WHERE by_key;

-- These two let a claim find jobs with an expiry without visiting each lifetime.
CREATE INDEX __alkstore_jobs_due_expiring
    ON __alkstore_jobs (queue, run_at, priority, expires_at)
    WHERE expires_at IS NOT NULL AND claim_expires_at IS NULL AND run_at > created_at;
CREATE INDEX __alkstore_jobs_ordered_expiring
    ON __alkstore_jobs (queue, (run_at > created_at), priority DESC, run_at, id)
    WHERE expires_at IS NOT NULL AND claim_expires_at IS NULL;

-- Counts a group's opened jobs without reading its snoozed and claimed ones.
CREATE INDEX __alkstore_jobs_opened ON __alkstore_jobs (queue, group_key) WHERE turn IS NOT NULL;

-- A job that an SQL producer replaces keeps its place in the queue.
DROP TRIGGER __alkstore_new_unique_job;
CREATE TRIGGER __alkstore_new_unique_job INSTEAD OF INSERT ON __alkstore_new_job
    WHEN new.on_conflict IS NOT NULL
BEGIN
    INSERT INTO __alkstore_check_name VALUES (new.unique_key);
    INSERT INTO __alkstore_settle_key VALUES (new.queue, new.unique_key, new.created_at);
    INSERT INTO __alkstore_expire_key VALUES (new.queue, new.unique_key, new.created_at);
    -- The run that follows may have expired, too.
    INSERT INTO __alkstore_expire_key VALUES (new.queue, new.unique_key, new.created_at);
    DELETE FROM __alkstore_unique_keys
    WHERE queue = new.queue AND key = new.unique_key AND free_at <= new.created_at;

    -- A job that is replaced without a delay joins its group now, unless it has joined before.
    UPDATE __alkstore_last_job SET id = max(coalesce((SELECT max(id) FROM __alkstore_jobs), 0), id) + 1
    WHERE EXISTS (SELECT 1 FROM __alkstore_jobs WHERE new.on_conflict <> 'keep' AND new.group_key IS NOT NULL AND new.run_at <= new.created_at
        AND typeof(claim_expires_at) <> 'integer' AND has_begun IS NULL AND (group_key IS NOT new.group_key OR joins_at > new.created_at)
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key));
    UPDATE __alkstore_jobs SET joined_at = new.created_at, created_at = new.created_at
    WHERE new.on_conflict <> 'keep' AND new.group_key IS NOT NULL AND new.run_at <= new.created_at
        AND typeof(claim_expires_at) <> 'integer' AND has_begun IS NULL AND (group_key IS NOT new.group_key OR joins_at > new.created_at)
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    UPDATE __alkstore_jobs SET place = (SELECT id FROM __alkstore_last_job), group_key = new.group_key
    WHERE new.on_conflict <> 'keep' AND new.group_key IS NOT NULL AND new.run_at <= new.created_at
        AND typeof(claim_expires_at) <> 'integer' AND has_begun IS NULL AND (group_key IS NOT new.group_key OR joins_at > new.created_at)
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);

    -- A pending job is replaced. If both jobs are ready, it keeps its run_at or its round-robin position.
    -- `changes()` counts the rows of this trigger's previous statement.
    UPDATE __alkstore_jobs SET payload = new.payload, priority = new.priority,
        run_at = CASE WHEN new.group_key IS NULL AND new.run_at <= new.created_at THEN min(run_at, new.run_at)
            WHEN group_key = new.group_key AND new.run_at <= new.created_at
            AND joins_at BETWEEN -9223372036854775807 AND new.created_at THEN run_at ELSE new.run_at END,
        created_at = CASE WHEN group_key = new.group_key AND new.run_at <= new.created_at
            AND joins_at BETWEEN -9223372036854775807 AND new.created_at THEN created_at ELSE new.created_at END,
        expires_at = new.expires_at, max_attempts = new.max_attempts,
        visibility_timeout_s = new.visibility_timeout_s, backoff_base_s = new.backoff_base_s,
        backoff_max_s = new.backoff_max_s, dead_letter_retention_s = new.dead_letter_retention_s,
        headers = new.headers, released = released + attempts, attempts = 0, claimed_at = NULL,
        last_error = NULL, errors = NULL, progress = NULL,
        turn = CASE WHEN group_key = new.group_key AND priority = new.priority AND new.run_at <= new.created_at THEN turn END,
        place = CASE group_key WHEN new.group_key THEN coalesce(place, id) END
    WHERE new.on_conflict <> 'keep' AND typeof(claim_expires_at) <> 'integer' AND has_begun IS NULL
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    INSERT INTO __alkstore_replaced_job
    VALUES (changes(), new.queue, new.unique_key, new.unique_for_s, new.wake);
    -- Assigning group_key parks the job in its group, so skip a job that has kept its position.
    UPDATE __alkstore_jobs SET claim_expires_at = NULL, joins_at = NULL, group_key = new.group_key
    WHERE new.on_conflict <> 'keep' AND typeof(claim_expires_at) <> 'integer' AND has_begun IS NULL AND turn IS NULL
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);

    -- A job that is claimed, or has begun its run, runs again.
    DELETE FROM __alkstore_next_runs
    WHERE new.on_conflict = 'run_again' AND queue = new.queue AND unique_key = new.unique_key;
    INSERT INTO __alkstore_next_runs (queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        unique_for_s, group_key)
    SELECT new.queue, new.payload, new.priority, new.run_at, new.created_at, new.expires_at,
        new.max_attempts, new.visibility_timeout_s, new.backoff_base_s, new.backoff_max_s,
        new.dead_letter_retention_s, new.headers, new.unique_key, new.unique_for_s, new.group_key
    FROM __alkstore_jobs WHERE new.on_conflict = 'run_again' AND (typeof(claim_expires_at) = 'integer' OR has_begun)
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);

    -- A free key gets a new job.
    INSERT INTO __alkstore_new_job
    SELECT new.queue, new.payload, new.priority, new.run_at, new.created_at, new.expires_at,
        new.max_attempts, new.visibility_timeout_s, new.backoff_base_s, new.backoff_max_s,
        new.dead_letter_retention_s, new.headers, new.unique_key, NULL, NULL, NULL, new.group_key
    WHERE NOT EXISTS (SELECT 1 FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    INSERT INTO __alkstore_unique_keys (queue, key, job, unique_for_s)
    SELECT new.queue, new.unique_key, (SELECT max(id) FROM __alkstore_jobs), new.unique_for_s
    WHERE NOT EXISTS (SELECT 1 FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 18);
