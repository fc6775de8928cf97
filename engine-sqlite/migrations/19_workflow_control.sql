ALTER TABLE __alkstore_policies ADD resume_priority INTEGER;
ALTER TABLE __alkstore_policies ADD free_group_on_wait INTEGER NOT NULL DEFAULT 0;

CREATE TRIGGER __alkstore_workflow_policy_added AFTER INSERT ON __alkstore_policies
    WHEN new.resume_priority IS NOT NULL OR new.free_group_on_wait
BEGIN
    UPDATE __alkstore_meta SET value = 19 WHERE key = 'schema_version' AND value < 19;
END;

-- A cancellation request is a signal with a negative number.
CREATE TRIGGER __alkstore_cancel_requested AFTER INSERT ON __alkstore_signals WHEN new.number < 0 BEGIN
    UPDATE __alkstore_meta SET value = 19 WHERE key = 'schema_version' AND value < 19;
END;

-- Set if the job was requeued but never began a workflow.
ALTER TABLE __alkstore_dead_jobs ADD is_plain_requeue INTEGER NOT NULL DEFAULT 0;

DROP TRIGGER __alkstore_job_died;
CREATE TRIGGER __alkstore_job_died AFTER INSERT ON __alkstore_dead_jobs BEGIN
    UPDATE __alkstore_dead_jobs SET progress = (SELECT progress FROM __alkstore_jobs WHERE id = new.id),
        is_plain_requeue = (SELECT has_begun IS NULL AND coalesce(run_id, id) <> id FROM __alkstore_jobs WHERE id = new.id),
        -- SQL producers and older releases don't copy the history themselves.
        errors = coalesce(errors, (SELECT errors FROM __alkstore_jobs WHERE id = new.id))
    WHERE id = (SELECT id FROM __alkstore_jobs WHERE id = new.id
        AND (progress IS NOT NULL OR run_id <> id OR new.errors IS NULL AND errors IS NOT NULL));
    DELETE FROM __alkstore_jobs WHERE id = new.id;
END;

CREATE INDEX __alkstore_dead_jobs_keys ON __alkstore_dead_jobs (queue, unique_key) WHERE unique_key IS NOT NULL;

-- Cancelled jobs that `keep_done` retains. If they shared the table of done jobs, listing either
-- kind would need another index, which every ack would have to update.
CREATE TABLE __alkstore_cancelled_jobs (
    id INTEGER PRIMARY KEY,
    queue TEXT NOT NULL,
    run_id INTEGER,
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
    errors TEXT,
    payload BLOB NOT NULL
);

CREATE INDEX __alkstore_cancelled_jobs_kept ON __alkstore_cancelled_jobs (queue, kept_until);

CREATE TRIGGER __alkstore_cancelled_job_added AFTER INSERT ON __alkstore_cancelled_jobs BEGIN
    UPDATE __alkstore_meta SET value = 19 WHERE key = 'schema_version' AND value < 19;
END;

CREATE TRIGGER __alkstore_cancelled_run_gone AFTER DELETE ON __alkstore_cancelled_jobs WHEN old.run_id IS NOT NULL BEGIN
    INSERT INTO __alkstore_leave_run VALUES (old.run_id, old.id);
END;

-- Gives up the fan-ins of a workflow's joins, before its steps are deleted. The condition spares
-- workflows without joins the temporary tables that these statements need.
CREATE VIEW __alkstore_release_fan_ins (run_id) AS SELECT NULL WHERE false;

CREATE TRIGGER __alkstore_release_fan_ins_call INSTEAD OF INSERT ON __alkstore_release_fan_ins
    WHEN EXISTS (SELECT 1 FROM __alkstore_steps WHERE run_id = new.run_id AND fan_in IS NOT NULL)
BEGIN
    INSERT INTO __alkstore_fan_in_checks SELECT DISTINCT fan_in FROM __alkstore_steps AS step
    WHERE run_id = new.run_id AND fan_in IS NOT NULL
        AND NOT EXISTS (SELECT 1 FROM __alkstore_fan_in_checks WHERE fan_in = step.fan_in);
    UPDATE __alkstore_fan_ins SET run_id = NULL
    WHERE id IN (SELECT fan_in FROM __alkstore_steps WHERE run_id = new.run_id AND fan_in IS NOT NULL);
END;

-- One entry for each suspended workflow. `number` and `name` are those of its wait, and `claims` is
-- the job's claim count.
CREATE TABLE __alkstore_suspensions (
    run_id INTEGER PRIMARY KEY,
    number INTEGER NOT NULL,
    claims INTEGER NOT NULL,
    job INTEGER NOT NULL,
    queue TEXT NOT NULL,
    name TEXT NOT NULL,
    suspended_at INTEGER NOT NULL
) WITHOUT ROWID;

