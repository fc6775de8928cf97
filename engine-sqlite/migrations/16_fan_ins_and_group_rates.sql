-- The fan-in of which a job is a member, and the one of which it is the follow-up. That is parked as 'waiting' until its
-- members have ended. If it has a group, its joins_at is the greatest number meanwhile.
ALTER TABLE __alkstore_jobs ADD member_of INTEGER;
ALTER TABLE __alkstore_jobs ADD fan_in INTEGER;
ALTER TABLE __alkstore_dead_jobs ADD fan_in INTEGER;
CREATE INDEX __alkstore_jobs_members ON __alkstore_jobs (member_of) WHERE member_of IS NOT NULL;

CREATE TABLE __alkstore_fan_ins (
    id INTEGER PRIMARY KEY,
    job INTEGER NOT NULL UNIQUE,
    members INTEGER NOT NULL,
    queue TEXT NOT NULL,
    member_queue TEXT NOT NULL
);

CREATE TABLE __alkstore_ended_members (
    fan_in INTEGER NOT NULL,
    job INTEGER NOT NULL,
    how TEXT NOT NULL,
    error TEXT,
    output BLOB,
    payload BLOB,
    PRIMARY KEY (fan_in, job)
) WITHOUT ROWID;

-- The fan-ins whose last member or whose follow-up has gone.
CREATE TABLE __alkstore_fan_in_checks (
    fan_in INTEGER PRIMARY KEY
);

CREATE TRIGGER __alkstore_fan_in_added AFTER INSERT ON __alkstore_fan_ins BEGIN
    UPDATE __alkstore_meta SET value = 16 WHERE key = 'schema_version' AND value < 16;
END;

-- The engine stores a cancel, and an ack with an output, before it deletes the member.
CREATE TRIGGER __alkstore_fan_in_job_gone AFTER DELETE ON __alkstore_jobs
    WHEN coalesce(old.member_of, old.fan_in) IS NOT NULL
BEGIN
    INSERT INTO __alkstore_ended_members (fan_in, job, how, error, payload)
    SELECT fan_in.id, old.id, CASE
            WHEN dead.last_error = 'expired' AND old.expires_at <= dead.died_at THEN 'expired'
            WHEN dead.id IS NOT NULL THEN 'dead'
            WHEN typeof(old.claim_expires_at) = 'integer' THEN 'done' ELSE 'cancelled'
        END, dead.last_error, CASE WHEN dead.id IS NOT NULL OR typeof(old.claim_expires_at) <> 'integer' THEN old.payload END
    FROM __alkstore_fan_ins AS fan_in LEFT JOIN __alkstore_dead_jobs AS dead ON dead.id = old.id
    WHERE fan_in.id = old.member_of
        AND NOT EXISTS (SELECT 1 FROM __alkstore_ended_members WHERE fan_in = old.member_of AND job = old.id);
    UPDATE __alkstore_dead_jobs SET fan_in = old.fan_in WHERE old.fan_in IS NOT NULL AND id = old.id;
    INSERT INTO __alkstore_fan_in_checks SELECT coalesce(old.member_of, old.fan_in)
    WHERE NOT EXISTS (SELECT 1 FROM __alkstore_jobs WHERE member_of = coalesce(old.member_of, old.fan_in))
        AND NOT EXISTS (SELECT 1 FROM __alkstore_fan_in_checks WHERE fan_in = coalesce(old.member_of, old.fan_in));
END;

CREATE TRIGGER __alkstore_dead_follow_up_gone AFTER DELETE ON __alkstore_dead_jobs
    WHEN old.fan_in IS NOT NULL AND NOT EXISTS (SELECT 1 FROM __alkstore_fan_in_checks WHERE fan_in = old.fan_in)
BEGIN
    INSERT INTO __alkstore_fan_in_checks VALUES (old.fan_in);
END;

ALTER TABLE __alkstore_policies ADD group_rate INTEGER;
ALTER TABLE __alkstore_policies ADD group_period_ms INTEGER;

CREATE TRIGGER __alkstore_group_rate_added AFTER INSERT ON __alkstore_policies WHEN new.group_rate IS NOT NULL BEGIN
    UPDATE __alkstore_meta SET value = 16 WHERE key = 'schema_version' AND value < 16;
END;

-- The groups that must wait for their rate, and the time of their next claim in microseconds.
CREATE TABLE __alkstore_rated_groups (
    queue TEXT NOT NULL,
    group_key TEXT NOT NULL,
    next_claim_us INTEGER NOT NULL,
    PRIMARY KEY (queue, group_key)
) WITHOUT ROWID;
CREATE INDEX __alkstore_rated_groups_due ON __alkstore_rated_groups (queue, next_claim_us);

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 16);
