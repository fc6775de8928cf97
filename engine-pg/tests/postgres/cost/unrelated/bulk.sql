-- Bulk data that none of the operations needs to read.

-- Not a temporary table, because creating its schema would invalidate every session's cached plans.
CREATE TABLE numbers (n int, base bigint, name text);

CREATE PROCEDURE add_ready(jobs int) LANGUAGE sql AS $$
    INSERT INTO alkstore.jobs (queue, priority, run_at, created_at, max_attempts, visibility_timeout_s, backoff_base_s, payload)
    SELECT 'other', 0, n, n, 3, 300, 5, '0' FROM generate_series(1, jobs) AS n;
$$;

CREATE PROCEDURE add_delayed(jobs int) LANGUAGE sql AS $$
    INSERT INTO alkstore.jobs (queue, priority, run_at, created_at, max_attempts, visibility_timeout_s, backoff_base_s, payload)
    SELECT 'work', 0, 90000000000, n, 3, 300, 5, '0' FROM generate_series(1, jobs) AS n;
$$;

-- Leaves tables with pages but no rows, which the planner costs differently from new ones.
CREATE PROCEDURE delete_work() LANGUAGE sql AS $$
    DELETE FROM alkstore.jobs;
    DELETE FROM alkstore.dead_jobs;
    DELETE FROM alkstore.done_jobs;
    DELETE FROM alkstore.unique_keys;
    DELETE FROM alkstore.next_runs;
    DELETE FROM alkstore.rated_groups;
    DELETE FROM alkstore.fan_ins;
    DELETE FROM alkstore.ended_members;
    DELETE FROM alkstore.steps;
    DELETE FROM alkstore.signals;
    DELETE FROM alkstore.suspensions;
    DELETE FROM alkstore.requeued_runs;
    DELETE FROM alkstore.events;
    DELETE FROM alkstore.staged_events;
    DELETE FROM alkstore.locks;
    DELETE FROM alkstore.schedules;
    DELETE FROM alkstore.group_checks;
$$;

-- Adds one row of every kind for each number in the range. The kinds are interleaved, so that a scan
-- of any one kind touches many pages.
CREATE PROCEDURE add_bulk(first int, last int) LANGUAGE plpgsql SET search_path = alkstore, public AS $$
DECLARE
    far constant bigint := 90000000000;
    at_once constant bigint := -9223372036854775808;
    never constant bigint := 9223372036854775807;
    waiting constant bigint := never - 1;
    opened constant bigint := never - 2;
    padding constant text := repeat('x', 100);