-- The entries that are missing, with an estimate of their times. Deleting a row from this view adds
-- it to the table.
CREATE VIEW __alkstore_unlisted_suspensions (run_id, number, claims, job, queue, name, suspended_at) AS
    SELECT step.run_id, step.number, step.suspended_by, job.id, job.queue, step.name, coalesce(
        (SELECT ended_at FROM __alkstore_steps WHERE run_id = step.run_id AND ended_at IS NOT NULL ORDER BY number DESC LIMIT 1),
        job.created_at)
    FROM __alkstore_steps AS step CROSS JOIN __alkstore_jobs AS job
    WHERE step.suspended_by IS NOT NULL
        AND job.id = coalesce((SELECT job FROM __alkstore_requeued_runs WHERE id = step.run_id), step.run_id)
        AND job.attempts + job.released = step.suspended_by
        AND NOT EXISTS (SELECT 1 FROM __alkstore_suspensions WHERE run_id = step.run_id AND claims = step.suspended_by);

CREATE TRIGGER __alkstore_list_suspension INSTEAD OF DELETE ON __alkstore_unlisted_suspensions BEGIN
    DELETE FROM __alkstore_suspensions WHERE run_id = old.run_id;
    INSERT OR IGNORE INTO __alkstore_suspensions
    VALUES (old.run_id, old.number, old.claims, old.job, old.queue, old.name, old.suspended_at);
END;

INSERT OR IGNORE INTO __alkstore_suspensions SELECT * FROM __alkstore_unlisted_suspensions;

CREATE INDEX __alkstore_suspensions_by_time ON __alkstore_suspensions (queue, suspended_at, run_id);
CREATE INDEX __alkstore_suspensions_by_name ON __alkstore_suspensions (queue, name, suspended_at, run_id);

-- These two triggers maintain the entries for older releases. SQLite compiles them into the upsert
-- that saves a step, so if they could abort, every step would pay for a statement journal. That rules
-- out function calls (except for coalesce) and a direct INSERT, whose OR IGNORE the upsert would
-- override with ABORT. Triggers fired by a DELETE keep their own conflict policy, so we insert through
-- the view's DELETE trigger.
CREATE TRIGGER __alkstore_step_suspends AFTER UPDATE OF suspended_by ON __alkstore_steps
    WHEN new.suspended_by IS NOT NULL
        AND NOT EXISTS (SELECT 1 FROM __alkstore_suspensions WHERE run_id = new.run_id AND claims = new.suspended_by)
BEGIN
    DELETE FROM __alkstore_unlisted_suspensions WHERE run_id = new.run_id AND number = new.number;
END;

CREATE TRIGGER __alkstore_step_resumes AFTER UPDATE OF suspended_by ON __alkstore_steps WHEN new.suspended_by IS NULL BEGIN
    DELETE FROM __alkstore_suspensions WHERE run_id = new.run_id;
END;

DROP TRIGGER __alkstore_run_goes;
CREATE TRIGGER __alkstore_run_goes INSTEAD OF INSERT ON __alkstore_leave_run
    WHEN NOT EXISTS (SELECT 1 FROM __alkstore_dead_jobs WHERE id = new.job)
        AND NOT EXISTS (SELECT 1 FROM __alkstore_done_jobs WHERE id = new.job)
        AND NOT EXISTS (SELECT 1 FROM __alkstore_cancelled_jobs WHERE id = new.job)
BEGIN
    INSERT INTO __alkstore_release_fan_ins VALUES (new.run_id);
    DELETE FROM __alkstore_steps WHERE run_id = new.run_id;
    DELETE FROM __alkstore_signals WHERE run_id = new.run_id;
    DELETE FROM __alkstore_requeued_runs WHERE id = new.run_id;
END;

DROP TRIGGER __alkstore_run_stays;
CREATE TRIGGER __alkstore_run_stays INSTEAD OF INSERT ON __alkstore_leave_run BEGIN
    DELETE FROM __alkstore_suspensions WHERE run_id = new.run_id AND job = new.job;
    UPDATE __alkstore_dead_jobs SET run_id = new.run_id WHERE id = new.job;
    UPDATE __alkstore_done_jobs SET run_id = new.run_id WHERE id = new.job;
    UPDATE __alkstore_cancelled_jobs SET run_id = new.run_id WHERE id = new.job;
END;

