-- The tables, indexes and sequences of a new database. `autovacuum.sql`, `functions/` and `triggers.sql` follow.
-- Existing databases reach the same schema through `migrations/`, so columns are in the
-- order in which they were added.
--
-- Conventions:
--
-- - Times (`*_at`) are Unix seconds. Other units are in the name: `_s`, `_ms` or `_us`.
-- - Names use the "C" collation, so an operating system upgrade can't corrupt their indexes.
-- - Many indexes start with a hash of the queue's name, which is faster to compare. It also keeps
--   the planner from choosing an index that was meant for another statement.
-- - Every table has a primary key, which logical replication needs. There are no foreign keys.
-- - `fillfactor = 50` leaves room for HOT updates of frequently changed rows.
-- - `vacuum_truncate = false` keeps vacuum from taking an exclusive lock on a table that is often
--   empty.

-- CREATE SCHEMA IF NOT EXISTS would require the CREATE privilege even if the schema exists.
DO {quote}
BEGIN
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = {name}) THEN
        CREATE SCHEMA {schema};
    END IF;
END
{quote};

-- Jobs
-- ====

-- Pending and running jobs. A job is inserted, updated by each claim, and deleted when it finishes,
-- so this table needs the most vacuuming.
CREATE TABLE {schema}.jobs (
    -- A batch takes one sequence value per 1,000 jobs and uses the ids up to the next value.
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY (INCREMENT BY 1000),
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    attempts bigint NOT NULL DEFAULT 0,
    max_attempts bigint NOT NULL,
    claimed_at bigint,
    -- The end of the lease, or null for a pending job. Two special values park a job, which keeps
    -- it out of the pending indexes: 9223372036854775806 while it waits for its group or fan-in,
    -- and 9223372036854775805 once its group has opened it for claiming.
    claim_expires_at bigint,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    dead_letter_retention_s bigint,
    queue text COLLATE "C" NOT NULL,
    worker_id text COLLATE "C",
    last_error text COLLATE "C",
    payload bytea NOT NULL,
    -- Claims that don't count as attempts. `attempts + released` never decreases, so it identifies
    -- a claim.
    released bigint NOT NULL DEFAULT 0,
    backoff_max_s bigint,
    unique_key text COLLATE "C",
    headers text COLLATE "C",
    group_key text COLLATE "C",
    -- The job's position in its group. Null means `id`.
    place bigint,
    -- While waiting in a group: `run_at` for a delayed job, the largest bigint for a follow-up with
    -- live members, and otherwise the smallest bigint.
    joins_at bigint,
    opened_at bigint,
    -- The round-robin position of an opened job.
    turn bigint,
    progress bytea,
    -- When a job with a `place` joined its group.
    joined_at bigint,
    -- The last transaction that replaced this unique job.
    replaced_by xid8,
    -- The fan-in that waits for this job.
    member_of bigint,
    -- The fan-in that this job is the follow-up of.
    fan_in bigint,
    -- The workflow id, if the job has steps or signals or was requeued.
    run_id bigint,
    -- Set once the workflow has started. The job can't be replaced after that.
    has_begun boolean,
    -- The first error and the last four. Null until an attempt fails.
    errors jsonb,
    -- The server that made the last claim. See `functions/stamps.sql`.
    stamp bigint,
    PRIMARY KEY (id)
);
-- Each kind of pending job has its own partial index, so that claims don't scan jobs that they
-- can't take. This one has the jobs with no delay and no expiry.
CREATE INDEX jobs_ready
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at;
-- Delayed jobs, in claim order and by due time. Both sides of each OR mean the same, but the planner
-- can't see that, so a query that repeats one condition can only use that index. Otherwise it may
-- scan all of whichever index was smaller at planning time.
CREATE INDEX jobs_delayed
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8lt(created_at, run_at));
CREATE INDEX jobs_due
    ON {schema}.jobs (hashtextextended(queue, 0), run_at, priority, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8gt(run_at, created_at));
