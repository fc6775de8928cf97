-- CREATE SCHEMA IF NOT EXISTS needs the right to create schemas even if this one exists.
DO {quote}
BEGIN
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = {name}) THEN
        CREATE SCHEMA {schema};
    END IF;
END
{quote};

-- Names are compared byte by byte. An index with the rules of a language breaks when an upgrade of
-- the operating system changes them.

-- Live jobs. A job without claim_expires_at is pending. A batch draws one id for a thousand jobs
-- and uses the ids up to the next one, hence the increment.
CREATE TABLE {schema}.jobs (
    id bigint GENERATED ALWAYS AS IDENTITY (INCREMENT BY 1000) PRIMARY KEY,
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    attempts bigint NOT NULL DEFAULT 0,
    max_attempts bigint NOT NULL,
    claimed_at bigint,
    claim_expires_at bigint,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    dead_letter_retention_s bigint,
    queue text COLLATE "C" NOT NULL,
    worker_id text COLLATE "C",
    last_error text COLLATE "C",
    payload bytea NOT NULL
);
-- All indexes of jobs begin with a hash of the queue, which is compared faster than a name. Those
-- of pending jobs are in pending_indexes.sql.
CREATE INDEX jobs_claimed ON {schema}.jobs (hashtextextended(queue, 0), claim_expires_at, id)
    WHERE claim_expires_at IS NOT NULL;
CREATE INDEX jobs_expiring ON {schema}.jobs (hashtextextended(queue, 0), expires_at, id)
    WHERE expires_at IS NOT NULL;

-- Dead jobs. A table of their own keeps the live ones fast.
CREATE TABLE {schema}.dead_jobs (
    id bigint PRIMARY KEY,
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
    purge_at bigint,
    queue text COLLATE "C" NOT NULL,
    worker_id text COLLATE "C",
    last_error text COLLATE "C",
    payload bytea NOT NULL
);
CREATE INDEX dead_jobs_purging ON {schema}.dead_jobs (queue, purge_at, id)
    WHERE purge_at IS NOT NULL;

-- The head is the offset of the last published event; a trim keeps it. A publish locks the row
-- until its commit, so that offsets are in commit order. The free space in the pages allows updates
-- in place.
CREATE TABLE {schema}.streams (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    head bigint NOT NULL,
    name text COLLATE "C" NOT NULL UNIQUE
) WITH (fillfactor = 50);
CREATE TABLE {schema}.events (
    stream bigint NOT NULL,
    "offset" bigint NOT NULL,
    created_at bigint NOT NULL,
    key text COLLATE "C",
    payload bytea NOT NULL,
    PRIMARY KEY (stream, "offset")
);
CREATE TABLE {schema}.offsets (
    "offset" bigint NOT NULL,
    stream text COLLATE "C" NOT NULL,
    consumer text COLLATE "C" NOT NULL,
    PRIMARY KEY (stream, consumer)
) WITH (fillfactor = 50);

-- lock_tokens.sql adds the sequence of the tokens.
CREATE TABLE {schema}.locks (
    name text COLLATE "C" PRIMARY KEY,
    owner text COLLATE "C" NOT NULL,
    token bigint NOT NULL,
    expires_at bigint
) WITH (fillfactor = 50);

CREATE TABLE {schema}.schedules (
    name text COLLATE "C" PRIMARY KEY,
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
    payload bytea NOT NULL
);
CREATE INDEX schedules_next ON {schema}.schedules (next_at, name);

-- The comment marks the table as the library's own. In a publication of all tables, rows of a table
-- without a primary key cannot be updated.
CREATE TABLE {schema}.schema_version (version bigint PRIMARY KEY);
COMMENT ON TABLE {schema}.schema_version IS 'alkstore';
INSERT INTO {schema}.schema_version VALUES (1);
-- Pending jobs are in separate indexes, so that no claim scans jobs that it must not take.
-- Jobs that were ready at their enqueue and do not expire.
CREATE INDEX IF NOT EXISTS jobs_ready
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at;
-- Delayed jobs, in the order of claims and by the time at which they are ready.
CREATE INDEX IF NOT EXISTS jobs_delayed
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at;
CREATE INDEX IF NOT EXISTS jobs_due
    ON {schema}.jobs (hashtextextended(queue, 0), run_at, priority, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at;
-- Expiring jobs, grouped by the time from run_at to their expiry: in a group, the expired ones come
-- first. The bounds prevent an overflow.
CREATE INDEX IF NOT EXISTS jobs_ready_expiring
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC,
        (least(greatest(expires_at, -2305843009213693952), 2305843009213693952)
            - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC,
        run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at;
CREATE INDEX IF NOT EXISTS jobs_delayed_expiring
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC,
        (least(greatest(expires_at, -2305843009213693952), 2305843009213693952)
            - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC,
        run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at;
-- A sequence hands out the tokens, so that none is used twice although a release deletes the lock's
-- row. A role needs no right on the sequence of an identity column.
ALTER TABLE {schema}.locks ALTER token ADD GENERATED BY DEFAULT AS IDENTITY;
-- Continue after the greatest token. Rows used to outlive their release.
SELECT setval(
    (SELECT oid FROM pg_class WHERE relname = 'locks_token_seq'
        AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}))::regclass,
    (SELECT greatest(max(token), 1) FROM {schema}.locks)
);
DELETE FROM {schema}.locks WHERE expires_at IS NULL;
-- Finds the rows of locks that lapsed long ago.
CREATE INDEX locks_lapsed ON {schema}.locks (expires_at);