-- Commands, as specified by `Queues::apply_statement`. Like the SQL producers in migration 9, these
-- triggers keep to old syntax and don't rely on conflict clauses.
--
-- A refused step raises ROLLBACK. After ABORT, a caller that ignored the error could still commit
-- the step's other writes.
CREATE VIEW alkstore_apply (command) AS SELECT NULL WHERE 0;
CREATE TRIGGER __alkstore_apply_call INSTEAD OF INSERT ON alkstore_apply BEGIN
    SELECT CASE
        WHEN typeof(new.command) <> 'text' OR NOT json_valid(new.command) OR instr(CAST(new.command AS BLOB), x'00')
            THEN RAISE(ABORT, 'alkstore: command must be JSON text')
        WHEN json_type(new.command, '$.version') IS NOT 'integer' OR json_extract(new.command, '$.version') <> 1
            THEN CASE WHEN json_type(new.command, '$.step') IS NULL
                THEN RAISE(ABORT, 'alkstore: command must have version 1; if it is from a newer release, migrate the database')
                ELSE RAISE(ROLLBACK, 'alkstore: command must have version 1; if it is from a newer release, migrate the database') END
        WHEN NOT (SELECT count(*) = 2
                AND max(type IS CASE key WHEN 'jobs' THEN 'array' WHEN 'events' THEN 'array' WHEN 'step' THEN 'object' END)
            FROM json_each(new.command))
            THEN CASE WHEN json_type(new.command, '$.step') IS NULL
                THEN RAISE(ABORT, 'alkstore: command must have exactly one of jobs, events and step')
                ELSE RAISE(ROLLBACK, 'alkstore: command must have exactly one of jobs, events and step') END
    END;
    INSERT INTO __alkstore_command
    VALUES (json_extract(new.command, '$.jobs'), json_extract(new.command, '$.events'), json_extract(new.command, '$.step'));
END;

-- Exactly one column is set.
CREATE VIEW __alkstore_command (jobs, events, step) AS SELECT NULL, NULL, NULL WHERE 0;

-- A single job has its own trigger, because `INSERT ... SELECT` builds a temporary table.
CREATE TRIGGER __alkstore_command_one_job INSTEAD OF INSERT ON __alkstore_command WHEN json_array_length(new.jobs) = 1 BEGIN
    INSERT INTO __alkstore_command_job VALUES (CASE json_type(new.jobs, '$[0]') WHEN 'object' THEN json_extract(new.jobs, '$[0]') END);
END;
CREATE TRIGGER __alkstore_command_jobs INSTEAD OF INSERT ON __alkstore_command WHEN json_array_length(new.jobs) > 1 BEGIN
    INSERT INTO __alkstore_command_job SELECT CASE type WHEN 'object' THEN value END FROM json_each(new.jobs);
END;

CREATE VIEW __alkstore_command_job (job) AS SELECT NULL WHERE 0;
CREATE TRIGGER __alkstore_command_job_call INSTEAD OF INSERT ON __alkstore_command_job BEGIN
    SELECT RAISE(ABORT, 'alkstore: command must have jobs with the arguments of enqueue')
    WHERE json_type(new.job, '$.queue') IS NOT 'text' OR json_type(new.job, '$.payload') IS NOT 'text'
        OR json_remove(new.job, '$.queue', '$.payload', '$.headers', '$.delay_s', '$.run_at', '$.priority', '$.expires_s',
            '$.group_key', '$.visibility_timeout_s', '$.max_attempts', '$.backoff_base_s', '$.backoff_max_s',
            '$.dead_letter_retention_s', '$.unique_key', '$.on_conflict', '$.unique_for_s', '$.wake') <> '{}';
    INSERT INTO alkstore_enqueue (queue, payload, delay_s, run_at, priority, expires_s, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        on_conflict, unique_for_s, wake, group_key)
    VALUES (json_extract(new.job, '$.queue'), json_extract(new.job, '$.payload'), json_extract(new.job, '$.delay_s'),
        json_extract(new.job, '$.run_at'), json_extract(new.job, '$.priority'), json_extract(new.job, '$.expires_s'),
        json_extract(new.job, '$.max_attempts'), json_extract(new.job, '$.visibility_timeout_s'),
        json_extract(new.job, '$.backoff_base_s'), json_extract(new.job, '$.backoff_max_s'),
        json_extract(new.job, '$.dead_letter_retention_s'), json_extract(new.job, '$.headers'),
        json_extract(new.job, '$.unique_key'), json_extract(new.job, '$.on_conflict'), json_extract(new.job, '$.unique_for_s'),
        json_extract(new.job, '$.wake'), json_extract(new.job, '$.group_key'));