-- Pending jobs with an expiry. Among jobs with the same lifetime the expired ones sort first, so a
-- claim can skip them. The bounds prevent overflow.
CREATE INDEX jobs_ready_expiring
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC,
        (least(greatest(expires_at, -2305843009213693952), 2305843009213693952)
            - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC,
        run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at;
CREATE INDEX jobs_delayed_expiring
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC,
        (least(greatest(expires_at, -2305843009213693952), 2305843009213693952)
            - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC,
        run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at;
-- The same jobs by ready time. The expressions keep the planner from confusing the two indexes.
CREATE INDEX jobs_due_expiring ON {schema}.jobs (hashtextextended(queue, 0), run_at, coalesce(expires_at, 0))
    WHERE claim_expires_at IS NULL AND CASE WHEN expires_at IS NOT NULL THEN run_at > created_at END;
-- Both kinds in claim order, which is the cheapest way to find them while few have expired.
CREATE INDEX jobs_expiring_in_order
    ON {schema}.jobs (hashtextextended(queue, 0), ((run_at > created_at)::int), priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND num_nonnulls(expires_at) = 1;
-- These find expired leases and expired jobs.
CREATE INDEX jobs_claimed ON {schema}.jobs (hashtextextended(queue, 0), claim_expires_at, id)
    WHERE claim_expires_at IS NOT NULL;
CREATE INDEX jobs_expiring ON {schema}.jobs (hashtextextended(queue, 0), expires_at, id)
    WHERE expires_at IS NOT NULL;
-- Each group's jobs in order, and the opened jobs of all groups in claim order.
CREATE INDEX jobs_groups ON {schema}.jobs (queue, group_key, joins_at, coalesce(place, id))
    WHERE group_key IS NOT NULL;
CREATE INDEX jobs_turns ON {schema}.jobs (queue, priority DESC, turn) WHERE turn IS NOT NULL;
-- The same jobs by group, for per-group rates. The expressions keep other queries off this index.
CREATE INDEX jobs_opened ON {schema}.jobs (hashtextextended(coalesce(group_key, ''), hashtextextended(queue, 0)), coalesce(place, id))
    WHERE num_nonnulls(turn) = 1;
-- A fan-in's live members. `id + 0` keeps the planner from using the primary key for the order.
CREATE INDEX jobs_members ON {schema}.jobs (member_of, (id + 0)) WHERE member_of IS NOT NULL;

-- Workers remember where their index scans can start. This counter advances when a job may have
-- become pending before such a position, which invalidates the positions.
CREATE SEQUENCE {schema}.late_jobs_seq;

-- Jobs that failed permanently or expired.
CREATE TABLE {schema}.dead_jobs (
    id bigint NOT NULL,
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    attempts bigint NOT NULL,
    max_attempts bigint NOT NULL,
    claimed_at bigint,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    dead_letter_retention_s bigint,
    died_at bigint NOT NULL,
    -- When the row may be deleted. Null keeps it indefinitely.
    purge_at bigint,
    queue text COLLATE "C" NOT NULL,
    worker_id text COLLATE "C",
    last_error text COLLATE "C",
    payload bytea NOT NULL,
    released bigint NOT NULL DEFAULT 0,
    backoff_max_s bigint,
    unique_key text COLLATE "C",
    headers text COLLATE "C",
    group_key text COLLATE "C",
    place bigint,
    progress bytea,
    fan_in bigint,
    run_id bigint,
    errors jsonb,
    PRIMARY KEY (id)
);
CREATE INDEX dead_jobs_queue ON {schema}.dead_jobs (queue, id);
CREATE INDEX dead_jobs_purging ON {schema}.dead_jobs (queue, purge_at, id)
    WHERE purge_at IS NOT NULL;
CREATE INDEX dead_jobs_groups ON {schema}.dead_jobs (hashtextextended(queue, 0), group_key, id)
    WHERE group_key IS NOT NULL;
-- Finds a key's latest dead job. The expressions keep other queries off this index.
CREATE INDEX dead_jobs_keys ON {schema}.dead_jobs (hashtextextended(unique_key, hashtextextended(queue, 0)), (id + 0))
    WHERE num_nonnulls(unique_key) = 1;

-- Completed and cancelled jobs, for queues whose policy keeps them.
CREATE TABLE {schema}.done_jobs (
    id bigint NOT NULL,
    done_at bigint NOT NULL,
    kept_until bigint NOT NULL,
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    attempts bigint NOT NULL,
    released bigint NOT NULL,
    max_attempts bigint NOT NULL,
    claimed_at bigint,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    backoff_max_s bigint,
    dead_letter_retention_s bigint,
    place bigint,
    queue text COLLATE "C" NOT NULL,
    worker_id text COLLATE "C",
    unique_key text COLLATE "C",
    group_key text COLLATE "C",
    headers text COLLATE "C",
    last_error text COLLATE "C",
    output bytea,
    payload bytea NOT NULL,
    run_id bigint,
    is_cancelled boolean,
    errors jsonb,
    PRIMARY KEY (id)
) WITH (vacuum_truncate = false);
CREATE INDEX done_jobs_kept ON {schema}.done_jobs (queue, kept_until, id);
CREATE INDEX done_jobs_cancelled ON {schema}.done_jobs (hashtextextended(queue, 0), kept_until, id) WHERE is_cancelled;
-- Like `dead_jobs_keys`.
CREATE INDEX done_jobs_keys ON {schema}.done_jobs (hashtextextended(unique_key, hashtextextended(queue, 0)), (id + 0))
    WHERE num_nonnulls(unique_key) = 1;

-- Queues that enqueue a notice for each dead job, and the notices' job options.
CREATE TABLE {schema}.death_notices (
    visibility_timeout_s bigint NOT NULL,
    max_attempts bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    backoff_max_s bigint,
    dead_letter_retention_s bigint,
    queue text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue)
) WITH (vacuum_truncate = false);

-- Queues whose jobs must not be claimed.
CREATE TABLE {schema}.paused_queues (
    queue text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue)
);

-- Unique jobs
-- ===========

-- The job that holds each unique key.
CREATE TABLE {schema}.unique_keys (
    job bigint NOT NULL DEFAULT nextval({job_ids}),
    unique_for_s bigint NOT NULL,
    -- Null while the job is live. Afterwards the key stays reserved until this time.
    free_at bigint,
    -- Whether the key has a row in `next_runs`.
    runs_again boolean NOT NULL DEFAULT false,
    queue text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    -- The job's claim count when a claim skipped it because it was locked. See `mark_skipped`.
    skipped_claims bigint,
    skipped_at bigint,
    PRIMARY KEY (queue, key)
) WITH (fillfactor = 50);
-- Reserved keys, for sweeps. The expressions leave the planner no other index to choose.
CREATE INDEX unique_keys_due ON {schema}.unique_keys (hashtextextended(queue, 0), coalesce(free_at, 0))
    WHERE num_nonnulls(free_at) = 1;

-- Reruns, each enqueued when its key's live job finishes. Functions also use this row type for any
-- job that hasn't been stored yet.
CREATE TABLE {schema}.next_runs (
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    max_attempts bigint NOT NULL,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    backoff_max_s bigint,
    dead_letter_retention_s bigint,
    queue text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    headers text COLLATE "C",
    payload bytea NOT NULL,
    group_key text COLLATE "C",
    place bigint,
    PRIMARY KEY (queue, key)
);

-- Changes to unique jobs that a transaction has deferred. Its commit applies and deletes them, so
-- other sessions always see an empty table.
CREATE TABLE {schema}.key_notes (
    writer xid8 NOT NULL,
    number bigint NOT NULL,
    job bigint NOT NULL,
    unique_for_s bigint NOT NULL,
    longest_s bigint,
    replaces boolean NOT NULL,
    may_wake boolean NOT NULL,
    queue text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    run {schema}.next_runs NOT NULL,
    PRIMARY KEY (writer, queue, key, number)
) WITH (vacuum_truncate = false);

-- Limits, rates and groups
-- ========================

-- Each queue's limits and retention, if it has any.
CREATE TABLE {schema}.policies (
    queue text COLLATE "C" NOT NULL,
    keep_done_s bigint,
    claim_limit bigint,
    rate bigint,
    period_ms bigint,
    burst bigint,
    group_limit bigint,
    hold_on_dead boolean NOT NULL,
    -- This column and the next two are derived from the rate.
    interval_us bigint,
    credit_us bigint,
    tolerance_us bigint,
    -- The earliest time at which the rate allows another claim.
    next_claim_us numeric NOT NULL DEFAULT 0,
    PRIMARY KEY (queue)
) WITH (fillfactor = 50);

-- The rate limit that applies to each of a queue's groups.
CREATE TABLE {schema}.group_rates (
    queue text COLLATE "C" NOT NULL,
    claims bigint NOT NULL,
    period_ms bigint NOT NULL,
    interval_us bigint NOT NULL,
    tolerance_us bigint NOT NULL,
    PRIMARY KEY (queue)
) WITH (vacuum_truncate = false);

-- A policy's options for workflows and retries. They aren't in `policies`, whose row type must stay the same for a rolling deploy.
CREATE TABLE {schema}.workflow_policies (
    queue text COLLATE "C" NOT NULL,
    resume_priority bigint,
    free_group_on_wait boolean NOT NULL,
    free_group_on_retry boolean NOT NULL DEFAULT false,
    PRIMARY KEY (queue)
) WITH (vacuum_truncate = false);

-- Groups that are waiting for their rate limit.
CREATE TABLE {schema}.rated_groups (
    -- How many jobs the group may start. Only non-zero during a claim.
    allowed bigint NOT NULL DEFAULT 0,
    next_claim_us numeric NOT NULL,
    queue text COLLATE "C" NOT NULL,
    group_key text COLLATE "C" NOT NULL,
    -- Lets lookups skip a group's dead rows. It starts as a copy of `next_claim_us` (infinity in migrated rows),
    -- and is never less. With `next_claim_us` itself in the primary key, the planner might use that index
    -- instead of `rated_groups_due` to find due groups.
    charged_until_us numeric NOT NULL DEFAULT 'Infinity',
    -- `charge_groups` ensures that a group has only one row.
    PRIMARY KEY (queue, group_key, charged_until_us)
) WITH (fillfactor = 50, vacuum_truncate = false);
CREATE INDEX rated_groups_due ON {schema}.rated_groups (hashtextextended(queue, 0), next_claim_us);

-- Requests for the next claim to re-examine a group, fan-in or workflow. Each change inserts its
-- own row, so writers never wait for each other. Claims delete the rows.
CREATE TABLE {schema}.group_checks (
    queue text COLLATE "C" NOT NULL,
    -- Empty for a fan-in or workflow.
    group_key text COLLATE "C" NOT NULL,
    -- For a fan-in or workflow this is a rank: negative for a new check, 0 if it is waiting for a
    -- lock, and 1 for cleanup.
    due_at bigint NOT NULL,
    since bigint NOT NULL,
    -- Increasing, so that a scan can start after the deleted rows.
    id uuid NOT NULL DEFAULT lpad(to_hex(nextval({job_ids})), 32, '0')::uuid,
    fan_in bigint,
    run_id bigint,
    -- The lowest position of the jobs that the change added. Null means any position.
    first_place bigint,
    PRIMARY KEY (queue, group_key, due_at, id)
) WITH (vacuum_truncate = false);
-- After a vacuum finds the table empty, a full scan of the wrong index looks free to the planner.
-- The condition keeps lookups by name off this index. Including `queue` allows index-only scans, for
-- which lookups by hash would otherwise prefer the primary key.
CREATE INDEX group_checks_due ON {schema}.group_checks (hashtextextended(queue, 0), due_at, id) INCLUDE (queue)
    WHERE hashtextextended(queue, 0) IS NOT NULL;

-- State that lets claims skip dead tuples while an old snapshot prevents vacuuming. See
-- `claim_bounded` and `mark_groups`.
CREATE TABLE {schema}.bookmarks (
    -- A change replaces the row with a higher-numbered one, so readers find the live row first.
    number bigint NOT NULL,
    place bigint,
    policy_xmin xid,
    queue text COLLATE "C" NOT NULL,
    -- Empty for the queue's own bookmark.
    group_key text COLLATE "C" NOT NULL,
    next_claim_us numeric,
    rated_from numeric,
    jobs bigint[],
    writers text[],
    PRIMARY KEY (queue, group_key, number)
) WITH (vacuum_truncate = false);

-- Fan-ins and workflows
-- =====================

-- Sets of jobs ("members") that a follow-up job or a workflow waits for.
CREATE TABLE {schema}.fan_ins (
    id bigint NOT NULL,
    job bigint NOT NULL,
    members bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    member_queue text COLLATE "C" NOT NULL,
    -- The waiting workflow, if there is no follow-up.
    run_id bigint,
    UNIQUE (job),
    PRIMARY KEY (id)
) WITH (vacuum_truncate = false);

-- The results of finished members, kept until their fan-in is deleted.
CREATE TABLE {schema}.ended_members (
    fan_in bigint NOT NULL,
    job bigint NOT NULL,
    how text COLLATE "C" NOT NULL,
    error text COLLATE "C",
    output bytea,
    payload bytea,
    PRIMARY KEY (fan_in, job)
) WITH (vacuum_truncate = false);
-- Finds the join that a requeued job has left. The expression keeps other queries from using it.
CREATE INDEX ended_members_dead ON {schema}.ended_members ((job + 0)) WHERE how IN ('dead', 'expired');

-- Each workflow's completed steps and current wait. They are deleted with the job.
CREATE TABLE {schema}.steps (
    run_id bigint NOT NULL,
    number bigint NOT NULL,
    deadline bigint,
    ended_at bigint,
    fan_in bigint,
    -- The claim that suspended the job to wait for this step.
    suspended_by bigint,
    name text COLLATE "C" NOT NULL,
    kind text COLLATE "C" NOT NULL,
    value bytea,
    PRIMARY KEY (run_id, number)
) WITH (vacuum_truncate = false);

-- Suspended workflows, for lists and counts. See `queue/workflow/suspensions.rs`.
CREATE TABLE {schema}.suspensions (
    run_id bigint NOT NULL,
    job bigint NOT NULL,
    -- The row only applies while the job has this claim count.
    claims bigint NOT NULL,
    -- The wait's number in `steps`.
    step bigint NOT NULL,
    suspended_at bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    name text COLLATE "C" NOT NULL,
    PRIMARY KEY (run_id)
) WITH (vacuum_truncate = false);
-- The conditions are always true. A query selects one of these indexes by repeating its condition.
CREATE INDEX suspensions_by_time ON {schema}.suspensions (queue, suspended_at, run_id) WHERE num_nonnulls(queue) = 1;
CREATE INDEX suspensions_by_name ON {schema}.suspensions (queue, name, suspended_at, run_id) WHERE num_nonnulls(name) = 1;

-- Has one row while an upgrade is still filling `suspensions`. See `schema/backfill.rs`.
CREATE TABLE {schema}.suspension_backfill (
    -- The workflow ids in (after_run, last_run] haven't been visited yet.
    after_run bigint NOT NULL,
    last_run bigint NOT NULL,
    -- Workflows to visit again, because their jobs were locked.
    skipped bigint[] NOT NULL,
    PRIMARY KEY (last_run)
) WITH (vacuum_truncate = false);

-- Signals that their workflow hasn't consumed yet. A negative number marks a cancellation request.
CREATE TABLE {schema}.signals (
    run_id bigint NOT NULL,
    number bigint NOT NULL,
    sent_at bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    name text COLLATE "C" NOT NULL,
    value bytea NOT NULL,
    PRIMARY KEY (run_id, number)
) WITH (vacuum_truncate = false);

-- Recent signals to jobs that haven't begun, and recent cancellations of such jobs. A cancellation has the number 0,
-- which becomes an unbounded range and so conflicts with every signal. See `functions/early_signals.sql`.
CREATE TABLE {schema}.early_signals (
    run_id bigint NOT NULL,
    number bigint NOT NULL,
    PRIMARY KEY (run_id, number),
    CONSTRAINT early_signals_conflicts EXCLUDE USING gist (
        int8range(run_id, run_id, '[]') WITH &&, int8range(nullif(number, 0), nullif(number, 0), '[]') WITH &&
    )
) WITH (vacuum_truncate = false);

-- Maps a workflow's id to its job, if requeueing gave the job a new id. A job that got a signal
-- before any step has a row too, for the sake of `plain_job`.
CREATE TABLE {schema}.requeued_runs (
    id bigint NOT NULL,
    job bigint NOT NULL,
    -- Equals `job` until a workflow begins. Pointing `job` at another job therefore marks the
    -- workflow as begun, unless this column is updated too.
    plain_job bigint,
    PRIMARY KEY (id)
) WITH (vacuum_truncate = false);

-- Streams
-- =======

-- One row per stream. Publishing locks it until commit, so offsets are in commit order.
CREATE TABLE {schema}.streams (
    id bigint NOT NULL GENERATED ALWAYS AS IDENTITY,
    -- The last event's offset.
    head bigint NOT NULL,
    name text COLLATE "C" NOT NULL,
    -- Advances every 256 events, so `streams_newest` can skip this row's dead versions.
    generation bigint NOT NULL DEFAULT 0,
    -- Scans of `staged_events` start after this id.
    staged_after bigint NOT NULL DEFAULT 0,
    -- Only the transactions in `staged_writers` can still commit staged events up to this id.
    staged_mark bigint NOT NULL DEFAULT 0,
    staged_writers text[],
    UNIQUE (name),
    PRIMARY KEY (id)
) WITH (fillfactor = 50);
CREATE INDEX streams_newest ON {schema}.streams (hashtextextended(name, 0), generation);

-- Published events, kept until the stream is trimmed.
CREATE TABLE {schema}.events (
    -- Refers to `streams.id`.
    stream bigint NOT NULL,
    "offset" bigint NOT NULL,
    created_at bigint NOT NULL,
    key text COLLATE "C",
    payload bytea NOT NULL,
    headers text COLLATE "C",
    -- The server that assigned the offset. Null if the event was imported, or predates this column.
    stamp bigint,
    PRIMARY KEY (stream, "offset")
);

CREATE SEQUENCE {schema}.staged_events_seq;

-- Events that were appended without locking their stream. The next reader or publisher moves them
-- to `events` and assigns their offsets.
CREATE TABLE {schema}.staged_events (
    id bigint NOT NULL DEFAULT nextval({quote}{schema}.staged_events_seq{quote}),
    writer xid8 NOT NULL DEFAULT pg_current_xact_id(),
    created_at bigint NOT NULL,
    stream text COLLATE "C" NOT NULL,
    key text COLLATE "C",
    headers text COLLATE "C",
    payload bytea NOT NULL,
    -- Unused, but 0.1.9 writes it.
    raises_version boolean,
    PRIMARY KEY (stream, id)
) WITH (vacuum_truncate = false);

-- Each consumer's position in a stream.
CREATE TABLE {schema}.offsets (
    "offset" bigint NOT NULL,
    stream text COLLATE "C" NOT NULL,
    consumer text COLLATE "C" NOT NULL,
    -- Attempts at the next event. Only valid while `attempts_after` equals the offset.
    attempts bigint,
    attempts_after bigint,
    -- Whether to list the consumer even at offset 0.
    registered boolean NOT NULL DEFAULT false,
    -- Whether events are forwarded to an ordered queue named after the consumer.
    by_key boolean NOT NULL DEFAULT false,
    PRIMARY KEY (stream, consumer)
) WITH (fillfactor = 50);
CREATE INDEX offsets_by_key ON {schema}.offsets (consumer) WHERE by_key;

-- Each consumer's latest failing event. A row counts only while `after_offset` is the saved offset,
-- so a save need not delete it.
CREATE TABLE {schema}.consumer_failures (
    after_offset bigint NOT NULL,
    event bigint NOT NULL,
    attempts bigint NOT NULL,
    since bigint NOT NULL,
    stream text COLLATE "C" NOT NULL,
    consumer text COLLATE "C" NOT NULL,
    error text COLLATE "C" NOT NULL,
    PRIMARY KEY (stream, consumer)
) WITH (vacuum_truncate = false);

-- Locks and schedules
-- ===================

-- Named locks. Releasing a lock deletes its row.
CREATE TABLE {schema}.locks (
    name text COLLATE "C" NOT NULL,
    owner text COLLATE "C" NOT NULL,
    -- The fencing token.
    token bigint NOT NULL GENERATED BY DEFAULT AS IDENTITY,
    expires_at bigint,
    -- The lease's length. Only valid while `lease_end` equals `expires_at`, which may not hold for a
    -- lock that was last renewed before an upgrade.
    lease_s bigint,
    lease_end bigint,
    PRIMARY KEY (name)
) WITH (fillfactor = 50);
CREATE INDEX locks_lapsed ON {schema}.locks (expires_at);
-- The first token is 2, as in a database created by the migrations.
SELECT setval(format('%I.locks_token_seq', {name}), 1);

-- Recurring jobs.
CREATE TABLE {schema}.schedules (
    name text COLLATE "C" NOT NULL,
    spec text COLLATE "C" NOT NULL,
    interval_s bigint NOT NULL,
    next_at bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    priority bigint NOT NULL,
    expires bigint,
    max_attempts bigint NOT NULL,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    dead_letter_retention_s bigint,
    payload bytea NOT NULL,
    fired_at bigint,
    backoff_max_s bigint,
    -- A cron schedule's time zone.
    zone text,
    catch_up text,
    planned_at bigint,
    is_paused boolean NOT NULL DEFAULT false,
    -- Cron and paused schedules keep their real values in these two columns, and the largest bigint
    -- in `interval_s` and `next_at`, so that the queries for due intervals never find them.
    masked_interval_s bigint,
    masked_next_at bigint,
    skips_while_live boolean NOT NULL DEFAULT false,
    CONSTRAINT schedule_needs_a_later_release
        CHECK (masked_next_at IS NULL OR (next_at = 9223372036854775807 AND interval_s = 9223372036854775807)),
    PRIMARY KEY (name)
);
CREATE INDEX schedules_next ON {schema}.schedules (next_at, name);
CREATE INDEX schedules_cron_next ON {schema}.schedules (masked_next_at, name)
    WHERE zone IS NOT NULL AND NOT is_paused;
CREATE INDEX schedules_cron_planned ON {schema}.schedules (planned_at)
    WHERE zone IS NOT NULL AND NOT is_paused;

-- Bookkeeping
-- ===========

-- Recent attempt counts per queue and minute.
CREATE TABLE {schema}.queue_activity (
    minute_at bigint NOT NULL,
    done bigint NOT NULL,
    retried bigint NOT NULL,
    dead bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    PRIMARY KEY (minute_at, queue)
) WITH (vacuum_truncate = false);

-- Recent attempt counts per worker.
CREATE TABLE {schema}.worker_activity (
    recorded_at bigint NOT NULL,
    done bigint NOT NULL,
    retried bigint NOT NULL,
    dead bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    worker text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue, worker)
) WITH (vacuum_truncate = false);
CREATE INDEX worker_activity_by_time ON {schema}.worker_activity (recorded_at);

