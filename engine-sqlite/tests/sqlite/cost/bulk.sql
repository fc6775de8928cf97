-- Bulk data for the cost test. Each section inserts rows for all `numbers`.
--
-- The operations use the queues `q`, `ordered`, `rated` and `fair`. Jobs that they can't claim go into those
-- queues where possible. Names that start with `bulk` sort before theirs, so a scan has to pass them.

-- # setup
CREATE TEMP TABLE numbers (n, later DEFAULT 9000000000);
CREATE TEMP VIEW job (id, queue, priority, run_at, expires_at, state, group_key, joins_at, member_of, run_id, payload)
    AS SELECT 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0;
CREATE TEMP TRIGGER job_defaults INSTEAD OF INSERT ON job BEGIN
    INSERT INTO __alkstore_jobs (id, queue, priority, run_at, expires_at, claim_expires_at, group_key, joins_at,
        member_of, run_id, payload, turn, created_at, max_attempts, visibility_timeout_s, backoff_base_s)
    VALUES (new.id, new.queue, coalesce(new.priority, 0), coalesce(new.run_at, 1), new.expires_at, new.state,
        new.group_key, new.joins_at, new.member_of, new.run_id, coalesce(new.payload, x'31'),
        CASE new.state WHEN 'opened' THEN new.id END, 1, 3, 30, 5);
END;
UPDATE __alkstore_last_job SET id = 1000000;

-- # ready
INSERT INTO job (id, queue) SELECT n, 'bulk' FROM numbers;

-- # delayed
INSERT INTO job (id, queue, priority, run_at) SELECT n, 'q', n % 500, later + n FROM numbers;

-- # expiring
INSERT INTO job (id, queue, priority, run_at, expires_at) SELECT n, 'q', n % 200, later + n % 500, 2 * later FROM numbers;

-- # claimed
INSERT INTO job (id, queue, state, expires_at) SELECT n, 'bulk', later, later FROM numbers;

-- # grouped
INSERT INTO job (id, queue, state, group_key) SELECT n, 'bulk', 'opened', n FROM numbers;
INSERT INTO job (id, queue, state, group_key, run_at, joins_at)
SELECT 10000 + n, 'ordered', 'waiting', n, later, later FROM numbers WHERE n > 1;
INSERT INTO __alkstore_group_checks SELECT 'ordered', n, later, later FROM numbers;
INSERT INTO __alkstore_rated_groups SELECT 'bulk', n, later * 1000000 FROM numbers;

-- # snoozed
INSERT INTO job (id, queue, group_key, run_at) SELECT n, 'rated', 'g', later FROM numbers;

-- # sleeping
INSERT INTO job (id, queue, run_at, run_id) SELECT n, 'q', later, n FROM numbers;
INSERT INTO __alkstore_steps SELECT n, 1, 'nap', 'sleep', later, NULL, NULL, 0, NULL FROM numbers;
INSERT INTO __alkstore_suspensions SELECT n, 1, 0, n, 'q', 'nap', 1 FROM numbers;
INSERT INTO __alkstore_signals SELECT n, 1, 'q', 'early', 1, x'31' FROM numbers;
INSERT INTO __alkstore_requeued_runs SELECT 10000 + n, n FROM numbers;

-- # long workflow
INSERT INTO __alkstore_steps SELECT 1, n, n, 'step', NULL, 1, NULL, NULL, x'31' FROM numbers;
INSERT INTO __alkstore_signals SELECT 1, n, 'q', 'early', 1, x'31' FROM numbers;

-- # dead and done
INSERT INTO __alkstore_dead_jobs (id, queue, priority, run_at, attempts, max_attempts, created_at,
    visibility_timeout_s, backoff_base_s, payload, died_at, purge_at, group_key)
SELECT n, 'bulk', 0, 1, 1, 1, 1, 30, 5, x'31', 1, later, 'g' FROM numbers;
INSERT INTO __alkstore_done_jobs (id, queue, done_at, kept_until, priority, run_at, attempts, released,
    max_attempts, created_at, visibility_timeout_s, backoff_base_s, payload)
SELECT 10000 + n, 'ordered', 1, later, 0, 1, 1, 0, 1, 1, 30, 5, x'31' FROM numbers;

-- # cancelled
INSERT INTO __alkstore_cancelled_jobs (id, queue, run_id, done_at, kept_until, priority, run_at, attempts, released,
    max_attempts, created_at, visibility_timeout_s, backoff_base_s, payload)
SELECT n, 'fair', n, 1, later, 0, 1, 1, 0, 1, 1, 30, 5, x'31' FROM numbers;
INSERT INTO __alkstore_steps SELECT n, 1, 'nap', 'cancelled', 1, 1, NULL, NULL, x'31' FROM numbers;
INSERT INTO __alkstore_dead_jobs (id, queue, priority, run_at, attempts, max_attempts, created_at,
    visibility_timeout_s, backoff_base_s, payload, died_at, unique_key, run_id)