BEGIN
    DELETE FROM numbers;
    INSERT INTO numbers
    SELECT n, nextval('jobs_id_seq') AS base, 'other ' || md5(n::text) AS name FROM generate_series(first, last) AS n;

    INSERT INTO jobs (id, queue, run_at, expires_at, claim_expires_at, group_key, joins_at, turn, opened_at, worker_id,
        unique_key, fan_in, member_of, run_id, has_begun, priority, created_at, max_attempts, visibility_timeout_s, backoff_base_s, payload)
    OVERRIDING SYSTEM VALUE
    SELECT base + nth, queue, run_at, expires_at, state, group_key,
        CASE kind WHEN 'grouped' THEN at_once END, CASE kind WHEN 'opened' THEN base END, CASE kind WHEN 'opened' THEN n END,
        CASE WHEN state < opened THEN 'w' END, CASE kind WHEN 'delayed' THEN name END,
        CASE kind WHEN 'follow-up' THEN base END, CASE kind WHEN 'member' THEN base END,
        CASE kind WHEN 'sleeping' THEN base + nth END, CASE kind WHEN 'sleeping' THEN true END, 0, n, 3, 300, 5, '0'
    FROM numbers, LATERAL (VALUES
        (0, 'follow-up', 'other', n, NULL, waiting, NULL),
        (1, 'sleeping', 'flows', far + n, NULL, NULL, NULL),
        (2, 'delayed', 'work', far + n, NULL, NULL, NULL),
        (3, 'member', 'other', n, NULL, NULL, NULL),
        (4, 'due', 'other', n + 1, NULL, NULL, NULL),
        (5, 'expiring', 'other', n, far + n, NULL, NULL),
        (6, 'expired', 'other', n + 1, n + 2, NULL, NULL),
        (7, 'claimed', 'flows', n, NULL, far, NULL),
        (8, 'lease expired', 'other', n, NULL, n, NULL),
        (9, 'grouped', 'other', n, NULL, waiting, name),
        (10, 'opened', 'other', n, NULL, opened, name),
        (11, 'delayed and expiring', 'work', far + n % 500, 2 * far, NULL, NULL),
        (12, 'delayed and expiring', 'groups', far + n % 500, 2 * far, NULL, NULL),
        (13, 'snoozed', 'rated', far, NULL, NULL, 'a'),
        (14, 'grouped', 'groups', n, NULL, waiting, name)
    ) AS kinds (nth, kind, queue, run_at, expires_at, state, group_key) ORDER BY 1;

    INSERT INTO dead_jobs (id, queue, group_key, unique_key, purge_at, priority, run_at, attempts, max_attempts, created_at,
        visibility_timeout_s, backoff_base_s, died_at, payload)
    SELECT base + nth, queue, name, name, purge_at, 0, n, 3, 3, n, 300, 5, n, '0'
    FROM numbers, (VALUES (20, 'other', 1), (21, 'work', far), (22, 'groups', far)) AS kinds (nth, queue, purge_at) ORDER BY 1;
    INSERT INTO done_jobs (id, queue, is_cancelled, kept_until, done_at, priority, run_at, attempts, released, max_attempts, created_at,
        visibility_timeout_s, backoff_base_s, payload)
    SELECT base + nth, queue, nullif(nth > 31, false), kept_until, n, 0, n, 1, 0, 3, n, 300, 5, '0'
    FROM numbers, (VALUES (30, 'other', 1), (31, 'groups', far), (32, 'other', far)) AS kinds (nth, queue, kept_until) ORDER BY 1;

    INSERT INTO unique_keys (job, unique_for_s, queue, key) SELECT base + 2, 0, 'work', name FROM numbers;
    INSERT INTO unique_keys (job, unique_for_s, free_at, queue, key) SELECT base + 21, far, far, 'work', name || ' ended' FROM numbers;
    INSERT INTO next_runs (priority, run_at, max_attempts, created_at, visibility_timeout_s, backoff_base_s, queue, key, payload)
    SELECT 0, n, 3, n, 300, 5, 'work', name, '0' FROM numbers;
    INSERT INTO group_checks (queue, group_key, due_at, since) SELECT 'other', name || padding, at_once, n FROM numbers;
    INSERT INTO group_checks (queue, group_key, due_at, since) SELECT 'groups', name, far, far FROM numbers;
    INSERT INTO rated_groups (next_claim_us, queue, group_key) SELECT n, 'other', name FROM numbers;
    INSERT INTO policies (queue, hold_on_dead, interval_us) SELECT name, false, 1 FROM numbers;
    INSERT INTO group_rates SELECT name, 1, 1, 1, 1 FROM numbers;
    INSERT INTO workflow_policies SELECT name || padding, 1, true FROM numbers;
    INSERT INTO paused_queues SELECT name || padding FROM numbers;

    INSERT INTO fan_ins (id, job, members, queue, member_queue) SELECT base, base, 2, 'other', padding FROM numbers;
    INSERT INTO ended_members (fan_in, job, how, error) SELECT base, base + 20, 'dead', padding FROM numbers;
    INSERT INTO steps (run_id, number, name, kind, value)
    SELECT base + 1, 2, name, 'step', repeat(padding, CASE n % 100 WHEN 0 THEN 5000 ELSE 1 END)::bytea FROM numbers;
    INSERT INTO suspensions SELECT base + 1, base + 1, 0, 2, n, 'flows', name || padding FROM numbers;
    INSERT INTO signals SELECT base + 1, base, n, 'flows', padding, '0' FROM numbers;
    INSERT INTO requeued_runs SELECT base + 40 + nth, base + 1 FROM numbers, generate_series(1, 3) AS nth;

    INSERT INTO early_signals SELECT base + 1, 1 FROM numbers;
    INSERT INTO streams (name, head) SELECT name, 0 FROM numbers;
    INSERT INTO events (stream, "offset", created_at, key, payload) SELECT 0, n, n, padding, '0' FROM numbers;
    INSERT INTO staged_events (created_at, stream, key, payload) SELECT n, 'other', padding, '0' FROM numbers;
    INSERT INTO offsets ("offset", stream, consumer) SELECT 1, 'other', name FROM numbers;
    INSERT INTO consumer_failures SELECT 1, 2, 1, 0, 'other', name, 'failed' FROM numbers;
    INSERT INTO locks (name, owner, expires_at) SELECT name, 'w', far FROM numbers;
    INSERT INTO schedules (name, spec, interval_s, next_at, masked_interval_s, masked_next_at, zone, planned_at,
        queue, priority, max_attempts, visibility_timeout_s, backoff_base_s, payload)
    SELECT name || spec, kinds.*, 'other', 0, 3, 300, 5, '0' FROM numbers, (VALUES
        ('@every 25000000h', far, far, NULL, NULL, NULL, NULL), ('0 0 1 1 *', never, never, 0, far, 'UTC', 1)
    ) AS kinds (spec);
    INSERT INTO worker_activity SELECT extract(epoch FROM now()), 1, 0, 0, name, padding FROM numbers;
    INSERT INTO queue_activity SELECT extract(epoch FROM now()), 1, 0, 0, name || padding FROM numbers;
END
$$;