-- Logical replication doesn't copy sequences, so each database (`origin`) records the range that it
-- may use, and a copy skips past it. See `reserve_ids`.
CREATE TABLE {schema}.reserved_ids (
    reached bigint NOT NULL,
    reserved bigint NOT NULL,
    sequence text COLLATE "C" NOT NULL,
    origin text COLLATE "C" NOT NULL,
    PRIMARY KEY (sequence, origin)
);

-- Holds the stamp of the server that last drew an id. A negated stamp means that this server has yet to skip
-- others' reservations. Unlike a row, a sequence isn't copied by logical replication, and can change without a
-- lock. See `skip_used_ids`.
CREATE SEQUENCE {schema}.last_server_seq MINVALUE -9223372036854775807;
GRANT SELECT ON SEQUENCE {schema}.last_server_seq TO PUBLIC;

-- Has one row. The table comment identifies the schema as ours.
CREATE TABLE {schema}.schema_version (
    -- The last migration that a release must understand. A new schema starts at its revision.
    version bigint NOT NULL,
    -- The last migration applied. Up to 31, the default kept it through a TRUNCATE. Now `latest_migration` does.
    revision bigint DEFAULT 31,
    PRIMARY KEY (version)
);
COMMENT ON TABLE {schema}.schema_version IS 'alkstore';
INSERT INTO {schema}.schema_version (version, revision) VALUES ({revision}, {revision});