SELECT 10000 + n, 'fair', 0, 1, 1, 1, 1, 30, 5, x'31', 1, CASE WHEN n % 2 THEN 'k' ELSE n END, 10000 + n FROM numbers;
INSERT INTO __alkstore_signals SELECT 10000 + n, -1, 'fair', 'cancel', 1, x'31' FROM numbers;

-- # keys
INSERT INTO __alkstore_unique_keys SELECT 'q', n, n, 60, later FROM numbers;
INSERT INTO __alkstore_next_runs (queue, unique_key, unique_for_s, priority, run_at, max_attempts, created_at,
    visibility_timeout_s, backoff_base_s, payload)
SELECT 'q', n, 0, 0, 1, 3, 1, 30, 5, x'31' FROM numbers;

-- # fan-ins
INSERT INTO job (id, queue, state) SELECT n, 'q', 'waiting' FROM numbers;
INSERT INTO __alkstore_fan_ins SELECT n, n, 2, 'q', 'bulk', NULL FROM numbers;
INSERT INTO __alkstore_ended_members SELECT n, 10000 + n, 'done', NULL, x'31', NULL FROM numbers;

-- # members
INSERT INTO job (id, queue, member_of) SELECT 1 + n, 'bulk', 1 FROM numbers;
INSERT INTO __alkstore_ended_members SELECT 1, 10000 + n, 'done', NULL, x'31', NULL FROM numbers;

-- # streams
-- The events surround those of `s`, the stream that the operations use.
INSERT INTO __alkstore_streams SELECT n, CASE n WHEN 4 THEN 's' ELSE 'bulk' || n END, 0 FROM numbers;
INSERT INTO __alkstore_events SELECT ((1 + n % 2 * 4) << 40) + n, 1, NULL, x'31', NULL FROM numbers;
INSERT INTO __alkstore_offsets (stream, consumer, "offset") SELECT 'bulk1', n, 1 FROM numbers;
INSERT INTO __alkstore_consumer_failures SELECT 'bulk1', n, 1, 2, 1, 0, 'failed' FROM numbers;

-- # names
INSERT INTO __alkstore_locks (name, owner, expires_at) SELECT 'bulk' || n, 'o', later FROM numbers;
INSERT INTO __alkstore_topics SELECT 1, 'bulk' || n, later * 1000000 FROM numbers;
INSERT INTO __alkstore_policies (queue, claim_limit, hold_on_dead) SELECT 'bulk' || n, 1, 0 FROM numbers;
INSERT INTO __alkstore_paused_queues SELECT 'bulk' || n FROM numbers;
INSERT INTO __alkstore_death_notices SELECT 'bulk' || n, 30, 3, 5, NULL, NULL FROM numbers;
INSERT INTO __alkstore_worker_activity SELECT strftime('%s', 'now'), 1, 0, 0, 'bulk' || n, 'w' FROM numbers;
INSERT INTO __alkstore_queue_activity SELECT strftime('%s', 'now') / 60 * 60, 1, 0, 0, 'bulk' || n FROM numbers;
INSERT INTO __alkstore_schedules (name, spec, interval_s, next_at, queue, priority, max_attempts,
    visibility_timeout_s, backoff_base_s, payload, zone, planned_at, masked_interval_s, masked_next_at)
SELECT 'bulk' || n, '@daily', 9223372036854775807, 9223372036854775807, 'bulk', 0, 3, 30, 5, x'31', 'UTC', 1, 1, later
FROM numbers;

-- # large values
INSERT INTO job (id, queue, run_at, run_id, payload) SELECT n, 'bulk', later, n, zeroblob(300000) FROM numbers;
INSERT INTO __alkstore_steps SELECT n, 1, 'load', 'step', NULL, 1, NULL, NULL, zeroblob(300000) FROM numbers;
INSERT INTO __alkstore_signals SELECT n, 1, 'bulk', 'early', 1, zeroblob(300000) FROM numbers;
INSERT INTO __alkstore_ended_members SELECT n, n, 'done', NULL, zeroblob(300000), NULL FROM numbers;
INSERT INTO __alkstore_next_runs (queue, unique_key, unique_for_s, priority, run_at, max_attempts, created_at,
    visibility_timeout_s, backoff_base_s, payload)
SELECT 'bulk', n, 0, 0, 1, 3, 1, 30, 5, zeroblob(300000) FROM numbers;
INSERT INTO __alkstore_schedules (name, spec, interval_s, next_at, queue, priority, max_attempts,
    visibility_timeout_s, backoff_base_s, payload)
SELECT 'bulk' || n, '@every 9000000000s', later, later, 'bulk', 0, 3, 30, 5, zeroblob(300000) FROM numbers;
