-- The time at which a job with a place has joined its group. A requeued one has none.
ALTER TABLE __alkstore_jobs ADD COLUMN joined_at INTEGER;
CREATE TRIGGER __alkstore_job_keeps_place AFTER UPDATE OF place ON __alkstore_jobs
    WHEN (old.place IS NULL) <> (new.place IS NULL)
BEGIN
    UPDATE __alkstore_jobs SET joined_at = CASE WHEN new.place IS NOT NULL THEN old.created_at END WHERE id = new.id;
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
        AND typeof(claim_expires_at) <> 'integer' AND (group_key IS NOT new.group_key OR joins_at > new.created_at)
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key));
    UPDATE __alkstore_jobs SET joined_at = new.created_at, created_at = new.created_at
    WHERE new.on_conflict <> 'keep' AND new.group_key IS NOT NULL AND new.run_at <= new.created_at
        AND typeof(claim_expires_at) <> 'integer' AND (group_key IS NOT new.group_key OR joins_at > new.created_at)
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    UPDATE __alkstore_jobs SET place = (SELECT id FROM __alkstore_last_job), group_key = new.group_key
    WHERE new.on_conflict <> 'keep' AND new.group_key IS NOT NULL AND new.run_at <= new.created_at
        AND typeof(claim_expires_at) <> 'integer' AND (group_key IS NOT new.group_key OR joins_at > new.created_at)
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
    WHERE new.on_conflict <> 'keep' AND typeof(claim_expires_at) <> 'integer'
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    INSERT INTO __alkstore_replaced_job
    VALUES (changes(), new.queue, new.unique_key, new.unique_for_s, new.wake);

    -- A claimed job runs again.
    DELETE FROM __alkstore_next_runs
    WHERE new.on_conflict = 'run_again' AND queue = new.queue AND unique_key = new.unique_key;
    INSERT INTO __alkstore_next_runs (queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        unique_for_s, group_key)
    SELECT new.queue, new.payload, new.priority, new.run_at, new.created_at, new.expires_at,
        new.max_attempts, new.visibility_timeout_s, new.backoff_base_s, new.backoff_max_s,
        new.dead_letter_retention_s, new.headers, new.unique_key, new.unique_for_s, new.group_key
    FROM __alkstore_jobs WHERE new.on_conflict = 'run_again' AND typeof(claim_expires_at) = 'integer'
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

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 12);
