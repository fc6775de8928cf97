-- Unique jobs for inserts into `alkstore_enqueue`: the steps of `queue/unique.rs` and `queue/keys.rs`.

-- Settles a key whose job has ended: its next run starts, or it is free after `unique_for_s`.
CREATE VIEW __alkstore_settle_key (queue, unique_key, now) AS
    SELECT NULL, NULL, NULL WHERE 0;
CREATE TRIGGER __alkstore_settle_key_call INSTEAD OF INSERT ON __alkstore_settle_key
    WHEN EXISTS (SELECT 1 FROM __alkstore_ended_keys WHERE queue = new.queue AND key = new.unique_key)
BEGIN
    UPDATE __alkstore_unique_keys SET free_at = CAST(new.now + unique_for_s AS INTEGER)
    WHERE queue = new.queue AND key = new.unique_key;
    INSERT INTO __alkstore_new_job
    SELECT queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        NULL, NULL, NULL, group_key
    FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key;
    UPDATE __alkstore_jobs
    SET place = (SELECT place FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key)
    WHERE id = (SELECT max(id) FROM __alkstore_jobs)
        AND EXISTS (SELECT 1 FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key);
    UPDATE __alkstore_unique_keys SET job = (SELECT max(id) FROM __alkstore_jobs), free_at = NULL,
        unique_for_s = (SELECT unique_for_s FROM __alkstore_next_runs
            WHERE queue = new.queue AND unique_key = new.unique_key)
    WHERE queue = new.queue AND key = new.unique_key
        AND EXISTS (SELECT 1 FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key);
    DELETE FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key;
    DELETE FROM __alkstore_ended_keys WHERE queue = new.queue AND key = new.unique_key;
END;

-- Ends the job of a key if it has expired.
CREATE VIEW __alkstore_expire_key (queue, unique_key, now) AS
    SELECT NULL, NULL, NULL WHERE 0;
CREATE TRIGGER __alkstore_expire_key_call INSTEAD OF INSERT ON __alkstore_expire_key
    WHEN (SELECT expires_at <= new.now FROM __alkstore_jobs
        WHERE id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key))
BEGIN
    INSERT INTO __alkstore_dead_jobs (queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        id, attempts, released, worker_id, group_key, place, claimed_at, last_error, died_at, purge_at)
    SELECT queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        id, attempts, released, worker_id, group_key, place, claimed_at, 'expired', new.now,
        CAST(new.now + dead_letter_retention_s AS INTEGER)
    FROM __alkstore_jobs
    WHERE id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    INSERT INTO __alkstore_settle_key VALUES (new.queue, new.unique_key, new.now);
END;

-- Brings the key up to date. Then at most one of the three outcomes applies.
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

    -- A pending job is replaced. `changes()` counts the rows of this trigger's previous statement.
    UPDATE __alkstore_jobs SET payload = new.payload, priority = new.priority, run_at = new.run_at,
        created_at = new.created_at, expires_at = new.expires_at, max_attempts = new.max_attempts,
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

-- Completes a replacement. It has no new id that other processes would notice, so it marks the queue's topic.
CREATE VIEW __alkstore_replaced_job (is_replaced, queue, unique_key, unique_for_s, wake) AS
    SELECT NULL, NULL, NULL, NULL, NULL WHERE 0;
CREATE TRIGGER __alkstore_replaced_job_call INSTEAD OF INSERT ON __alkstore_replaced_job
    WHEN new.is_replaced
BEGIN
    DELETE FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key;
    UPDATE __alkstore_unique_keys SET unique_for_s = new.unique_for_s
    WHERE queue = new.queue AND key = new.unique_key;
    INSERT INTO __alkstore_topics (kind, name, version) SELECT 2, new.queue, 0
    WHERE new.wake AND NOT EXISTS (SELECT 1 FROM __alkstore_topics WHERE kind = 2 AND name = new.queue);
    UPDATE __alkstore_topics SET version = max(version + 1, strftime('%s', 'now') * 1000000)
    WHERE new.wake AND kind = 2 AND name = new.queue;
END;
