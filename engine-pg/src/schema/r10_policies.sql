-- Policies, groups, done jobs and progress.
CREATE TABLE {schema}.policies (
    queue text COLLATE "C" PRIMARY KEY,
    keep_done_s bigint,
    claim_limit bigint,
    rate bigint,
    period_ms bigint,
    burst bigint,
    group_limit bigint,
    hold_on_dead boolean NOT NULL,
    -- The spacing that follows from the rate, and the time of the next claim, in microseconds.
    interval_us bigint,
    credit_us bigint,
    tolerance_us bigint,
    next_claim_us numeric NOT NULL DEFAULT 0
) WITH (fillfactor = 50);
CREATE TRIGGER policy_added AFTER INSERT ON {schema}.policies FOR EACH ROW {raise_version};

-- Until its first claim, a grouped job is parked: it has no worker, and its claim_expires_at is
-- {waiting} while it waits and {opened} once it is opened. So it is in no index of
-- pending jobs and never lapses.
ALTER TABLE {schema}.jobs ADD group_key text COLLATE "C", ADD place bigint,
    -- While it waits: the run_at of a delayed job, and otherwise the smallest number.
    ADD joins_at bigint,
    -- While it is opened: the time, and its position among the opened jobs.
    ADD opened_at bigint, ADD turn bigint,
    ADD progress bytea;
ALTER TABLE {schema}.dead_jobs ADD group_key text COLLATE "C", ADD place bigint;
ALTER TABLE {schema}.next_runs ADD group_key text COLLATE "C", ADD place bigint;
CREATE INDEX jobs_groups ON {schema}.jobs (queue, group_key, joins_at, coalesce(place, id))
    WHERE group_key IS NOT NULL;
CREATE INDEX jobs_turns ON {schema}.jobs (queue, priority DESC, turn) WHERE turn IS NOT NULL;
CREATE INDEX dead_jobs_groups ON {schema}.dead_jobs (hashtextextended(queue, 0), group_key, id)
    WHERE group_key IS NOT NULL;

-- Groups in which a claim from due_at on must look for jobs to open. Each change inserts a row of its own, so
-- that none waits for another. The indexes begin differently, so that each statement fits only one.
CREATE TABLE {schema}.group_checks (
    queue text COLLATE "C" NOT NULL,
    group_key text COLLATE "C" NOT NULL,
    due_at bigint NOT NULL,
    since bigint NOT NULL,
    id uuid NOT NULL DEFAULT gen_random_uuid(),
    PRIMARY KEY (queue, group_key, due_at, id)
) WITH (vacuum_truncate = false);
CREATE INDEX group_checks_due ON {schema}.group_checks (hashtextextended(queue, 0), due_at, since);

CREATE TABLE {schema}.done_jobs (
    id bigint PRIMARY KEY,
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
    payload bytea NOT NULL
) WITH (vacuum_truncate = false);
CREATE INDEX done_jobs_kept ON {schema}.done_jobs (queue, kept_until, id);