-- The number that makes this database's step keys unique. A migration adds no row, because that would change the keys
-- of running workflows. Restoring another database's data adds a second row, and workers then refuse to run jobs. A
-- conflict would be worse, because `psql` carries on without the restored row.
CREATE TABLE {schema}.step_key_salt (
    -- Null if the database has no salt, for example after an import. The row shows that none was lost.
    salt bigint,
    drawn_at timestamptz PRIMARY KEY DEFAULT clock_timestamp()
);
INSERT INTO {schema}.step_key_salt (salt) VALUES (uuid_hash_extended(gen_random_uuid(), 0));

-- ANALYZE would copy samples of these values to `pg_stats`, where they outlive their rows. No plan needs them.
ALTER TABLE {schema}.jobs
    ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0, ALTER progress SET STATISTICS 0,
    ALTER last_error SET STATISTICS 0, ALTER errors SET STATISTICS 0;
ALTER TABLE {schema}.dead_jobs
    ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0, ALTER progress SET STATISTICS 0,
    ALTER last_error SET STATISTICS 0, ALTER errors SET STATISTICS 0;
ALTER TABLE {schema}.done_jobs
    ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0, ALTER output SET STATISTICS 0,
    ALTER last_error SET STATISTICS 0, ALTER errors SET STATISTICS 0;
ALTER TABLE {schema}.next_runs ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0;
ALTER TABLE {schema}.key_notes ALTER run SET STATISTICS 0;
ALTER TABLE {schema}.ended_members
    ALTER payload SET STATISTICS 0, ALTER output SET STATISTICS 0, ALTER error SET STATISTICS 0;
ALTER TABLE {schema}.steps ALTER value SET STATISTICS 0;
ALTER TABLE {schema}.signals ALTER value SET STATISTICS 0;
ALTER TABLE {schema}.events ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0;
ALTER TABLE {schema}.staged_events ALTER payload SET STATISTICS 0, ALTER headers SET STATISTICS 0;
ALTER TABLE {schema}.consumer_failures ALTER error SET STATISTICS 0;
ALTER TABLE {schema}.schedules ALTER payload SET STATISTICS 0;

-- Roles that get access to the tables through default privileges also need these sequences.
DO {quote}
DECLARE
    role_name text;
BEGIN
    FOR role_name IN
        SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl) WHERE oid = format('%I.jobs', {name})::regclass
    LOOP
        EXECUTE format('GRANT USAGE ON SEQUENCE %1$I.late_jobs_seq, %1$I.staged_events_seq TO %2$s', {name}, role_name);
    END LOOP;
END
{quote};
