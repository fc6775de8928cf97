-- The run of a job that has steps or signals. One that has begun counts as processing for its key.
ALTER TABLE __alkstore_jobs ADD run_id INTEGER;
ALTER TABLE __alkstore_jobs ADD has_begun INTEGER;
ALTER TABLE __alkstore_dead_jobs ADD run_id INTEGER;
ALTER TABLE __alkstore_done_jobs ADD run_id INTEGER;
-- The run that joins the members, in place of a follow-up.
ALTER TABLE __alkstore_fan_ins ADD run_id INTEGER;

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
) WITHOUT ROWID;

CREATE TABLE __alkstore_signals (
    run_id INTEGER NOT NULL,
    number INTEGER NOT NULL,
    queue TEXT NOT NULL,
    name TEXT NOT NULL,
    sent_at INTEGER NOT NULL,
    value BLOB NOT NULL,
    PRIMARY KEY (run_id, number)
) WITHOUT ROWID;

-- The runs whose job has another id than they have.
CREATE TABLE __alkstore_requeued_runs (
    id INTEGER PRIMARY KEY,
    job INTEGER NOT NULL
);

CREATE TRIGGER __alkstore_step_added AFTER INSERT ON __alkstore_steps WHEN new.number = 1 BEGIN
    UPDATE __alkstore_meta SET value = 17 WHERE key = 'schema_version' AND value < 17;
END;

CREATE TRIGGER __alkstore_signal_added AFTER INSERT ON __alkstore_signals BEGIN
    UPDATE __alkstore_meta SET value = 17 WHERE key = 'schema_version' AND value < 17;
END;

-- Follows the deletion of a run's job. The run goes too, unless the job has moved to the dead or the done ones.
CREATE VIEW __alkstore_leave_run (run_id, job) AS SELECT NULL, NULL WHERE false;

CREATE TRIGGER __alkstore_run_goes INSTEAD OF INSERT ON __alkstore_leave_run
    WHEN NOT EXISTS (SELECT 1 FROM __alkstore_dead_jobs WHERE id = new.job)
        AND NOT EXISTS (SELECT 1 FROM __alkstore_done_jobs WHERE id = new.job)
BEGIN
    INSERT INTO __alkstore_fan_in_checks SELECT DISTINCT fan_in FROM __alkstore_steps AS step
    WHERE run_id = new.run_id AND fan_in IS NOT NULL
        AND NOT EXISTS (SELECT 1 FROM __alkstore_fan_in_checks WHERE fan_in = step.fan_in);
    UPDATE __alkstore_fan_ins SET run_id = NULL
    WHERE id IN (SELECT fan_in FROM __alkstore_steps WHERE run_id = new.run_id AND fan_in IS NOT NULL);
    DELETE FROM __alkstore_steps WHERE run_id = new.run_id;
    DELETE FROM __alkstore_signals WHERE run_id = new.run_id;
    DELETE FROM __alkstore_requeued_runs WHERE id = new.run_id;
END;

CREATE TRIGGER __alkstore_run_stays INSTEAD OF INSERT ON __alkstore_leave_run BEGIN
    UPDATE __alkstore_dead_jobs SET run_id = new.run_id WHERE id = new.job;
    UPDATE __alkstore_done_jobs SET run_id = new.run_id WHERE id = new.job;
END;

CREATE TRIGGER __alkstore_live_run_gone AFTER DELETE ON __alkstore_jobs WHEN old.run_id IS NOT NULL BEGIN
    INSERT INTO __alkstore_leave_run VALUES (old.run_id, old.id);
END;

CREATE TRIGGER __alkstore_dead_run_gone AFTER DELETE ON __alkstore_dead_jobs WHEN old.run_id IS NOT NULL BEGIN
    INSERT INTO __alkstore_leave_run VALUES (old.run_id, old.id);
END;

CREATE TRIGGER __alkstore_done_run_gone AFTER DELETE ON __alkstore_done_jobs WHEN old.run_id IS NOT NULL BEGIN
    INSERT INTO __alkstore_leave_run VALUES (old.run_id, old.id);
END;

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

    -- A pending job is replaced. `changes()` counts the rows of this trigger's previous statement.
    UPDATE __alkstore_jobs SET payload = new.payload, priority = new.priority,
        run_at = CASE WHEN group_key = new.group_key AND new.run_at <= new.created_at
            AND joins_at BETWEEN -9223372036854775807 AND new.created_at THEN run_at ELSE new.run_at END,
        created_at = CASE WHEN group_key = new.group_key AND new.run_at <= new.created_at
            AND joins_at BETWEEN -9223372036854775807 AND new.created_at THEN created_at ELSE new.created_at END,
        expires_at = new.expires_at, max_attempts = new.max_attempts,
        visibility_timeout_s = new.visibility_timeout_s, backoff_base_s = new.backoff_base_s,
        backoff_max_s = new.backoff_max_s, dead_letter_retention_s = new.dead_letter_retention_s,
        headers = new.headers, released = released + attempts, attempts = 0, claimed_at = NULL,
        last_error = NULL, claim_expires_at = NULL, joins_at = NULL, turn = NULL, progress = NULL,
        group_key = new.group_key, place = CASE group_key WHEN new.group_key THEN coalesce(place, id) END
    WHERE new.on_conflict <> 'keep' AND typeof(claim_expires_at) <> 'integer' AND has_begun IS NULL
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    INSERT INTO __alkstore_replaced_job
    VALUES (changes(), new.queue, new.unique_key, new.unique_for_s, new.wake);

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

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 17);
