-- Sagas, and cancellation requests for plain jobs. The engine raises the version when a saga is first stored.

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
        CASE WHEN dead.last_error = 'expired' AND typeof(old.claim_expires_at) = 'integer'
            AND (SELECT value >= 20 FROM __alkstore_meta WHERE key = 'schema_version') THEN CAST(old.claim_expires_at AS BLOB) END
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

-- A requeued child has left its join, but compensations must still wait for its lease if it is deleted or
-- expires while it runs. We can't tell that from an ack here, so they wait in any case.
CREATE INDEX __alkstore_dead_members ON __alkstore_ended_members (job) WHERE how IN ('dead', 'expired');
DROP TRIGGER __alkstore_live_run_gone;
CREATE TRIGGER __alkstore_live_run_gone AFTER DELETE ON __alkstore_jobs WHEN old.run_id IS NOT NULL BEGIN
    INSERT INTO __alkstore_leave_run VALUES (old.run_id, old.id);
    UPDATE __alkstore_ended_members SET output = CAST(max(old.claim_expires_at, coalesce(CAST(output AS INTEGER), 0)) AS BLOB)
    WHERE old.run_id <> old.id AND old.member_of IS NULL AND typeof(old.claim_expires_at) = 'integer'
        AND job = old.run_id AND how IN ('dead', 'expired')
        AND (SELECT value >= 20 FROM __alkstore_meta WHERE key = 'schema_version');
END;

-- A requeue must know whether a job with a cancellation request has begun a workflow.
DROP TRIGGER __alkstore_job_died;
CREATE TRIGGER __alkstore_job_died AFTER INSERT ON __alkstore_dead_jobs BEGIN
    UPDATE __alkstore_dead_jobs SET progress = (SELECT progress FROM __alkstore_jobs WHERE id = new.id),
        is_plain_requeue = (SELECT has_begun IS NULL AND run_id IS NOT NULL FROM __alkstore_jobs WHERE id = new.id),
        -- SQL producers and older releases don't copy the history themselves.
        errors = coalesce(errors, (SELECT errors FROM __alkstore_jobs WHERE id = new.id))
    WHERE id = (SELECT id FROM __alkstore_jobs WHERE id = new.id
        AND (progress IS NOT NULL OR run_id IS NOT NULL OR new.errors IS NULL AND errors IS NOT NULL));
    DELETE FROM __alkstore_jobs WHERE id = new.id;
END;

-- A replacement must not inherit the requests of the job that it replaces.
CREATE TRIGGER __alkstore_job_replaced AFTER UPDATE OF payload ON __alkstore_jobs
    WHEN new.run_id IS NOT NULL AND new.has_begun IS NULL
BEGIN
    DELETE FROM __alkstore_signals WHERE run_id = new.run_id AND number < 0;
END;

CREATE INDEX __alkstore_done_jobs_keys ON __alkstore_done_jobs (queue, unique_key) WHERE unique_key IS NOT NULL;
CREATE INDEX __alkstore_cancelled_jobs_keys ON __alkstore_cancelled_jobs (queue, unique_key) WHERE unique_key IS NOT NULL;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 20);