END;

CREATE TRIGGER __alkstore_command_events INSTEAD OF INSERT ON __alkstore_command WHEN new.events IS NOT NULL BEGIN
    SELECT RAISE(ABORT, 'alkstore: command must have events with the arguments of append') FROM json_each(new.events)
    WHERE CASE WHEN type <> 'object' THEN 1
        ELSE json_type(value, '$.stream') IS NOT 'text' OR json_type(value, '$.payload') IS NOT 'text'
            OR json_remove(value, '$.stream', '$.payload', '$.key', '$.headers', '$.wake') <> '{}' END;
    INSERT INTO alkstore_append (stream, payload, key, headers, wake)
    SELECT json_extract(value, '$.stream'), json_extract(value, '$.payload'), json_extract(value, '$.key'),
        json_extract(value, '$.headers'), json_extract(value, '$.wake')
    FROM json_each(new.events);
END;

CREATE TRIGGER __alkstore_command_step INSTEAD OF INSERT ON __alkstore_command WHEN new.step IS NOT NULL BEGIN
    SELECT RAISE(ROLLBACK, 'alkstore: command must have a step with a valid queue, job, claims, worker, number, name and value')
    WHERE (SELECT count(*) FROM json_each(new.step)) <> 7 OR 1 IS NOT (
        json_type(new.step, '$.queue') = 'text' AND json_type(new.step, '$.worker') = 'text'
        AND json_type(new.step, '$.job') = 'integer' AND json_type(new.step, '$.claims') = 'integer'
        AND json_type(new.step, '$.number') = 'integer' AND json_extract(new.step, '$.number') BETWEEN 1 AND 9223372036854775807
        AND json_type(new.step, '$.name') = 'text' AND length(CAST(json_extract(new.step, '$.name') AS BLOB)) BETWEEN 1 AND 255
        AND json_type(new.step, '$.value') = 'text' AND json_valid(json_extract(new.step, '$.value')));
    INSERT INTO __alkstore_check_text VALUES (json_extract(new.step, '$.name'));
    -- An expired lease is accepted, because the caller's write lock blocks heartbeats.
    INSERT INTO __alkstore_new_step VALUES (
        (SELECT coalesce(run_id, id) FROM __alkstore_jobs
        WHERE id = json_extract(new.step, '$.job') AND +queue = json_extract(new.step, '$.queue')
            AND attempts + released = json_extract(new.step, '$.claims') AND worker_id = json_extract(new.step, '$.worker')
            AND typeof(claim_expires_at) = 'integer'),
        json_extract(new.step, '$.job'), json_extract(new.step, '$.number'), json_extract(new.step, '$.name'),
        CAST(json_extract(new.step, '$.value') AS BLOB), CAST(strftime('%s', 'now') AS INTEGER));
END;

-- `run_id` is null if the claim was lost.
CREATE VIEW __alkstore_new_step (run_id, job, number, name, value, now) AS SELECT NULL, NULL, NULL, NULL, NULL, NULL WHERE 0;
CREATE TRIGGER __alkstore_new_step_call INSTEAD OF INSERT ON __alkstore_new_step BEGIN
    SELECT CASE
        WHEN new.run_id IS NULL
            THEN RAISE(ROLLBACK, 'alkstore: the claim is lost: the job was cancelled, has finished or has gone to another attempt')
        WHEN EXISTS (SELECT 1 FROM __alkstore_steps WHERE run_id = new.run_id AND number = new.number AND ended_at IS NOT NULL)
            THEN RAISE(ROLLBACK, 'alkstore: the step is already stored')
    END;
    -- A step that is being retried already has a row.
    DELETE FROM __alkstore_steps WHERE run_id = new.run_id AND number = new.number;
    DELETE FROM __alkstore_suspensions WHERE run_id = new.run_id;
    INSERT INTO __alkstore_steps (run_id, number, name, kind, ended_at, value)
    VALUES (new.run_id, new.number, new.name, 'step', new.now, new.value);
    UPDATE __alkstore_jobs SET run_id = new.run_id, has_begun = 1, released = released + attempts - 1, attempts = 1, last_error = NULL
    WHERE id = new.job AND (has_begun IS NULL OR attempts > 1 OR last_error IS NOT NULL);
    UPDATE __alkstore_jobs SET claim_expires_at = CAST(new.now + visibility_timeout_s AS INTEGER)
    WHERE id = new.job AND claim_expires_at - new.now <= visibility_timeout_s / 2;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 19);
