-- Stop all processes older than 0.1.9 before this migration. It sets the schema version to 22, which 0.1.9 accepts, and
-- using a feature no longer raises it.

-- These triggers only raised the version.
DROP TRIGGER IF EXISTS __alkstore_cancel_requested;
DROP TRIGGER IF EXISTS __alkstore_cancelled_job_added;
DROP TRIGGER IF EXISTS __alkstore_fan_in_added;
DROP TRIGGER IF EXISTS __alkstore_group_rate_added;
DROP TRIGGER IF EXISTS __alkstore_masked_schedule_added;
DROP TRIGGER IF EXISTS __alkstore_masked_schedule_changed;
DROP TRIGGER IF EXISTS __alkstore_policy_added;
DROP TRIGGER IF EXISTS __alkstore_retry_policy_added;
DROP TRIGGER IF EXISTS __alkstore_schedule_backoff_added;
DROP TRIGGER IF EXISTS __alkstore_schedule_backoff_changed;
DROP TRIGGER IF EXISTS __alkstore_schedule_rules_added;
DROP TRIGGER IF EXISTS __alkstore_schedule_rules_changed;
DROP TRIGGER IF EXISTS __alkstore_signal_added;
DROP TRIGGER IF EXISTS __alkstore_step_added;
DROP TRIGGER IF EXISTS __alkstore_workflow_policy_added;

-- The remaining triggers lose the clauses that raised or read the version.
DROP TRIGGER __alkstore_death_notices_added;
CREATE TRIGGER __alkstore_death_notices_added AFTER INSERT ON __alkstore_death_notices BEGIN
    -- The payload of a notice is cast from text.
    SELECT RAISE(ABORT, 'alkstore: the encoding of the database must be UTF-8') WHERE CAST('a' AS BLOB) <> x'61';
END;

DROP TRIGGER __alkstore_grouped_next_run;
CREATE TRIGGER __alkstore_grouped_next_run AFTER INSERT ON __alkstore_next_runs
    WHEN new.group_key IS NOT NULL AND new.place IS NULL
BEGIN
    UPDATE __alkstore_next_runs
    SET place = (SELECT max(coalesce((SELECT max(id) FROM __alkstore_jobs), 0), id) FROM __alkstore_last_job)
    WHERE queue = new.queue AND unique_key = new.unique_key;
END;

DROP TRIGGER __alkstore_job_joins_group;
CREATE TRIGGER __alkstore_job_joins_group AFTER UPDATE OF group_key ON __alkstore_jobs
    WHEN new.group_key IS NOT NULL
BEGIN
    UPDATE __alkstore_jobs SET claim_expires_at = 'waiting', turn = NULL,
        joins_at = CASE WHEN run_at > created_at THEN run_at ELSE -9223372036854775808 END
    WHERE id = new.id;
    INSERT INTO __alkstore_group_checks SELECT queue, group_key, joins_at, max(run_at, created_at)
    FROM __alkstore_jobs WHERE id = new.id AND NOT EXISTS (SELECT 1 FROM __alkstore_group_checks
        WHERE queue = new.queue AND group_key = new.group_key AND due_at = joins_at);
END;

-- This one is unchanged. Triggers fire in the reverse order of their creation, and it must fire before the one above.
DROP TRIGGER __alkstore_job_leaves_group;
CREATE TRIGGER __alkstore_job_leaves_group AFTER UPDATE OF group_key ON __alkstore_jobs
    WHEN old.group_key IS NOT NULL AND NOT EXISTS (SELECT 1 FROM __alkstore_group_checks
        WHERE queue = old.queue AND group_key = old.group_key AND due_at = -9223372036854775808)
BEGIN
    INSERT INTO __alkstore_group_checks VALUES (old.queue, old.group_key, -9223372036854775808, new.created_at);
END;

DROP TRIGGER __alkstore_fan_in_job_gone;
CREATE TRIGGER __alkstore_fan_in_job_gone AFTER DELETE ON __alkstore_jobs
    WHEN coalesce(old.member_of, old.fan_in) IS NOT NULL
BEGIN
    INSERT INTO __alkstore_ended_members (fan_in, job, how, error, payload, output)
    SELECT fan_in.id, old.id, CASE
            WHEN dead.last_error = 'expired' AND old.expires_at <= dead.died_at THEN 'expired'
            WHEN dead.id IS NOT NULL THEN 'dead'
            WHEN typeof(old.claim_expires_at) = 'integer' THEN 'done' ELSE 'cancelled'
        END, dead.last_error, CASE WHEN dead.id IS NOT NULL OR typeof(old.claim_expires_at) <> 'integer' THEN old.payload END,
        -- The handler of an expired job may run until its lease ends, and compensations wait for that.
        CASE WHEN dead.last_error = 'expired' AND typeof(old.claim_expires_at) = 'integer' THEN CAST(old.claim_expires_at AS BLOB) END
    FROM __alkstore_fan_ins AS fan_in LEFT JOIN __alkstore_dead_jobs AS dead ON dead.id = old.id
    WHERE fan_in.id = old.member_of
        AND NOT EXISTS (SELECT 1 FROM __alkstore_ended_members WHERE fan_in = old.member_of AND job = old.id);
    UPDATE __alkstore_dead_jobs SET fan_in = old.fan_in WHERE old.fan_in IS NOT NULL AND id = old.id;
    INSERT INTO __alkstore_fan_in_checks SELECT coalesce(old.member_of, old.fan_in)
    WHERE NOT EXISTS (SELECT 1 FROM __alkstore_jobs WHERE member_of = coalesce(old.member_of, old.fan_in))
        AND NOT EXISTS (SELECT 1 FROM __alkstore_fan_in_checks WHERE fan_in = coalesce(old.member_of, old.fan_in));
    -- A compensation can be both a member and a follow-up.
    INSERT INTO __alkstore_fan_in_checks SELECT old.fan_in WHERE old.member_of IS NOT NULL AND old.fan_in IS NOT NULL
        AND NOT EXISTS (SELECT 1 FROM __alkstore_fan_in_checks WHERE fan_in = old.fan_in);
END;

DROP TRIGGER __alkstore_live_run_gone;
CREATE TRIGGER __alkstore_live_run_gone AFTER DELETE ON __alkstore_jobs WHEN old.run_id IS NOT NULL BEGIN
    INSERT INTO __alkstore_leave_run VALUES (old.run_id, old.id);
    UPDATE __alkstore_ended_members SET output = CAST(max(old.claim_expires_at, coalesce(CAST(output AS INTEGER), 0)) AS BLOB)
    WHERE old.run_id <> old.id AND old.member_of IS NULL AND typeof(old.claim_expires_at) = 'integer'
        AND job = old.run_id AND how IN ('dead', 'expired');
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value)
SELECT 'schema_version', max(coalesce(max(value), 0), 22) FROM __alkstore_meta WHERE key = 'schema_version';
INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 23);
