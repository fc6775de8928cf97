-- The schema's functions. New databases run this file between `tables.sql` and `triggers.sql`.
--
-- Migrations refer to these definitions by name. If you change a function, including a comment in
-- its body or an SQL fragment that it shares with the engine, list it in the unreleased migration.
-- See "Adding a migration" in docs/decisions/compatibility.md.
--
-- Names in braces are placeholders, filled in by `queue/functions.rs`, `schema/functions.rs` and
-- `Schema::text`. Parameters keep their released names, which CREATE OR REPLACE can't change.

-- Returns whether triggers should fire for the current write.
--
-- With `session_replication_role = replica`, it may be a copy of another database's write, whose
-- effects are being copied too. Triggers then fire only for the engine's statements, which carry a
-- tag, and for writes made by this schema's functions.
CREATE OR REPLACE FUNCTION {schema}.fires_triggers() RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    call_stack text;
BEGIN
    IF current_setting('session_replication_role') <> 'replica' OR strpos(current_query(), '{statement_tag}') > 0 THEN
        RETURN true;
    ELSIF current_query() IS NULL AND pg_trigger_depth() = 0 THEN
        -- This is a logical replication worker.
        RETURN false;
    END IF;
    -- The stack starts with this function, and includes the calling functions' statements.
    GET DIAGNOSTICS call_stack = PG_CONTEXT;
    RETURN strpos(split_part(call_stack, 'fires_triggers()', 2), {inner_quote}{schema}.{inner_quote}) > 0;
END
{quote};

-- Raises the schema version to at least `needed` when a feature is first used, so that older
-- releases refuse the database. It locks nothing once the version is high enough.
--
-- Above READ COMMITTED, we can neither read nor update the row if another first use has changed it
-- since our snapshot. If that version is too low, we add a second row. Readers use the highest
-- version, and the feature's next use deletes the other row.
--
-- If both transactions are SERIALIZABLE, Postgres rejects that insert too. We must then pass on the
-- serialization failure, unless the other transaction has raised the version far enough.
CREATE OR REPLACE FUNCTION {schema}.require_version(needed bigint) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    newest bigint;
    highest_possible bigint;
    reason text;
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.schema_version WHERE version < needed) THEN
        RETURN;
    END IF;
    SELECT max(version), greatest(max(revision), needed) INTO newest, highest_possible FROM {schema}.schema_version;
    BEGIN
        DELETE FROM {schema}.schema_version WHERE version < newest;
        UPDATE {schema}.schema_version SET version = needed WHERE version < needed;
        IF FOUND THEN
            RETURN;
        END IF;
    EXCEPTION WHEN serialization_failure OR unique_violation THEN
        NULL;
    END;
    IF newest >= needed THEN
        RETURN;
    END IF;
    BEGIN
        -- The primary key sees rows that we can't, so this fails if the version is high enough.
        INSERT INTO {schema}.schema_version (version) SELECT generate_series(needed, highest_possible);
        DELETE FROM {schema}.schema_version WHERE version > needed;
    EXCEPTION WHEN unique_violation THEN
        NULL;
    WHEN serialization_failure THEN
        -- ON CONFLICT checks the key before it writes. Finding an invisible row is a serialization
        -- failure too, but only a rejected write has a DETAIL.
        FOR candidate IN needed..highest_possible LOOP
            BEGIN
                INSERT INTO {schema}.schema_version (version) VALUES (candidate) ON CONFLICT DO NOTHING;
                RAISE serialization_failure USING DETAIL = 'Undoing the insert.';
            EXCEPTION WHEN serialization_failure THEN
                GET STACKED DIAGNOSTICS reason = PG_EXCEPTION_DETAIL;
                IF reason = '' THEN
                    RETURN;
                END IF;
            END;
        END LOOP;
        RAISE;
    END;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.fires_triggers(), {schema}.require_version(bigint) TO PUBLIC;

-- Raises the schema version to the trigger's argument.
CREATE OR REPLACE FUNCTION {schema}.raise_version() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    -- Earlier releases let any role execute this function, and so attach it to a table of its own.
    IF tg_table_schema = {name} THEN
        PERFORM {schema}.require_version(tg_argv[0]::bigint);
    END IF;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.raise_version() FROM PUBLIC;

-- Invalidates the workers' watermarks when an update makes a job pending at an earlier position
-- than a new job's. Inserts do this themselves, because a trigger would slow all of them down. See
-- docs/decisions/postgres-watermarks.md.
CREATE OR REPLACE FUNCTION {schema}.count_late_job() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM nextval(format('%I.late_jobs_seq', tg_table_schema)::regclass);
    RETURN NULL;
END
{quote};

-- Unique jobs (see docs/decisions/locking.md)
--
-- A key has at most one live job, recorded in `unique_keys`, and at most one rerun, which waits in
-- `next_runs` for that job to finish. Application transactions can hold these rows for a long time,
-- and must not deadlock with workers or starve them. To that end:
--
-- - Locks are taken in a fixed order: the key's advisory lock, the job's row, then the key's and
--   rerun's rows.
-- - A transaction can defer a change until commit by writing a "note" to `key_notes`, which locks
--   no rows. Notes never outlive their transaction.
-- - A claim that skips a locked job marks its key, so that later calls stop locking the job.
--
-- These are functions so that, under READ COMMITTED, each statement sees the latest commits. They
-- use the caller's privileges but override its planner settings, because a plan cached for an empty
-- table would scan the whole table. Releases that predate groups call migration 4's functions.
--
-- In this section, a `run` argument is a job that hasn't been stored yet, and its `created_at` is
-- the time of the enqueue call. `taken_s` is how long the key stays reserved after the job
-- finishes. Raising and catching {release_locks} rolls back a block, which releases its locks.

-- Takes a key's advisory lock until the end of the transaction. Callers take it before the job's
-- and key's rows, so a commit that applies a note never waits for another application transaction.
-- Workers don't take it.
--
-- Returns true if the lock is held, false if it is busy and `waits` is false, and null if the
-- transaction must rely on row locks instead. That happens in two cases:
--
-- - The transaction already holds 32 keys, a limit that protects the server's small lock table. We
--   take the lock but release it immediately. Up to 32 more locks are kept if we had to wait for
--   them, because the next waiter would race us to the rows.
-- - The lock is busy and `waits` is null, which means that the caller already holds the rows.
--
-- After returning null we never wait for that key again, because the lock's owner may be waiting
-- for our rows. Such keys are remembered in 64 transaction-local settings, used as hash buckets.
CREATE OR REPLACE FUNCTION {schema}.lock_key(of_queue text, of_key text, waits boolean) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    lock_id bigint := hashtextextended(of_key COLLATE "C", hashtextextended({name} || ' key ' || of_queue COLLATE "C", 0));
    held text := coalesce(current_setting('alkstore.key_turns', true), '');
    bucket text := 'alkstore.key_turns_' || (lock_id & 63);
    unlocked text := coalesce(current_setting(bucket, true), '');
    -- 17 characters per key, so the length of `held` gives the number of locks.
    entry text := lpad(to_hex(lock_id), 16, '0') || ' ';
    is_busy boolean;
BEGIN
    IF strpos(held, entry) > 0 THEN
        RETURN true;
    ELSIF strpos(unlocked, entry) > 0 THEN
        RETURN NULL;
    ELSIF length(held) < 32 * 17 THEN
        IF (CASE WHEN waits THEN pg_advisory_xact_lock(lock_id) IS NOT NULL ELSE pg_try_advisory_xact_lock(lock_id) END) THEN
            RETURN set_config('alkstore.key_turns', held || entry, true) IS NOT NULL;
        ELSIF NOT waits THEN
            RETURN false;
        END IF;
    ELSIF waits IS NOT NULL THEN
        BEGIN
            is_busy := NOT pg_try_advisory_xact_lock(lock_id);
            IF is_busy AND NOT waits THEN
                RETURN false;
            ELSIF is_busy THEN
                PERFORM pg_advisory_xact_lock(lock_id);
                IF length(held) < 64 * 17 THEN
                    RETURN set_config('alkstore.key_turns', held || entry, true) IS NOT NULL;
                END IF;
            END IF;
            RAISE {release_locks};
        EXCEPTION WHEN {release_locks} THEN
            NULL;
        END;
    END IF;
    PERFORM set_config(bucket, unlocked || entry, true);
    RETURN NULL;
END
{quote};

-- Inserts `run` as a live job with the id `job`. A grouped job is parked and gets a check.
CREATE OR REPLACE FUNCTION {schema}.insert_run(now bigint, job bigint, run {schema}.next_runs, joined bigint)
RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.jobs (id, unique_key, {next_run}, claim_expires_at, joins_at, joined_at)
    OVERRIDING SYSTEM VALUE
    SELECT job, key, {next_run}, CASE WHEN group_key IS NOT NULL THEN {waiting} END,
        CASE WHEN group_key IS NOT NULL THEN {joins_at} END, CASE WHEN group_key IS NOT NULL THEN joined END
    FROM (SELECT run.*) AS given;
    IF run.group_key IS NOT NULL THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT queue, group_key, {joins_at}, greatest(run_at, created_at), coalesce(place, job)
        FROM (SELECT run.*) AS given WHERE {schema}.require_policies();
    END IF;
    -- The job may sort before a watermark, where claims start scanning.
    IF run.group_key IS NULL AND run.run_at < now OR run.expires_at <= now OR {took_long} THEN
        PERFORM nextval({late_jobs});
    END IF;
END
{quote};

-- Caps a debounced job's delay at `longest_s` after the first call. `first_call` is the
-- `created_at` of the job being replaced, or null if there is none.
CREATE OR REPLACE FUNCTION {schema}.debounce(run {schema}.next_runs, first_call bigint, longest_s bigint)
RETURNS {schema}.next_runs LANGUAGE plpgsql AS {quote}
BEGIN
    run.created_at := least(run.created_at, first_call);
    run.run_at := least(run.run_at, run.created_at::numeric + longest_s);
    RETURN run;
END
{quote};

-- Stores `run` as the rerun that follows `of_job`. Returns false if that job no longer has the key.
CREATE OR REPLACE FUNCTION {schema}.set_next_run(of_job bigint, run {schema}.next_runs, taken_s bigint, longest_s bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    UPDATE {schema}.unique_keys SET unique_for_s = taken_s, runs_again = true
    WHERE queue = run.queue AND key = run.key AND job = of_job AND free_at IS NULL;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    IF longest_s IS NOT NULL THEN
        run := {schema}.debounce(run, (SELECT created_at FROM {schema}.next_runs WHERE queue = run.queue AND key = run.key), longest_s);
    END IF;
    run.place := CASE WHEN run.group_key IS NOT NULL THEN coalesce(run.place, nextval({job_ids})) END;
    INSERT INTO {schema}.next_runs SELECT run.* ON CONFLICT (queue, key) DO UPDATE SET {replacing_next_run};
    RETURN true;
END
{quote};

-- Deletes this transaction's notes on a key, and returns the last one.
CREATE OR REPLACE FUNCTION {schema}.take_note(of_queue text, of_key text)
RETURNS {schema}.key_notes LANGUAGE plpgsql AS {quote}
DECLARE
    note {schema}.key_notes;
BEGIN
    IF current_setting('transaction_isolation') = 'read committed' THEN
        SELECT * INTO note FROM {schema}.key_notes WHERE {is_own_note} AND queue = of_queue AND key = of_key
        ORDER BY number DESC LIMIT 1;
        IF FOUND THEN
            DELETE FROM {schema}.key_notes WHERE {is_own_note} AND queue = of_queue AND key = of_key;
        END IF;
    END IF;
    RETURN note;
END
{quote};

-- Applies this transaction's latest note for a key, if there is one.
CREATE OR REPLACE FUNCTION {schema}.apply_note(of_queue text, of_key text) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    note {schema}.key_notes := {schema}.take_note(of_queue, of_key);
    has_changed boolean;
BEGIN
    IF note.job IS NULL THEN
        RETURN;
    END IF;
    SELECT wakes INTO has_changed FROM {schema}.put_keyed(
        note.run, CASE WHEN note.replaces THEN {deferred_replace} ELSE {deferred_rerun} END, note.unique_for_s,
        may_note => false, may_wake => false, longest_s => note.longest_s);
    -- A replacement already sent its wake when it was requested.
    IF has_changed AND note.may_wake AND NOT note.replaces AND {has_room} THEN
        PERFORM pg_notify({channel}, {queue_wake} || of_queue);
    END IF;
END
{quote};

-- Applies this transaction's notes in key order, so that all commits lock rows in the same order.
-- With `only_replacements` it takes no new locks, since the transaction already holds those jobs.
CREATE OR REPLACE FUNCTION {schema}.apply_notes(only_replacements boolean) RETURNS void LANGUAGE plpgsql
{planner} AS {quote}
DECLARE
    noted record;
BEGIN
    FOR noted IN
        SELECT DISTINCT queue, key FROM {schema}.key_notes
        WHERE {is_own_note} AND (replaces OR NOT only_replacements) ORDER BY queue, key
    LOOP
        PERFORM {schema}.apply_note(noted.queue, noted.key);
    END LOOP;
END
{quote};

-- Deferred trigger that applies notes at commit. The first call applies them all, and later calls
-- find their note gone. It is SECURITY DEFINER because SQL producers have no table privileges.
CREATE OR REPLACE FUNCTION {schema}.commit_notes() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp {planner} AS {quote}
BEGIN
    PERFORM {schema}.apply_notes(false) FROM {schema}.key_notes
    WHERE writer = new.writer AND queue = new.queue AND key = new.key AND number = new.number;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.commit_notes() FROM PUBLIC;

-- Updates a key after the caller has deleted its live job: frees the key, reserves it for
-- `unique_for_s`, or enqueues its rerun. Returns whether a rerun was enqueued.
CREATE OR REPLACE FUNCTION {schema}.end_key(now bigint, queue text, key text, job bigint)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
#variable_conflict use_column
DECLARE
    note {schema}.key_notes := {schema}.take_note(queue, key);
    next_job bigint;
    run {schema}.next_runs;
BEGIN
    IF NOT note.replaces THEN
        PERFORM {schema}.set_next_run(job, note.run, note.unique_for_s, note.longest_s);
    END IF;
    DELETE FROM {schema}.unique_keys
    WHERE queue = end_key.queue AND key = end_key.key AND job = end_key.job
        AND free_at IS NULL AND unique_for_s = 0 AND NOT runs_again;
    IF FOUND THEN
        RETURN false;
    END IF;
    UPDATE {schema}.unique_keys
    SET free_at = now + least(unique_for_s, 9223372036854775807 - greatest(now, 0))
    WHERE queue = end_key.queue AND key = end_key.key AND job = end_key.job
        AND free_at IS NULL AND NOT runs_again;
    IF FOUND THEN
        RETURN false;
    END IF;
    UPDATE {schema}.unique_keys SET job = DEFAULT, runs_again = false, skipped_claims = NULL
    WHERE queue = end_key.queue AND key = end_key.key AND job = end_key.job AND runs_again
    RETURNING job INTO next_job;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    DELETE FROM {schema}.next_runs WHERE queue = end_key.queue AND key = end_key.key RETURNING * INTO run;
    IF FOUND THEN
        PERFORM {schema}.insert_run(now, next_job, run, run.created_at);
    END IF;
    RETURN true;
END
{quote};

-- Overwrites an unclaimed job with `run`, and discards any waiting rerun. Returns false if the job
-- has meanwhile been claimed, started a workflow, finished or left `its_group`.
--
-- A ready replacement keeps the job's place in the queue, or its round-robin position if its group
-- has opened it. Otherwise a key that is sent more often than the backlog drains would never run.
CREATE OR REPLACE FUNCTION {schema}.replace_job(
    of_job bigint, its_group text, run {schema}.next_runs, taken_s bigint, longest_s bigint
) RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    now bigint := run.created_at;
    delayed record;
    new_place bigint;
    stays_opened boolean := false;
BEGIN
    -- A replacement without a delay joins its group now, unless the job had already joined.
    IF run.group_key IS NOT NULL AND run.run_at <= run.created_at THEN
        SELECT joins_at, created_at INTO delayed FROM {schema}.jobs WHERE id = of_job AND joins_at > {immediately};
        IF its_group IS DISTINCT FROM run.group_key OR delayed.joins_at > run.created_at THEN
            new_place := nextval({job_ids});
        ELSIF FOUND THEN
            run.run_at := delayed.joins_at;
            run.created_at := delayed.created_at;
        END IF;
    END IF;
    IF longest_s IS NOT NULL THEN
        run := {schema}.debounce(run, (
            SELECT created_at FROM {schema}.jobs WHERE id = of_job AND (claimed_at IS NULL OR attempts = 0 AND run_at <= claimed_at)
        ), longest_s);
    END IF;
    IF run.run_at <= now AND run.group_key IS NULL THEN
        run.run_at := least(run.run_at, (SELECT run_at FROM {schema}.jobs WHERE id = of_job));
    ELSIF run.run_at <= now AND run.group_key = its_group THEN
        UPDATE {schema}.jobs SET ({replaced}) = (SELECT {replaced} FROM (SELECT run.*) AS given),
            attempts = 0, released = released + attempts, last_error = NULL, errors = NULL, claimed_at = NULL, progress = NULL,
            place = coalesce(place, id), joined_at = CASE WHEN place IS NULL THEN created_at ELSE joined_at END,
            replaced_by = pg_current_xact_id()
        WHERE id = of_job AND {is_replaceable}
            AND (claim_expires_at = {opened} AND group_key = its_group AND priority = run.priority) IS TRUE;
        stays_opened := FOUND;
    END IF;
    IF NOT stays_opened THEN
        UPDATE {schema}.jobs SET ({replaced}) = (SELECT {replaced} FROM (SELECT run.*) AS given),
            attempts = 0, released = released + attempts, last_error = NULL, errors = NULL, claimed_at = NULL, progress = NULL,
            claim_expires_at = NULL, group_key = NULL, joins_at = NULL, turn = NULL,
            place = coalesce(new_place, CASE group_key WHEN run.group_key THEN coalesce(place, id) END),
            joined_at = CASE WHEN new_place IS NOT NULL THEN run.created_at
                WHEN group_key = run.group_key THEN CASE WHEN place IS NULL THEN created_at ELSE joined_at END END,
            replaced_by = pg_current_xact_id()
        WHERE id = of_job AND {is_replaceable} AND group_key IS NOT DISTINCT FROM its_group;
        IF NOT FOUND THEN
            RETURN false;
        END IF;
        IF its_group IS NOT NULL THEN
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            VALUES (run.queue, its_group, {immediately}, run.created_at, {no_place});
        END IF;
        IF run.group_key IS NOT NULL THEN
            PERFORM {schema}.join_group(of_job, run.group_key, NULL);
        END IF;
    ELSIF run.expires_at IS NOT NULL THEN
        -- The new expiry may be before the watermark, and the `late_job` trigger ignores opened jobs.
        PERFORM nextval({late_jobs});
    END IF;
    -- Leave an unchanged key's row unlocked, so that a claim can mark it. Above READ COMMITTED we
    -- always lock it, because a mark could cause a serialization failure later.
    UPDATE {schema}.unique_keys SET unique_for_s = taken_s, runs_again = false, skipped_claims = NULL
    WHERE queue = run.queue AND key = run.key
        AND (runs_again OR unique_for_s <> taken_s OR skipped_claims IS NOT NULL OR NOT ({takes_notes}));
    IF FOUND THEN
        DELETE FROM {schema}.next_runs WHERE queue = run.queue AND key = run.key;
    END IF;
    RETURN true;
END
{quote};

-- Locks an unclaimed job until the transaction ends, so that its handler will see the transaction's
-- changes. Leaves the job unlocked if another transaction has the key's advisory lock, or if this
-- transaction can't use notes (see `TAKES_NOTES`). Returns false if the job has been claimed or has
-- finished.
--
-- The row may already be locked, either briefly by a claim that won't take it, or for a long time
-- by a transaction without the advisory lock. We poll for 250 ms to outlast a claim. After one
-- timeout, this transaction doesn't poll again for any job.
CREATE OR REPLACE FUNCTION {schema}.hold_job(job bigint, of_queue text, of_key text) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    has_key_lock boolean := CASE WHEN {takes_notes} THEN {schema}.lock_key(of_queue, of_key, {no_wait}) ELSE false END;
    deadline timestamptz := clock_timestamp() + interval '250 ms';
    is_pending boolean;
BEGIN
    WHILE has_key_lock IS NOT FALSE LOOP
        PERFORM FROM {schema}.jobs WHERE id = job AND {is_replaceable} FOR NO KEY UPDATE SKIP LOCKED;
        IF FOUND THEN
            RETURN true;
        END IF;
        EXIT WHEN current_setting('alkstore.met_held_job', true) = 'yes'
            OR NOT EXISTS (SELECT FROM {schema}.jobs WHERE id = job AND {is_replaceable});
        IF clock_timestamp() > deadline THEN
            PERFORM set_config('alkstore.met_held_job', 'yes', true);
        END IF;
        PERFORM pg_sleep(0.002);
    END LOOP;
    -- Wait for any cancel in progress, then release the lock.
    BEGIN
        PERFORM FROM {schema}.jobs WHERE id = job AND {is_replaceable} FOR KEY SHARE;
        is_pending := FOUND;
        RAISE {release_locks};
    EXCEPTION WHEN {release_locks} THEN
        RETURN is_pending;
    END;
END
{quote};

-- Marks the keys of locked jobs that a claim skipped, to prevent starvation. Later enqueues treat a
-- marked job as running and don't lock it, so a claim eventually gets it. The exceptions include a
-- call that postpones the job, and a `replace` when the mark is over a second old.
--
-- Marks up to 256 keys, starting with unmarked ones and then the oldest marks. A claim that got all
-- the jobs it wanted tries just one at random: those it skipped were probably locked by other
-- claims, and more claims will follow.
--
-- `picked` must be in the same order as `candidates`. Returns true if there were more than 64
-- candidates and all were skipped, in which case there may be claimable jobs beyond them.
CREATE OR REPLACE FUNCTION {schema}.mark_skipped(now bigint, candidates bigint[], picked bigint[], wanted bigint)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
DECLARE
    last int := array_position(candidates, picked[least(wanted, 2147483647)]);
    marked int := 0;
    skipped record;
BEGIN
    FOR skipped IN
        SELECT live.* FROM (
            SELECT candidate FROM unnest(candidates[:coalesce(last, 2147483647)]) AS candidate WHERE candidate <> ALL (picked)
            ORDER BY random() LIMIT CASE WHEN last IS NOT NULL THEN 1 END
        ) AS tried CROSS JOIN LATERAL (
            SELECT id, queue, unique_key, attempts + released AS claims FROM {schema}.jobs
            WHERE id = candidate AND unique_key IS NOT NULL AND {is_replaceable} OFFSET 0
        ) AS live CROSS JOIN LATERAL (
            SELECT CASE skipped_claims WHEN live.claims THEN skipped_at END AS at FROM {schema}.unique_keys
            WHERE queue = live.queue AND key = live.unique_key OFFSET 0
        ) AS mark
        WHERE mark.at IS DISTINCT FROM now ORDER BY mark.at NULLS FIRST
    LOOP
        UPDATE {schema}.unique_keys SET skipped_claims = skipped.claims, skipped_at = now WHERE ctid = (
            SELECT ctid FROM {schema}.unique_keys WHERE queue = skipped.queue AND key = skipped.unique_key AND job = skipped.id
            FOR NO KEY UPDATE SKIP LOCKED
        );
        marked := marked + FOUND::int;
        EXIT WHEN marked = 256;
    END LOOP;
    RETURN picked = '{}' AND cardinality(candidates) > 64;
END
{quote};

-- Inserts `run` and its key without reading the key first, which would make a serializable
-- transaction conflict with inserts of other keys. Returns the job's id, or null if the key exists.
CREATE OR REPLACE FUNCTION {schema}.put_keyed_serializable(run {schema}.next_runs, taken_s bigint)
RETURNS bigint LANGUAGE plpgsql AS {quote}
DECLARE
    new_job bigint;
BEGIN
    -- Wait for the advisory lock, but only keep it if the insert succeeds.
    BEGIN
        PERFORM {schema}.lock_key(run.queue, run.key, {wait});
        RAISE {release_locks};
    EXCEPTION WHEN {release_locks} THEN
        NULL;
    END;
    INSERT INTO {schema}.unique_keys (queue, key, unique_for_s) VALUES (run.queue, run.key, taken_s)
    ON CONFLICT DO NOTHING RETURNING job INTO new_job;
    IF FOUND THEN
        PERFORM {schema}.lock_key(run.queue, run.key, {rows_held}), {schema}.insert_run(run.created_at, new_job, run, NULL);
    END IF;
    RETURN new_job;
END
{quote};

-- Stores `run` as a running job's rerun. Returns false if that job has meanwhile finished.
CREATE OR REPLACE FUNCTION {schema}.put_keyed_rerun(of_job bigint, run {schema}.next_runs, taken_s bigint, longest_s bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    -- This lock stops the job from finishing, but allows claims and lease renewals.
    PERFORM FROM {schema}.jobs WHERE id = of_job FOR KEY SHARE;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    RETURN {schema}.set_next_run(of_job, run, taken_s, longest_s);
END
{quote};

-- Defers a replacement or rerun until commit by writing a note, and returns the enqueue's outcome.
-- `previous_note` is the number of this transaction's latest note on the key, or null.
CREATE OR REPLACE FUNCTION {schema}.put_keyed_deferred(
    of_job bigint, run {schema}.next_runs, taken_s bigint, longest_s bigint, may_wake boolean,
    replaces boolean, previous_note bigint
) RETURNS text LANGUAGE plpgsql AS {quote}
BEGIN
    IF previous_note IS NULL THEN
        -- The application may have made all constraints immediate.
        SET CONSTRAINTS {schema}.note_commits DEFERRED;
    END IF;
    -- Take the position in the group now, rather than at commit.
    run.place := CASE WHEN run.group_key IS NOT NULL THEN nextval({job_ids}) END;
    INSERT INTO {schema}.key_notes (writer, queue, key, number, job, unique_for_s, replaces, may_wake, run, longest_s)
    VALUES (pg_current_xact_id(), run.queue, run.key, coalesce(previous_note, 0) + 1, of_job, taken_s, replaces,
        may_wake, run, longest_s);
    RETURN CASE WHEN replaces THEN 'replaced' ELSE 'will_run_again' END;
END
{quote};

-- Waits for any transaction that has locked a key's row, without keeping a lock. Returns true if
-- there may have been one, in which case the caller must read the key again.
CREATE OR REPLACE FUNCTION {schema}.wait_for_key_row(of_queue text, of_key text) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (SELECT xmax <> 0 FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key) IS NOT TRUE THEN
        RETURN false;
    END IF;
    BEGIN
        PERFORM FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key FOR SHARE;
        RAISE {release_locks};
    EXCEPTION WHEN {release_locks} THEN
        RETURN true;
    END;
END
{quote};

-- Enqueues a unique job. Returns the id of the key's job, the outcome (`new`, `kept`, `replaced` or
-- `will_run_again`), and whether to wake the queue.
--
-- `policy` says what to do if the key already has a live job:
--
-- - `keep` leaves the job alone.
-- - `hold` is `keep` inside a transaction. It also locks a pending job with `hold_job`.
-- - `try` is `keep` without waiting for the advisory lock or the job's row. If it backs off and can
--   see no unexpired job, it returns the id 0.
-- - `replace` overwrites a pending job, and keeps a running one.
-- - `run_again` overwrites a pending job, and stores a rerun for a running one.
-- - {deferred_replace} and {deferred_rerun} are used by `apply_note` to carry out a deferred call.
--
-- This function does what all modes share: it inserts the job if the key is free, and otherwise
-- finds the key's live job. It then calls `hold_job`, `replace_job`, `put_keyed_rerun` or
-- `put_keyed_deferred`, which inherit its planner settings.
--
-- `run` is the job to enqueue, and `taken_s` is the key's `unique_for_s`.
--
-- With `may_note`, two kinds of call are deferred until commit, in `key_notes`. One is a rerun
-- request, whose row locks would stop the running job from finishing. The other is a repeated
-- replacement in one transaction, where each new row version would slow the later calls. `may_wake`
-- says whether applying the note may send a wake. `longest_s` is passed to `debounce`.
CREATE OR REPLACE FUNCTION {schema}.put_keyed(
    run {schema}.next_runs, policy text, taken_s bigint, may_note boolean, may_wake boolean, longest_s bigint = NULL,
    OUT id bigint, OUT outcome text, OUT wakes boolean
) LANGUAGE plpgsql {planner} AS {quote}
#variable_conflict use_column
DECLARE
    now bigint := run.created_at;
    is_applying_note boolean := policy IN ({deferred_replace}, {deferred_rerun});
    can_defer boolean := may_note AND {takes_notes};
    -- Null until we ask for the advisory lock, or if we must rely on row locks (see `lock_key`).
    has_key_lock boolean;
    note {schema}.key_notes;
    key_row {schema}.unique_keys;
    live record;
    is_pending boolean;
    must_defer boolean := false;
    has_waited boolean := false;
BEGIN
    wakes := false;
    -- Lock before allocating an id. Watermarks use this lock to find the transactions that may still
    -- insert lower ids.
    LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
    IF can_defer THEN
        SELECT * INTO note FROM {schema}.key_notes WHERE {is_own_note} AND queue = run.queue AND key = run.key
        ORDER BY number DESC LIMIT 1;
    ELSIF may_note THEN
        PERFORM {schema}.apply_note(run.queue, run.key);
    END IF;
    IF note.replaces THEN
        -- Only the latest note is applied at commit. Apply this one now if skipping it would matter:
        -- the old or new job has expired, or the group, reservation or position in the group changes.
        IF least((note.run).expires_at, run.expires_at) <= now
            OR ((note.run).group_key, note.unique_for_s) IS DISTINCT FROM (run.group_key, taken_s)
            OR run.group_key IS NOT NULL AND ((note.run).run_at > (note.run).created_at) <> (run.run_at > now)
        THEN
            PERFORM {schema}.apply_note(run.queue, run.key);
            note := NULL;
        END IF;
    END IF;

    IF policy = 'try' THEN
        IF NOT {schema}.lock_key(run.queue, run.key, {no_wait}) THEN
            id := coalesce((
                SELECT id FROM {schema}.jobs WHERE (expires_at <= now) IS NOT TRUE
                    AND id = (SELECT job FROM {schema}.unique_keys WHERE queue = run.queue AND key = run.key)
            ), 0);
            outcome := 'kept';
            RETURN;
        END IF;
    ELSIF note.job IS NULL AND policy IN ('replace', 'run_again') THEN
        has_key_lock := {schema}.lock_key(run.queue, run.key, {wait});
    END IF;

    -- An earlier call in this transaction has already found the job and deferred a change to it.
    IF note.job IS NOT NULL THEN
        id := note.job;
        IF policy IN ('keep', 'try', 'hold') OR policy = 'replace' AND NOT note.replaces THEN
            outcome := 'kept';
        ELSE
            outcome := {schema}.put_keyed_deferred(
                note.job, run, taken_s, longest_s, may_wake, replaces => note.replaces, previous_note => note.number);
            wakes := note.replaces;
        END IF;
        RETURN;
    END IF;

    IF current_setting('transaction_isolation') = 'serializable' THEN
        id := {schema}.put_keyed_serializable(run, taken_s);
        IF id IS NOT NULL THEN
            outcome := 'new';
            wakes := true;
            RETURN;
        END IF;
    END IF;

    -- Retry whenever the key or its job has changed since we read it.
    LOOP
        SELECT * INTO key_row FROM {schema}.unique_keys WHERE queue = run.queue AND key = run.key;
        -- A deferred rerun was requested before the job finished, so it ignores the key's reservation.
        IF key_row.job IS NULL OR key_row.free_at <= now OR is_applying_note AND key_row.free_at IS NOT NULL THEN
            has_key_lock := coalesce(has_key_lock, is_applying_note OR {schema}.lock_key(run.queue, run.key, {wait}));
            -- Delete the finished job's reservation, or the insert would conflict forever.
            IF key_row.job IS NOT NULL THEN
                DELETE FROM {schema}.unique_keys WHERE queue = run.queue AND key = run.key AND job = key_row.job;
            END IF;
            -- Waits for a transaction that has inserted the key.
            INSERT INTO {schema}.unique_keys (queue, key, unique_for_s) VALUES (run.queue, run.key, taken_s)
            ON CONFLICT DO NOTHING RETURNING job INTO id;
            CONTINUE WHEN NOT FOUND;
            PERFORM {schema}.insert_run(now, id, run, CASE WHEN is_applying_note THEN now END);
            outcome := 'new';
            wakes := true;
            RETURN;
        END IF;

        id := key_row.job;
        outcome := 'kept';
        IF key_row.free_at > now THEN
            RETURN;
        END IF;
        SELECT group_key, CASE WHEN claimed_at IS NULL OR attempts = 0 AND run_at <= claimed_at THEN created_at END AS created_at,
            {is_replaceable} AS is_replaceable, expires_at <= now AS has_expired, run_at > created_at AS is_delayed,
            attempts + released = key_row.skipped_claims AND run_at <= now AS was_skipped,
            replaced_by = pg_current_xact_id_if_assigned() AS is_own
        INTO live FROM {schema}.jobs WHERE id = key_row.job;
        IF NOT FOUND THEN
            -- The job has just finished, or was deleted by a release that predates unique keys.
            wakes := {schema}.end_key(now, run.queue, run.key, key_row.job) OR wakes;
            CONTINUE;
        ELSIF live.has_expired AND policy <> {deferred_replace} THEN
            IF policy = 'try' THEN
                -- Another transaction may have locked the job without holding the advisory lock.
                PERFORM FROM {schema}.jobs WHERE id = key_row.job FOR UPDATE SKIP LOCKED;
                IF NOT FOUND THEN
                    id := 0;
                    RETURN;
                END IF;
            END IF;
            has_key_lock := coalesce(has_key_lock, is_applying_note OR {schema}.lock_key(run.queue, run.key, {wait}));
            wakes := ({schema}.end_job(now, run.queue, key_row.job, 'expired')).wakes OR wakes;
            CONTINUE;
        END IF;

        IF policy IN ('keep', 'try') THEN
            RETURN;
        END IF;

        -- If a claim has marked the job, treat it as running (see `mark_skipped`).
        is_pending := live.is_replaceable AND (live.is_own OR live.was_skipped IS NOT TRUE) IS TRUE;
        IF policy = 'hold' THEN
            IF is_pending THEN
                CONTINUE WHEN NOT {schema}.hold_job(key_row.job, run.queue, run.key);
                wakes := true;
            END IF;
            RETURN;
        END IF;

        -- A job that a claim has skipped can still be replaced if this call postpones it. `replace` also
        -- overwrites one that was skipped a while ago, or the new payload would be lost.
        IF live.is_replaceable AND NOT is_pending THEN
            is_pending := (least(run.run_at, live.created_at::numeric + longest_s) > now
                OR policy = 'replace' AND key_row.skipped_at < now - 1) IS TRUE;
        END IF;
        IF policy = 'replace' AND NOT is_pending THEN
            RETURN;
        END IF;

        -- Defer a rerun, or a further replacement of a job that this transaction has already replaced.
        IF can_defer THEN
            must_defer := (has_key_lock AND NOT is_pending) OR (
                live.is_own AND NOT key_row.runs_again
                AND (live.group_key, key_row.unique_for_s) IS NOT DISTINCT FROM (run.group_key, taken_s)
                -- Adding or removing a delay moves the job in its group, which can't be deferred.
                AND (run.group_key IS NULL OR live.is_delayed = (run.run_at > now))
                AND (run.expires_at <= now) IS NOT TRUE
            );
        END IF;
        IF must_defer THEN
            -- A transaction with many keys may hold the key's row without the advisory lock. Wait for
            -- it now, because by commit we may hold application rows that it needs.
            IF NOT is_pending AND NOT has_waited THEN
                has_waited := {schema}.wait_for_key_row(run.queue, run.key);
                CONTINUE WHEN has_waited;
            END IF;
            outcome := {schema}.put_keyed_deferred(
                key_row.job, run, taken_s, longest_s, may_wake, replaces => is_pending, previous_note => NULL);
            wakes := wakes OR is_pending;
        ELSIF is_pending THEN
            CONTINUE WHEN NOT {schema}.replace_job(key_row.job, live.group_key, run, taken_s, longest_s);
            outcome := 'replaced';
            wakes := true;
        ELSE
            CONTINUE WHEN NOT {schema}.put_keyed_rerun(key_row.job, run, taken_s, longest_s);
            outcome := 'will_run_again';
        END IF;
        RETURN;
    END LOOP;
END
{quote};

-- The entry point for version 0.1.2. It disables notes, which that version's reads wouldn't apply.
CREATE OR REPLACE FUNCTION {schema}.insert_keyed(
    now bigint, policy text, queue text, key text, unique_for_s bigint, payload bytea, run_at bigint,
    priority bigint, expires_at bigint, visibility_timeout_s bigint, max_attempts bigint,
    backoff_base_s bigint, dead_letter_retention_s bigint, backoff_max_s bigint, headers text,
    new_group text, new_place bigint,
    OUT id bigint, OUT outcome text, OUT wakes boolean
) LANGUAGE plpgsql AS {quote}
BEGIN
    SELECT * INTO id, outcome, wakes FROM {schema}.put_keyed(ROW(
        priority, run_at, max_attempts, now, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s,
        dead_letter_retention_s, queue, key, headers, payload, new_group, new_place
    ), policy, unique_for_s, false, true);
END
{quote};

-- Finishes one job, where `how` is `done`, `cancelled` or `expired`. Returns whether the job was
-- removed and whether to wake its queue. An ack passes the claim count in `claims`, and also
-- deletes up to `purges` done jobs past their retention. Keep this in sync with `end` in
-- queue/end.rs.
--
-- A handler's ack sets `gives_way`, which polls a locked job for 500 ms and then fails. If it
-- waited for the lock instead, Postgres could detect a deadlock and abort the application's
-- transaction. Other acks and cancels in a transaction set `takes_turn`, to take the key's advisory
-- lock first.
CREATE OR REPLACE FUNCTION {schema}.end_job(
    now bigint, of_queue text, job bigint, how text, claims bigint = NULL, result bytea = NULL, purges bigint = 0,
    gives_way boolean = false, takes_turn boolean = false, OUT has_ended boolean, OUT wakes boolean
) LANGUAGE plpgsql {planner} AS {quote}
DECLARE
    ended {schema}.jobs;
    -- Null without a policy.
    keeps_done boolean;
BEGIN
    IF takes_turn THEN
        PERFORM {schema}.lock_key(of_queue, unique_key, {wait}) FROM {schema}.jobs
        WHERE id = job AND unique_key IS NOT NULL AND queue IS NOT DISTINCT FROM of_queue;
    END IF;
    WHILE gives_way LOOP
        PERFORM FROM {schema}.jobs WHERE id = job FOR UPDATE SKIP LOCKED;
        EXIT WHEN FOUND;
        EXIT WHEN NOT EXISTS (SELECT FROM {schema}.jobs WHERE id = job AND attempts + released = claims);
        IF clock_timestamp() > statement_timestamp() + interval '500 ms' THEN
            RAISE lock_not_available USING MESSAGE = format('another transaction has locked job %s', job);
        END IF;
        PERFORM pg_sleep(0.002);
    END LOOP;
    SELECT keep_done_s IS NOT NULL INTO keeps_done FROM {schema}.policies WHERE queue = of_queue;
    IF how = 'expired' OR how = 'done' AND keeps_done THEN
        -- If the application has made all constraints immediate, the trigger would delete the workflow
        -- before we store the dead or done job.
        SET CONSTRAINTS {schema}.live_run_gone DEFERRED;
    END IF;
    DELETE FROM {schema}.jobs WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND CASE how
        WHEN 'done' THEN attempts + released = claims AND {lease_is_valid} WHEN 'expired' THEN expires_at <= now ELSE true END
    RETURNING * INTO ended;
    has_ended := FOUND;
    wakes := false;
    IF NOT has_ended THEN
        RETURN;
    END IF;
    IF ended.unique_key IS NOT NULL THEN
        wakes := {schema}.end_key(now, of_queue, ended.unique_key, job);
    END IF;
    IF how = 'expired' THEN
        INSERT INTO {schema}.dead_jobs ({kept}, progress, fan_in, last_error, died_at, purge_at)
        SELECT {kept}, progress, fan_in, 'expired', now,
            now + CASE WHEN dead_letter_retention_s IS NOT NULL THEN least(dead_letter_retention_s, 9223372036854775807 - greatest(now, 0)) END
        FROM (SELECT ended.*) AS dead;
    END IF;
    IF ended.member_of IS NOT NULL THEN
        INSERT INTO {schema}.ended_members
        SELECT id, end_job.job, how, CASE how WHEN 'expired' THEN how END, result, CASE WHEN how <> 'done' THEN ended.payload END
        FROM {schema}.fan_ins WHERE id = ended.member_of;
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
        SELECT queue, group_key, due_at, since, fan_in FROM {schema}.check_members(now, ARRAY[ended.member_of]);
    ELSIF ended.fan_in IS NOT NULL THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
        VALUES (of_queue, {no_group}, {cleanup_check}, now, ended.fan_in);
    END IF;
    IF ended.group_key IS NOT NULL OR keeps_done IS NOT NULL THEN
        wakes := {schema}.end_gated(now, ended, how = 'done' AND keeps_done IS TRUE);
        IF result IS NOT NULL THEN
            UPDATE {schema}.done_jobs SET output = result WHERE id = job;
        END IF;
        IF purges > 0 THEN
            {purge_done};
        END IF;
    END IF;
END
{quote};

-- Acks a job in its handler's transaction, and returns whether the claim was still valid. This is a
-- fast path in front of `end_job`, for an unlocked job without a key, group, fan-in or policy.
--
-- If a heartbeat commits during the statement, the DELETE can't see the row version that was locked,
-- and `end_job` deletes it instead.
CREATE OR REPLACE FUNCTION {schema}.ack_handled(now bigint, of_queue text, job bigint, claims bigint)
RETURNS boolean LANGUAGE plpgsql {planner} SET enable_tidscan = on AS {quote}
BEGIN
    DELETE FROM {schema}.jobs WHERE ctid = (
        SELECT ctid FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
            AND num_nonnulls(unique_key, group_key, member_of, fan_in) = 0
            AND NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue)
        FOR UPDATE SKIP LOCKED
    );
    IF FOUND THEN
        RETURN true;
    END IF;
    RETURN ({schema}.end_job(now, of_queue, job, 'done', claims, gives_way => true)).has_ended;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.ack_handled(bigint, text, bigint, bigint) TO PUBLIC;

-- Like `ack_handled`, for several jobs with the same claim count. Returns the acked jobs' ids.
CREATE OR REPLACE FUNCTION {schema}.ack_all_handled(now bigint, of_queue text, ids bigint[], claims bigint)
RETURNS SETOF bigint LANGUAGE plpgsql {generic_planner} SET enable_tidscan = on AS {quote}
DECLARE
    deleted bigint;
BEGIN
    RETURN QUERY DELETE FROM {schema}.jobs WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.jobs
        WHERE id = ANY (ids) AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
            AND num_nonnulls(unique_key, group_key, member_of, fan_in) = 0
            AND NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue)
        FOR UPDATE SKIP LOCKED
    )) RETURNING id;
    GET DIAGNOSTICS deleted = ROW_COUNT;
    IF deleted < cardinality(ids) THEN
        RETURN QUERY SELECT job FROM unnest(ARRAY(SELECT id FROM {schema}.jobs WHERE id = ANY (ids))) AS job
        WHERE ({schema}.end_job(now, of_queue, job, 'done', claims, gives_way => true)).has_ended;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.ack_all_handled(bigint, text, bigint[], bigint) TO PUBLIC;

-- Acks the unlocked jobs that need only a DELETE: those without a key, group, fan-in or policy.
-- Returns positions in `ids` rather than ids, because a batch can contain two claims of one job.
CREATE OR REPLACE FUNCTION {schema}.ack_plain(now bigint, of_queue text, ids bigint[], numbers bigint[])
RETURNS SETOF bigint LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue) THEN
        RETURN QUERY WITH held AS MATERIALIZED (
            SELECT job, min(nth) AS nth FROM unnest(ids, numbers) WITH ORDINALITY AS given (job, claims, nth) CROSS JOIN LATERAL (
                SELECT FROM {schema}.jobs
                WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
                    AND num_nonnulls(unique_key, group_key, member_of, fan_in) = 0
                FOR UPDATE SKIP LOCKED
            ) AS locked GROUP BY job
        ), acked AS (DELETE FROM {schema}.jobs WHERE id = ANY (ARRAY(SELECT job FROM held)))
        SELECT nth FROM held;
    END IF;
END
{quote};

-- Reads a job inside a transaction, first applying any replacement that the transaction deferred.
CREATE OR REPLACE FUNCTION {schema}.find_job(
    job bigint, OUT live {schema}.jobs, OUT dead {schema}.dead_jobs, OUT done {schema}.done_jobs
) LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    -- Read the live table first, so that we don't miss a job that finishes meanwhile.
    SELECT * INTO live FROM {schema}.jobs WHERE id = job;
    IF live.replaced_by = pg_current_xact_id_if_assigned() THEN
        PERFORM {schema}.apply_note(live.queue, live.unique_key);
        SELECT * INTO live FROM {schema}.jobs WHERE id = job;
    ELSIF live.id IS NULL THEN
        SELECT * INTO dead FROM {schema}.dead_jobs WHERE id = job;
        SELECT * INTO done FROM {schema}.done_jobs WHERE id = job;
    END IF;
END
{quote};

-- Returns a key's live job. If this transaction deferred a rerun and the original job has since
-- finished, the rerun is enqueued now and its id is returned.
CREATE OR REPLACE FUNCTION {schema}.find_key(of_queue text, of_key text) RETURNS bigint LANGUAGE plpgsql
{planner} AS {quote}
DECLARE
    live bigint;
BEGIN
    LOOP
        live := (SELECT job FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key AND free_at IS NULL);
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RETURN live;
        END IF;
        PERFORM FROM {schema}.key_notes WHERE {is_own_note} AND queue = of_queue AND key = of_key LIMIT 1;
        IF NOT FOUND OR EXISTS (SELECT FROM {schema}.jobs WHERE id = live) THEN
            RETURN live;
        END IF;
        PERFORM {schema}.apply_note(of_queue, of_key);
    END LOOP;
END
{quote};

-- Grant explicitly, because the database's default privileges may exclude other roles.
GRANT EXECUTE ON FUNCTION {schema}.lock_key(text, text, boolean), {schema}.debounce({schema}.next_runs, bigint, bigint),
    {schema}.insert_run(bigint, bigint, {schema}.next_runs, bigint),
    {schema}.set_next_run(bigint, {schema}.next_runs, bigint, bigint), {schema}.take_note(text, text),
    {schema}.apply_note(text, text), {schema}.apply_notes(boolean), {schema}.end_key(bigint, text, text, bigint),
    {schema}.replace_job(bigint, text, {schema}.next_runs, bigint, bigint), {schema}.hold_job(bigint, text, text),
    {schema}.mark_skipped(bigint, bigint[], bigint[], bigint),
    {schema}.put_keyed({schema}.next_runs, text, bigint, boolean, boolean, bigint),
    {schema}.insert_keyed(bigint, text, text, text, bigint, bytea, bigint, bigint, bigint, bigint, bigint, bigint, bigint, bigint, text, text, bigint),
    {schema}.end_job(bigint, text, bigint, text, bigint, bytea, bigint, boolean, boolean),
    {schema}.ack_plain(bigint, text, bigint[], bigint[]), {schema}.find_job(bigint), {schema}.find_key(text, text) TO PUBLIC;
GRANT EXECUTE ON FUNCTION {schema}.put_keyed_serializable({schema}.next_runs, bigint),
    {schema}.put_keyed_rerun(bigint, {schema}.next_runs, bigint, bigint),
    {schema}.put_keyed_deferred(bigint, {schema}.next_runs, bigint, bigint, boolean, boolean, bigint),
    {schema}.wait_for_key_row(text, text) TO PUBLIC;

-- Groups (see docs/decisions/groups.md)
--
-- A grouped job waits until a claim "opens" it by giving it a round-robin position (`turn`). Any
-- transaction that changes a group also inserts a "check", a row that asks the next claim to
-- re-examine the group. A claim only deletes checks that were visible when it read their groups, so
-- a change that it can't see keeps its check.
--
-- While an old snapshot is held, a group may have a bookmark that lets scans skip dead tuples. It
-- stores a position (`place`) and lists the open jobs before it. Every other job that is open, or
-- waiting without a delay, must be at or after either that position or some check's `first_place`.

-- Raises the schema version when the first grouped or done job is stored. It inserts a dummy check
-- with an empty queue name to fire a deferred trigger, so the version row is only locked at commit.
CREATE OR REPLACE FUNCTION {schema}.require_policies() RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF EXISTS (SELECT FROM {schema}.schema_version WHERE version < 10) THEN
        INSERT INTO {schema}.group_checks VALUES ('', gen_random_uuid(), 0, 0);
    END IF;
    RETURN true;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.raise_for_groups() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    -- `require_run_control` passes a higher version in `due_at`.
    PERFORM {schema}.require_version(greatest(10, new.due_at));
    DELETE FROM {schema}.group_checks WHERE queue = '' AND group_key = new.group_key;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.raise_for_groups() FROM PUBLIC;

-- Parks an existing job in a group, and inserts a check.
CREATE OR REPLACE FUNCTION {schema}.join_group(job bigint, name text, first_id bigint)
RETURNS void LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    WITH parked AS (
        UPDATE {schema}.jobs SET group_key = name, place = coalesce(first_id, place),
            claim_expires_at = {waiting}, turn = NULL, joins_at = {joins_at}
        WHERE id = job RETURNING queue, group_key, joins_at, greatest(run_at, created_at), coalesce(place, id)
    )
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    SELECT * FROM parked WHERE {schema}.require_policies();
END
{quote};

-- Moves each group's bookmark to its first waiting job, passing at most 100 open jobs. `starts`
-- maps group names to the positions to search from.
CREATE OR REPLACE FUNCTION {schema}.mark_groups(of_queue text, starts jsonb) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    WITH given AS MATERIALIZED (
        SELECT key AS name, value::bigint AS start, newest.* FROM jsonb_each(starts) LEFT JOIN LATERAL (
            SELECT ctid AS address, number, jobs AS listed FROM {schema}.bookmarks
            WHERE queue = of_queue AND group_key = key ORDER BY number DESC LIMIT 1
        ) AS newest ON true
    ), earlier AS (
        DELETE FROM {schema}.bookmarks WHERE ctid = ANY (ARRAY(SELECT address FROM given))
    )
    INSERT INTO {schema}.bookmarks (queue, group_key, number, jobs, place)
    SELECT of_queue, name, greatest(number + 1, {microsecond}), ids[:100], least(coalesce(pg_sequence_last_value({job_ids}), start), places[101], (
        SELECT coalesce(place, id) FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at = {immediately}
            AND coalesce(place, id) >= start ORDER BY 1 LIMIT 1
    )) FROM given CROSS JOIN LATERAL (
        SELECT array_agg(id ORDER BY place, id) AS ids, array_agg(place ORDER BY place, id) AS places FROM ({first_open_jobs}) AS open_jobs
    ) AS sorted;
END
{quote};

-- Opens jobs in the groups with due checks, oldest check first. Each round covers up to 128 groups
-- and 128 jobs per group. `most` is the policy's `group_limit`, and `holds` is its `hold_on_dead`.
-- The caller must hold the queue's advisory lock.
CREATE OR REPLACE FUNCTION {schema}.open_groups(
    now bigint, of_queue text, most bigint, holds boolean, wanted bigint, first_check uuid, has_bookmarks boolean
) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    due text[];
    blocked text[] := '{}';
    skipped bigint[] := '{}';
    opened bigint;
    is_rated boolean;
    delayed_first boolean;
    to_mark jsonb;
BEGIN
    FOR round IN 1..40 LOOP
        due := ARRAY({due_checks} LIMIT 128);
        EXIT WHEN due = '{}';
        -- A workflow that has freed its place rejoins as a delayed job, so its priority requires that
        -- delayed jobs go before the backlog. Requeued jobs stay first.
        SELECT EXISTS (SELECT FROM {schema}.group_rates WHERE queue = of_queue),
            EXISTS (SELECT FROM {schema}.workflow_policies WHERE queue = of_queue AND free_group_on_wait AND resume_priority IS NOT NULL)
        INTO is_rated, delayed_first;
        WITH taken AS (
            -- Delete future checks too, since their jobs may be gone. `later` inserts the one that is
            -- still needed.
            DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY(
                SELECT found.ctid FROM (SELECT DISTINCT unnest(due) AS name) AS names CROSS JOIN LATERAL (
                    SELECT ctid FROM {schema}.group_checks
                    WHERE queue = of_queue AND group_key = name AND (due_at, id) >= ({immediately}, first_check) ORDER BY due_at, id OFFSET 0
                ) AS found
            )) RETURNING group_key, coalesce(first_place, {immediately}) AS arrived
        ), groups AS MATERIALIZED (
            SELECT name, marked, listed, least(coalesce(marked, {immediately}), arrived) AS start
            FROM (SELECT group_key AS name, min(arrived) AS arrived FROM taken GROUP BY group_key) AS checked LEFT JOIN LATERAL (
                SELECT place AS marked, jobs AS listed FROM {schema}.bookmarks
                WHERE has_bookmarks AND queue = of_queue AND group_key = name ORDER BY number DESC LIMIT 1
            ) AS newest ON true
        ), rooms AS MATERIALIZED (
            SELECT name, start, least(CASE
                WHEN holds AND {has_dead_job} THEN 0
                WHEN most IS NULL THEN 128
                ELSE least(128, greatest(0, most - (SELECT count(*) FROM ({open_jobs}) AS open_jobs)))
            END, CASE WHEN is_rated THEN greatest(0,
                coalesce((
                    -- Rows don't matter once they have been due for 0.1 s; see "Per-group rates".
                    SELECT allowed FROM {schema}.rated_groups
                    WHERE queue = of_queue AND group_key = name AND charged_until_us >= (now - 1) * 1000000::numeric
                    ORDER BY charged_until_us DESC LIMIT 1
                ), 1) - (SELECT count(*) FROM ({opened_jobs}) AS opened_jobs)
            ) END) AS room
            FROM groups
        ), next AS MATERIALIZED (
            SELECT name, first.* FROM rooms CROSS JOIN LATERAL (
                SELECT id, place, joins_at, row_number() OVER (
                    ORDER BY joins_at > now, delayed_first AND joins_at = {immediately} AND joined_at > {immediately}, joined_at, place
                ) AS nth
                FROM (
                    -- The running maximum keeps undelayed jobs in order even if the clock was set back.
                    -- A requeued job sorts before all delayed ones.
                    (SELECT id, coalesce(place, id) AS place, joins_at,
                        max(CASE WHEN place IS NULL THEN created_at ELSE coalesce(joined_at, joins_at) END)
                            OVER (ORDER BY coalesce(place, id) ROWS UNBOUNDED PRECEDING) AS joined_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at = {immediately}
                        AND coalesce(place, id) >= start
                    ORDER BY 2 LIMIT room)
                    UNION ALL
                    (SELECT id, coalesce(place, id), joins_at, joins_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at > {immediately}
                    ORDER BY 3, 2 LIMIT room)
                ) AS lines
            ) AS first
            WHERE nth <= room
        ), locked AS MATERIALIZED (
            -- Don't wait for a locked job, but don't let the rest of its group overtake it.
            SELECT *, bool_and(is_locked) OVER (PARTITION BY name ORDER BY nth) AS is_free FROM (
                SELECT *, (
                    SELECT (jobs.group_key, jobs.joins_at) = (name, next.joins_at) FROM {schema}.jobs
                    WHERE jobs.id = next.id FOR NO KEY UPDATE SKIP LOCKED
                ) IS TRUE AS is_locked
                FROM next WHERE joins_at <= now OFFSET 0
            ) AS tried
        ), turns AS MATERIALIZED (
            -- Round-robin: every group's first job comes before any group's second.
            SELECT id AS job, nextval({job_ids}) AS number FROM locked WHERE is_free ORDER BY nth, place
        ), updated AS (
            UPDATE {schema}.jobs SET claim_expires_at = {opened}, joins_at = NULL, opened_at = now,
                turn = ((SELECT jsonb_object_agg(job, number) FROM turns) -> id::text)::bigint
            WHERE id = ANY (ARRAY(SELECT job FROM turns))
        ), later AS (
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            SELECT of_queue, name, min(joins_at), greatest(min(joins_at), now), {no_place} FROM next
            WHERE joins_at > now OR nth = 128 AND id IN (SELECT job FROM turns) GROUP BY name
        )
        SELECT count(*) FILTER (WHERE is_free), blocked || array_agg(DISTINCT name) FILTER (WHERE NOT is_free),
            skipped || array_agg(id) FILTER (WHERE NOT is_locked), (
                -- A bookmark must move back if an earlier job has arrived. Moving it forward is only an
                -- optimization, so we do that about once per 16 jobs.
                SELECT jsonb_object_agg(name, start) FROM (
                    SELECT name, min(start) AS start FROM (
                        SELECT name, start, marked FROM groups UNION ALL SELECT name, place, NULL FROM locked
                    ) AS places WHERE has_bookmarks
                    GROUP BY name HAVING min(start) < min(marked) OR random() * 16 < count(*)
                ) AS chosen
            )
        INTO opened, blocked, skipped, to_mark FROM locked;
        IF to_mark IS NOT NULL THEN
            PERFORM {schema}.mark_groups(of_queue, to_mark);
        END IF;
        wanted := wanted - opened;
        EXIT WHEN wanted <= -128 OR greatest(cardinality(due), opened) < 128;
    END LOOP;
    IF blocked <> '{}' THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT of_queue, unnest(blocked), {immediately}, now, {no_place};
        PERFORM {schema}.mark_skipped(now, skipped, '{}', 1);
    END IF;
END
{quote};

-- The fast path for `open_groups`, for groups that each admit at most one undelayed job. Deletes the
-- `checks`, and locks and returns those jobs in claim order. The caller must claim or open all of
-- them. If any of the groups needs `open_groups`, this changes nothing and returns NULL.
--
-- `checks` must be all of the queue's due checks. The queue must have no per-group rate or bookmarks.
CREATE OR REPLACE FUNCTION {schema}.take_group_heads(
    now bigint, of_queue text, most bigint, holds boolean, checks tid[], has_future_checks boolean
) RETURNS bigint[] LANGUAGE plpgsql AS {quote}
DECLARE
    heads bigint[];
BEGIN
    IF holds OR has_future_checks THEN
        PERFORM FROM (SELECT group_key AS name FROM {schema}.group_checks WHERE ctid = ANY (checks)) AS groups
        WHERE holds AND {has_dead_job} OR has_future_checks AND (
            SELECT true FROM {schema}.group_checks WHERE queue = of_queue AND group_key = name AND due_at > now LIMIT 1
        ) LIMIT 1;
        IF FOUND THEN
            RETURN NULL;
        END IF;
    END IF;
    -- In `jobs_groups`, a group's undelayed jobs come first, then its delayed ones, then its open
    -- ones. The last entry therefore shows whether there are any of the other two kinds.
    heads := ARRAY(
        SELECT CASE WHEN tail.joins_at = {immediately} AND (most = 1 OR head.ctid = tail.ctid) AND (expires_at <= now) IS NOT TRUE
            -- This fails if the job is locked, or has changed since the statement began.
            AND head.ctid = (SELECT ctid FROM {schema}.jobs WHERE ctid = head.ctid FOR NO KEY UPDATE SKIP LOCKED)
        THEN head.id END
        FROM (SELECT DISTINCT group_key AS name FROM {schema}.group_checks WHERE ctid = ANY (checks)) AS groups
        CROSS JOIN LATERAL (
            SELECT ctid, joins_at FROM {schema}.jobs WHERE queue = of_queue AND group_key = name
            ORDER BY joins_at DESC, coalesce(place, id) DESC LIMIT 1
        ) AS tail CROSS JOIN LATERAL (
            SELECT ctid, id, priority, expires_at, joins_at, coalesce(place, id) AS position FROM {schema}.jobs
            WHERE queue = of_queue AND group_key = name ORDER BY joins_at, position LIMIT 1
        ) AS head
        -- Leave out the groups with no waiting job, and those that are full.
        WHERE head.joins_at IS NOT NULL AND (tail.joins_at IS NULL AND most = 1) IS NOT TRUE
        ORDER BY priority DESC, position
    );
    IF array_position(heads, NULL) IS NOT NULL THEN
        RETURN NULL;
    END IF;
    DELETE FROM {schema}.group_checks WHERE ctid = ANY (checks);
    RETURN heads;
END
{quote};

-- Opens jobs that `take_group_heads` returned, in the given order.
CREATE OR REPLACE FUNCTION {schema}.open_group_heads(now bigint, heads bigint[]) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    -- Both subqueries run once. The second saves copying the array for every row.
    UPDATE {schema}.jobs SET claim_expires_at = {opened}, joins_at = NULL, opened_at = now,
        turn = (ARRAY(SELECT nextval({job_ids}) FROM unnest(heads)))[array_position((SELECT heads[:]), id)]
    WHERE id = ANY (heads);
END
{quote};

-- Returns a queue's first opened jobs in claim order. `levels` are valid watermarks, or NULL.
CREATE OR REPLACE FUNCTION {schema}.opened_candidates(search_limit bigint, of_queue text, levels bigint[])
RETURNS bigint[] LANGUAGE plpgsql AS {quote}
BEGIN
    IF levels IS NULL THEN
        RETURN ARRAY({first_opened_from_start});
    END IF;
    RETURN ARRAY(SELECT id FROM ({first_opened}) AS opened);
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.take_group_heads(bigint, text, bigint, boolean, tid[], boolean),
    {schema}.open_group_heads(bigint, bigint[]), {schema}.opened_candidates(bigint, text, bigint[]) TO PUBLIC;

-- Inserts a check when a dead job is deleted, since the job may have been blocking its group.
CREATE OR REPLACE FUNCTION {schema}.free_group() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    VALUES (old.queue, old.group_key, {immediately}, floor(date_part('epoch', clock_timestamp())), {no_place});
    RETURN NULL;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.require_policies(), {schema}.join_group(bigint, text, bigint), {schema}.mark_groups(text, jsonb),
    {schema}.open_groups(bigint, text, bigint, boolean, bigint, uuid, boolean) TO PUBLIC;

-- Fan-ins (see docs/decisions/fan-ins.md)
--
-- Members that finish concurrently each see the other as live, so they can't tell when the fan-in
-- is complete. They insert a check instead, and the next claim on the follow-up's queue decides.
-- Checks for fan-ins and workflows have an empty `group_key`.
--
-- A member can skip the check if another is "untouched", meaning live and not being deleted. That
-- member will make the same test later, so the last to finish always inserts a check. If it commits
-- before an earlier member does, the claim finds that member locked and keeps the check.

-- Looks for an untouched member among the eight newest, which usually finish last. `xmax = xmin`
-- counts as untouched because a claim leaves its own transaction id in `xmax`.
CREATE OR REPLACE FUNCTION {schema}.has_untouched_member(of_fan_in bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN EXISTS (
        SELECT FROM (
            SELECT xmax = 0 OR xmax = xmin AS is_untouched FROM {schema}.jobs WHERE member_of = of_fan_in ORDER BY id + 0 DESC LIMIT 8
        ) AS last WHERE is_untouched
    );
END
{quote};

-- Returns the checks that the caller must insert after deleting members of the fan-ins `ids`, and
-- wakes their queues. A serializable transaction never skips a check, because reading the other
-- members could cause a serialization failure.
CREATE OR REPLACE FUNCTION {schema}.check_members(now bigint, ids bigint[])
RETURNS SETOF {schema}.group_checks LANGUAGE plpgsql STRICT {generic_planner} AS {quote}
DECLARE
    this bigint;
    its_queue text;
BEGIN
    FOREACH this IN ARRAY ids LOOP
        IF current_setting('transaction_isolation') <> 'serializable' THEN
            CONTINUE WHEN {schema}.has_untouched_member(this);
        END IF;
        SELECT queue INTO its_queue FROM {schema}.fan_ins WHERE id = this;
        CONTINUE WHEN NOT FOUND;
        RETURN NEXT ROW(its_queue, {no_group}, {new_check}, now, NULL, this, NULL, NULL)::{schema}.group_checks;
        IF {has_room} THEN
            PERFORM pg_notify({channel}, {queue_wake} || its_queue);
        END IF;
    END LOOP;
END
{quote};

-- Processes up to 1024 fan-in and workflow checks. Returns true if more follow-ups may be due. The
-- caller must hold the queue's advisory lock.
--
-- Once a fan-in has no live members, its follow-up is allowed to run. If the follow-up is gone, the
-- fan-in is deleted, at most 1000 member results per call. Workflow checks and completed joins are
-- passed to `follow_run`. If a job is locked, we insert its check again instead of waiting.
CREATE OR REPLACE FUNCTION {schema}.follow_fan_ins(now bigint, of_queue text, first_check uuid, is_held boolean) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    checked bigint[];
    runs bigint[];
    checked_id bigint;
    state record;
    delete_budget bigint := 1000;
    deleted bigint;
    is_handled boolean;
    has_more boolean;
BEGIN
    WITH taken AS (
        DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY({other_checks} LIMIT 1024)) RETURNING fan_in, run_id, due_at
    )
    SELECT array_agg(DISTINCT fan_in) FILTER (WHERE fan_in IS NOT NULL), array_agg(DISTINCT run_id) FILTER (WHERE run_id IS NOT NULL),
        count(*) FILTER (WHERE due_at < {blocked_check}) = 1024
    INTO checked, runs, has_more FROM taken;
    FOREACH checked_id IN ARRAY coalesce(checked, '{}') LOOP
        CONTINUE WHEN {schema}.has_untouched_member(checked_id);
        -- Use one statement, because dying or being requeued moves the follow-up between tables.
        SELECT job, run_id, live.waits, live.group_key,
            ARRAY(SELECT id FROM {schema}.jobs WHERE member_of = checked_id ORDER BY id + 0 DESC LIMIT 8) AS members,
            live.waits IS NULL AND NOT EXISTS (SELECT FROM {schema}.dead_jobs WHERE id = job) AS is_gone
        INTO state FROM {schema}.fan_ins LEFT JOIN LATERAL (
            SELECT group_key, ({awaits_members}) IS TRUE AS waits FROM {schema}.jobs WHERE id = job OFFSET 0
        ) AS live ON true WHERE id = checked_id;
        CONTINUE WHEN NOT FOUND;
        is_handled := true;
        IF state.members <> '{}' THEN
            -- A member also looks touched after a rollback or a mere lock. If we can lock one, it is
            -- still live and will insert its own check.
            PERFORM FROM {schema}.jobs WHERE id = ANY (state.members) LIMIT 1 FOR KEY SHARE SKIP LOCKED;
            is_handled := FOUND;
        ELSIF state.run_id IS NOT NULL THEN
            runs := runs || state.run_id;
        ELSIF state.waits THEN
            -- A follow-up that has a `place` was requeued or imported, and keeps its position. While an
            -- old snapshot is held, an ungrouped one becomes a delayed job, as in `wake_run`.
            UPDATE {schema}.jobs SET claim_expires_at = NULL, run_at = CASE WHEN place IS NULL THEN greatest(run_at, now) ELSE run_at END,
                created_at = CASE WHEN is_held AND group_key IS NULL THEN least(created_at, now - 1) ELSE created_at END,
                place = CASE WHEN group_key IS NOT NULL THEN coalesce(place, id) END,
                joined_at = CASE WHEN group_key IS NOT NULL AND place IS NULL THEN created_at ELSE joined_at END
            WHERE id = (SELECT id FROM {schema}.jobs WHERE id = state.job FOR NO KEY UPDATE SKIP LOCKED);
            is_handled := FOUND;
            IF is_handled AND state.group_key IS NOT NULL THEN
                PERFORM {schema}.join_group(state.job, state.group_key, NULL);
            END IF;
        ELSIF state.is_gone THEN
            DELETE FROM {schema}.ended_members WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {schema}.ended_members WHERE fan_in = checked_id ORDER BY job LIMIT delete_budget
            ));
            GET DIAGNOSTICS deleted = ROW_COUNT;
            is_handled := deleted < delete_budget;
            delete_budget := delete_budget - deleted;
            DELETE FROM {schema}.fan_ins WHERE is_handled AND id = checked_id;
        END IF;
        IF NOT is_handled THEN
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
            VALUES (of_queue, {no_group}, CASE WHEN state.waits OR state.run_id IS NOT NULL THEN {blocked_check} ELSE {cleanup_check} END, now, checked_id);
        END IF;
    END LOOP;
    FOREACH checked_id IN ARRAY coalesce(runs, '{}') LOOP
        CONTINUE WHEN {schema}.follow_run(now, checked_id);
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        VALUES (of_queue, {no_group}, {blocked_check}, now, checked_id);
    END LOOP;
    RETURN has_more;
END
{quote};

-- Inserts a check when a dead follow-up is purged or requeued, so that a claim re-examines its fan-in.
CREATE OR REPLACE FUNCTION {schema}.check_fan_in() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
    VALUES (old.queue, {no_group}, {new_check}, floor(date_part('epoch', clock_timestamp())), old.fan_in);
    RETURN NULL;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.has_untouched_member(bigint), {schema}.check_members(bigint, bigint[]),
    {schema}.follow_fan_ins(bigint, text, uuid, boolean) TO PUBLIC;

-- Workflows, called "runs" in this section (see docs/decisions/workflows.md)
--
-- Changing a workflow requires the lock on its job's row. The exception is sending a signal, which
-- inserts a check for a claim to process under that lock. So a signal can't be missed: either the
-- claim finds the job suspended, or the suspending workflow finds the signal.

-- Locks a claimed job and marks it as a workflow. Returns the workflow's id, or null if the claim
-- was lost. Like `end_job`, it polls a locked job for 500 ms and then fails.
--
-- It also renews a lease that is half over. Heartbeats skip locked jobs, and could miss a job with
-- many steps every time.
CREATE OR REPLACE FUNCTION {schema}.hold_run(now bigint, of_queue text, job bigint, claims bigint)
RETURNS bigint LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    held record;
BEGIN
    LOOP
        SELECT coalesce(run_id, id) AS id, has_begun, claim_expires_at - now <= visibility_timeout_s / 2 AS is_old INTO held FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
        FOR NO KEY UPDATE SKIP LOCKED;
        EXIT WHEN FOUND;
        IF NOT EXISTS (
            SELECT FROM {schema}.jobs
            WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
        ) THEN
            RETURN NULL;
        ELSIF clock_timestamp() > statement_timestamp() + interval '500 ms' THEN
            RAISE lock_not_available USING MESSAGE = format('another transaction has locked job %s', job);
        END IF;
        PERFORM pg_sleep(0.002);
    END LOOP;
    IF held.has_begun IS NULL OR held.is_old THEN
        UPDATE {schema}.jobs SET run_id = held.id, has_begun = true, claim_expires_at = CASE WHEN held.is_old
            THEN now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0)) ELSE claim_expires_at END
        WHERE id = job;
        IF held.has_begun IS NULL AND held.id <> job THEN
            UPDATE {schema}.requeued_runs SET plain_job = NULL WHERE id = held.id;
        END IF;
    END IF;
    RETURN held.id;
END
{quote};

-- Saves a step, or completes a wait that is over. The returned `state` is one of:
--
-- - `lost`: the claim is no longer valid.
-- - `ended`: the step is complete. For a signal, `result` is its value.
-- - `joined`: the join's members have all finished, or its deadline has passed.
-- - `waits`: the workflow must wait, and `until` is the deadline.
-- - `cancel`: the wait is unfinished, and a cancellation is pending.
CREATE OR REPLACE FUNCTION {schema}.save_step(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, its_name text, its_kind text, given bytea, timeout_s bigint,
    its_fan_in bigint, changes_job boolean, OUT state text, OUT result bytea, OUT until bigint
) LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    workflow_id bigint;
    has_ended boolean;
    must_cancel boolean;
BEGIN
    -- Fast path for an ordinary step that needn't update its job.
    IF its_kind = 'step' AND NOT changes_job THEN
        INSERT INTO {schema}.steps (run_id, number, ended_at, name, kind, value)
        SELECT run_id, nth, now, its_name, its_kind, given FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
            AND has_begun AND {lease_is_fresh}
        FOR NO KEY UPDATE SKIP LOCKED ON CONFLICT DO NOTHING;
        IF FOUND THEN
            state := 'ended';
            RETURN;
        END IF;
    END IF;
    workflow_id := {schema}.hold_run(now, of_queue, job, claims);
    IF workflow_id IS NULL THEN
        state := 'lost';
        RETURN;
    END IF;
    IF its_kind <> 'step' THEN
        DELETE FROM {schema}.suspensions WHERE run_id = workflow_id;
    END IF;
    INSERT INTO {schema}.steps AS stored (run_id, number, deadline, ended_at, fan_in, name, kind, value)
    VALUES (workflow_id, nth, CASE WHEN timeout_s IS NOT NULL THEN now + least(timeout_s, 9223372036854775807 - greatest(now, 0)) END,
        CASE WHEN given IS NOT NULL AND its_kind <> 'retry' THEN now END, its_fan_in, its_name, its_kind, given)
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = excluded.ended_at, value = excluded.value, suspended_by = NULL,
        kind = excluded.kind, deadline = CASE stored.kind WHEN 'retry' THEN excluded.deadline ELSE stored.deadline END
    WHERE stored.ended_at IS NULL AND excluded.value IS NOT NULL;
    IF given IS NULL THEN
        SELECT ended_at IS NOT NULL, value, deadline, {cancel_requested_at} IS NOT NULL
        INTO has_ended, result, until, must_cancel FROM {schema}.steps WHERE run_id = workflow_id AND number = nth;
    ELSIF its_kind IN ('retry', 'failed', 'cancelled') THEN
        PERFORM {schema}.require_run_control();
        DELETE FROM {schema}.signals WHERE its_kind = 'cancelled' AND run_id = workflow_id AND number < 0;
        SELECT deadline INTO until FROM {schema}.steps WHERE run_id = workflow_id AND number = nth AND ended_at IS NULL;
        IF FOUND THEN
            state := 'waits';
            RETURN;
        END IF;
    END IF;
    IF NOT has_ended THEN
        IF must_cancel THEN
            state := 'cancel';
            RETURN;
        ELSIF its_kind = 'join' THEN
            state := CASE WHEN until <= now OR NOT {schema}.has_member(its_fan_in) THEN 'joined' ELSE 'waits' END;
            RETURN;
        ELSIF its_kind = 'signal' THEN
            DELETE FROM {schema}.signals WHERE ctid = (
                SELECT ctid FROM {schema}.signals WHERE run_id = workflow_id AND number > 0 AND name = its_name ORDER BY number LIMIT 1
            ) RETURNING value INTO result;
        END IF;
        IF result IS NULL AND until > now THEN
            state := 'waits';
            RETURN;
        END IF;
        UPDATE {schema}.steps SET ended_at = now, value = result, suspended_by = NULL WHERE run_id = workflow_id AND number = nth;
    END IF;
    state := 'ended';
    IF changes_job THEN
        UPDATE {schema}.jobs SET released = released + attempts - 1, attempts = 1, last_error = NULL
        WHERE id = job AND (attempts > 1 OR last_error IS NOT NULL);
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.has_member(of_fan_in bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN (SELECT true FROM {schema}.jobs WHERE member_of = of_fan_in ORDER BY id + 0 DESC LIMIT 1) IS NOT NULL;
END
{quote};

-- Makes a suspended job ready if its signal has arrived, its join is complete or a cancellation is
-- pending. A parked job rejoins its group instead. The caller must have locked the job.
--
-- The job becomes a delayed job that is due now, which means moving `created_at` back if it was
-- enqueued this second. It then sorts after the watermark for delayed jobs, so the `late_job`
-- trigger doesn't have to invalidate the watermarks.
--
-- This function also adds the job to `suspensions`. A `suspend_run` call that is blocked by the
-- migration still runs the old definition, but calls the new `wake_run`.
CREATE OR REPLACE FUNCTION {schema}.wake_run(now bigint, this bigint, job bigint) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    live record;
    wait record;
    woken record;
BEGIN
    SELECT queue, run_at, attempts + released AS claims INTO live FROM {schema}.jobs
    WHERE id = job AND coalesce(claim_expires_at, {waiting}) = {waiting};
    IF NOT FOUND THEN
        RETURN;
    END IF;
    SELECT number, name, kind, fan_in, {cancel_requested_at} IS NOT NULL AS must_cancel
    INTO wait FROM {schema}.steps WHERE run_id = this AND suspended_by = live.claims
    ORDER BY number DESC LIMIT 1;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    INSERT INTO {schema}.suspensions AS stored VALUES (this, job, live.claims, wait.number, now, live.queue, wait.name)
    {replace_suspension} WHERE (stored.job, stored.claims) <> (excluded.job, excluded.claims);
    IF live.run_at <= now THEN
        RETURN;
    END IF;
    IF wait.must_cancel
        OR wait.kind = 'signal' AND EXISTS (SELECT FROM {schema}.signals WHERE run_id = this AND number > 0 AND name = wait.name)
        OR wait.kind = 'join' AND NOT {schema}.has_member(wait.fan_in)
    THEN
        UPDATE {schema}.jobs SET run_at = now, created_at = least(created_at, now - 1), joins_at = CASE WHEN joins_at IS NOT NULL THEN now END
        WHERE id = job RETURNING queue, group_key, joins_at INTO woken;
        IF woken.joins_at IS NOT NULL THEN
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            VALUES (woken.queue, woken.group_key, {immediately}, now, {no_place});
        END IF;
    END IF;
END
{quote};

-- Releases a job until the wait in step `nth` is over. Returns false if the claim was lost.
--
-- With `free_group_on_wait`, the job is parked as a delayed member of its group.
CREATE OR REPLACE FUNCTION {schema}.suspend_run(now bigint, of_queue text, job bigint, claims bigint, nth bigint)
RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    this bigint := {schema}.hold_run(now, of_queue, job, claims);
    until bigint;
    its_kind text;
    policy {schema}.workflow_policies;
BEGIN
    IF this IS NULL THEN
        RETURN false;
    END IF;
    UPDATE {schema}.steps SET suspended_by = claims WHERE run_id = this AND number = nth RETURNING deadline, kind INTO until, its_kind;
    SELECT * INTO policy FROM {schema}.workflow_policies WHERE queue = of_queue;
    UPDATE {schema}.jobs SET {to_pending}, attempts = attempts - 1, released = released + 1,
        run_at = greatest(until, now), created_at = least(created_at, now), priority = greatest(priority, policy.resume_priority)
    WHERE id = job;
    IF policy.free_group_on_wait AND its_kind <> 'retry' THEN
        -- Policy changes and imports recognize a delayed job by `run_at > created_at`.
        WITH parked AS (
            UPDATE {schema}.jobs SET claim_expires_at = {waiting}, joins_at = run_at, created_at = least(created_at, run_at - 1)
            WHERE id = job AND num_nonnulls(group_key) = 1
                AND NOT EXISTS (SELECT FROM {schema}.offsets WHERE consumer = of_queue AND by_key)
            RETURNING group_key
        )
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT of_queue, group_key, {immediately}, now, {no_place} FROM parked;
    END IF;
    PERFORM {schema}.wake_run(now, this, job);
    RETURN true;
END
{quote};

-- Inserts a signal and the check that makes a claim act on it. Always returns true.
CREATE OR REPLACE FUNCTION {schema}.store_signal(now bigint, of_queue text, workflow_id bigint, nth bigint, its_name text, given bytea)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.signals VALUES (workflow_id, nth, now, of_queue, its_name, given);
    INSERT INTO {schema}.group_checks VALUES (of_queue, {no_group}, {new_check}, now, DEFAULT, NULL, workflow_id);
    RETURN true;
END
{quote};

-- Stores a signal. `address` is a job id or a workflow id. Returns false if the job isn't live.
CREATE OR REPLACE FUNCTION {schema}.send_signal(now bigint, of_queue text, address bigint, its_name text, given bytea)
RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    this bigint := (
        SELECT coalesce(run_id, id) FROM {schema}.jobs
        WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address)
            AND queue IS NOT DISTINCT FROM of_queue AND (expires_at <= now) IS NOT TRUE
    );
BEGIN
    IF this IS NULL THEN
        RETURN false;
    END IF;
    RETURN {schema}.store_signal(now, of_queue, this, nextval({job_ids}), its_name, given);
END
{quote};

-- Detaches fan-ins from their workflow, so that a claim deletes them once their members finish.
CREATE OR REPLACE FUNCTION {schema}.release_joins(now bigint, joins bigint[]) RETURNS void LANGUAGE plpgsql STRICT AS {quote}
BEGIN
    WITH released AS (UPDATE {schema}.fan_ins SET run_id = NULL WHERE id = ANY (joins) RETURNING queue, id)
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in) SELECT queue, {no_group}, {cleanup_check}, now, id FROM released;
END
{quote};

-- Deletes a workflow's steps and signals, and detaches its joins' fan-ins for later deletion. Does
-- nothing and returns false if the job still exists, whether live, dead or done.
CREATE OR REPLACE FUNCTION {schema}.forget_run(now bigint, this bigint) RETURNS boolean LANGUAGE plpgsql SET enable_sort = off AS {quote}
DECLARE
    joins bigint[];
BEGIN
    -- Use one statement, because dying or being requeued moves the job between tables. Ordering a
    -- range without sorting rules out any other index that merely contains `id`.
    IF (
        SELECT coalesce((SELECT true FROM {schema}.jobs WHERE id = job),
            (SELECT true FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1),
            (SELECT true FROM {schema}.done_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1))
        FROM coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = this), this) AS job
    ) THEN
        RETURN false;
    END IF;
    WITH gone AS (DELETE FROM {schema}.steps WHERE run_id = this RETURNING fan_in),
        unconsumed AS (DELETE FROM {schema}.signals WHERE run_id = this),
        address AS (DELETE FROM {schema}.requeued_runs WHERE id = this)
    SELECT array_agg(fan_in) INTO joins FROM gone WHERE fan_in IS NOT NULL;
    IF joins IS NOT NULL THEN
        PERFORM {schema}.release_joins(now, joins);
    END IF;
    RETURN true;
END
{quote};

-- Processes a workflow's check, resuming the job if its wait is over. If the job has no `run_id`
-- yet, sets it so that deleting the job will delete the signals. If the job is gone, deletes the
-- workflow. Returns false if the job is locked.
CREATE OR REPLACE FUNCTION {schema}.follow_run(now bigint, this bigint) RETURNS boolean LANGUAGE plpgsql SET enable_sort = off AS {quote}
DECLARE
    its_job bigint := coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = this), this);
    is_told boolean;
BEGIN
    SELECT run_id IS NOT NULL INTO is_told FROM {schema}.jobs WHERE id = its_job FOR NO KEY UPDATE SKIP LOCKED;
    IF is_told THEN
        PERFORM {schema}.wake_run(now, this, its_job);
    ELSIF NOT is_told THEN
        UPDATE {schema}.jobs SET run_id = this WHERE id = its_job;
    ELSE
        -- Above READ COMMITTED, `leave_run` misses a row that was backfilled after its snapshot.
        DELETE FROM {schema}.suspensions WHERE run_id = this AND (SELECT true FROM {schema}.jobs WHERE id = suspensions.job) IS NULL;
        -- With `id = its_job`, a plan made for an empty table could scan another index that contains `id`.
        UPDATE {schema}.dead_jobs SET run_id = this
        WHERE ctid = (SELECT ctid FROM {schema}.dead_jobs WHERE id BETWEEN its_job AND its_job ORDER BY id LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED);
        IF NOT FOUND THEN
            UPDATE {schema}.done_jobs SET run_id = this
            WHERE ctid = (SELECT ctid FROM {schema}.done_jobs WHERE id BETWEEN its_job AND its_job ORDER BY id LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED);
        END IF;
        IF NOT FOUND THEN
            RETURN {schema}.forget_run(now, this);
        END IF;
    END IF;
    RETURN true;
END
{quote};

-- Cleans up a workflow after its job is deleted. The trigger is deferred so that it sees the job's
-- new row if the job died or was requeued. Above READ COMMITTED the snapshot may miss signals, so
-- the cleanup is left to a claim.
--
-- It is SECURITY DEFINER because an SQL producer, which has no table privileges, can fire it by
-- enqueueing with an expired job's key.
CREATE OR REPLACE FUNCTION {schema}.leave_run() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp {generic_planner} AS {quote}
DECLARE
    now bigint := floor(date_part('epoch', clock_timestamp()));
BEGIN
    DELETE FROM {schema}.suspensions WHERE run_id = old.run_id AND job = old.id;
    IF current_setting('transaction_isolation') = 'read committed' THEN
        PERFORM {schema}.forget_run(now, old.run_id);
    ELSE
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        VALUES (old.queue, {no_group}, {cleanup_check}, now, old.run_id);
    END IF;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.leave_run() FROM PUBLIC;

GRANT EXECUTE ON FUNCTION {schema}.hold_run(bigint, text, bigint, bigint),
    {schema}.save_step(bigint, text, bigint, bigint, bigint, text, text, bytea, bigint, bigint, boolean),
    {schema}.has_member(bigint), {schema}.wake_run(bigint, bigint, bigint),
    {schema}.suspend_run(bigint, text, bigint, bigint, bigint), {schema}.send_signal(bigint, text, bigint, text, bytea),
    {schema}.forget_run(bigint, bigint), {schema}.follow_run(bigint, bigint) TO PUBLIC;

-- Returns whether `backfill_suspensions` has work left that this session is allowed to do.
CREATE OR REPLACE FUNCTION {schema}.should_backfill() RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    RETURN NOT current_setting('transaction_read_only')::boolean
        AND has_table_privilege(format('%I.suspension_backfill', {name}), 'UPDATE')
        AND (SELECT max(last_run) FROM {schema}.suspension_backfill) IS NOT NULL;
EXCEPTION WHEN insufficient_privilege THEN
    RETURN false;
END
{quote};

-- Adds a batch of the workflows that were suspended before migration 23 to `suspensions`. Returns:
--
-- - `more`: call it again in a new transaction.
-- - `locked`: it made no progress, because the remaining jobs are locked.
-- - `stop`: the backfill is complete, or another session is running it.
CREATE OR REPLACE FUNCTION {schema}.backfill_suspensions() RETURNS text LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    -- Keeps a batch's row locks to tens of milliseconds.
    batch_size CONSTANT int := 2000;
    remaining record;
    batch bigint[];
    wait record;
    locked bigint[] := ARRAY[]::bigint[];
    is_retry boolean;
BEGIN
    SELECT * INTO remaining FROM {schema}.suspension_backfill ORDER BY last_run FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN 'stop';
    END IF;
    is_retry := remaining.after_run = remaining.last_run;
    IF is_retry THEN
        batch := remaining.skipped[:batch_size];
        remaining.skipped := remaining.skipped[batch_size + 1:];
    ELSE
        SELECT array_agg(DISTINCT run_id), coalesce(max(run_id), remaining.last_run) INTO batch, remaining.after_run FROM (
            SELECT run_id FROM {schema}.steps WHERE run_id > remaining.after_run AND run_id <= remaining.last_run
            ORDER BY run_id LIMIT batch_size
        ) AS visited;
    END IF;
    FOR wait IN
        SELECT * FROM unnest(batch) AS workflow_id CROSS JOIN LATERAL (
            SELECT id AS job, attempts + released AS claims, queue, created_at FROM {schema}.jobs
            WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id) OFFSET 0
        ) AS live CROSS JOIN LATERAL (
            SELECT number, name FROM {schema}.steps WHERE run_id = workflow_id AND suspended_by = claims ORDER BY number DESC LIMIT 1
        ) AS step
    LOOP
        -- Without the lock, the job could finish before we commit and leave an orphaned row. Waiting
        -- for it could deadlock. If the job has just been claimed or deleted, the retry drops it.
        PERFORM FROM {schema}.jobs WHERE id = wait.job AND attempts + released = wait.claims FOR NO KEY UPDATE SKIP LOCKED;
        IF NOT FOUND THEN
            locked := locked || wait.workflow_id;
            CONTINUE;
        END IF;
        -- Earlier releases didn't record when a workflow was suspended, so estimate it.
        INSERT INTO {schema}.suspensions VALUES (wait.workflow_id, wait.job, wait.claims, wait.number, coalesce((
            SELECT ended_at FROM {schema}.steps WHERE run_id = wait.workflow_id AND ended_at IS NOT NULL ORDER BY number DESC LIMIT 1
        ), wait.created_at), wait.queue, wait.name) ON CONFLICT DO NOTHING;
    END LOOP;
    remaining.skipped := remaining.skipped || locked;
    IF remaining.after_run = remaining.last_run AND cardinality(remaining.skipped) = 0 THEN
        DELETE FROM {schema}.suspension_backfill WHERE last_run = remaining.last_run;
        RETURN 'stop';
    END IF;
    UPDATE {schema}.suspension_backfill SET after_run = remaining.after_run, skipped = remaining.skipped WHERE last_run = remaining.last_run;
    RETURN CASE WHEN is_retry AND cardinality(locked) = cardinality(batch) THEN 'locked' ELSE 'more' END;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.should_backfill(), {schema}.backfill_suspensions() TO PUBLIC;

-- Finding, cancelling and continuing workflows
--
-- A cancellation request is a signal with a negative number, so it resumes its workflow in the same
-- way. Both are stored under the workflow's id, which survives a death, a requeue and a
-- continuation. A sender therefore needs no lock, and may act on an outdated snapshot.

-- Raises the schema version at commit, like `require_policies`. Triggers on `steps` and `jobs`
-- would slow down every write to those tables.
CREATE OR REPLACE FUNCTION {schema}.require_run_control() RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF EXISTS (SELECT FROM {schema}.schema_version WHERE version < 25) THEN
        INSERT INTO {schema}.group_checks VALUES ('', gen_random_uuid(), 25, 0);
    END IF;
    RETURN true;
END
{quote};

-- Finds a job by its own id or its workflow's. `state` is `live`, `dead` (which includes expired),
-- `kept` (done or cancelled), or null if there is no such job.
--
-- STABLE gives all lookups one snapshot, so that we can't miss a job that moves between tables.
-- See `forget_run` for the ranges.
CREATE OR REPLACE FUNCTION {schema}.find_run(
    now bigint, of_queue text, address bigint, OUT workflow_id bigint, OUT job_id bigint, OUT state text
) LANGUAGE plpgsql STABLE {generic_planner} SET enable_sort = off AS {quote}
BEGIN
    job_id := coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address);
    SELECT coalesce(run_id, id), CASE WHEN expires_at <= now THEN 'dead' ELSE 'live' END INTO workflow_id, state
    FROM {schema}.jobs WHERE id = job_id AND queue IS NOT DISTINCT FROM of_queue;
    IF NOT FOUND THEN
        SELECT coalesce(run_id, id), 'dead' INTO workflow_id, state
        FROM {schema}.dead_jobs WHERE id BETWEEN job_id AND job_id AND queue IS NOT DISTINCT FROM of_queue ORDER BY id LIMIT 1;
    END IF;
    IF NOT FOUND THEN
        SELECT coalesce(run_id, id), 'kept' INTO workflow_id, state
        FROM {schema}.done_jobs WHERE id BETWEEN job_id AND job_id AND (queue = of_queue AND kept_until > now) IS TRUE ORDER BY id LIMIT 1;
    END IF;
END
{quote};

-- Finds a key's live job, or else its latest dead job.
CREATE OR REPLACE FUNCTION {schema}.find_run_by_key(of_queue text, of_key text, OUT workflow_id bigint, OUT job_id bigint)
LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    -- This enqueues a rerun that our transaction has deferred, if its predecessor has finished.
    PERFORM {schema}.find_key(of_queue, of_key);
    -- Use one statement, because dying or being requeued moves the job between tables.
    SELECT coalesce(run_id, id), id INTO workflow_id, job_id FROM (
        SELECT run_id, id, false AS is_dead FROM {schema}.jobs
        WHERE id = (SELECT job FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key)
        UNION ALL
        (SELECT run_id, id, true FROM {schema}.dead_jobs
        WHERE hashtextextended(unique_key, hashtextextended(queue, 0))
                = hashtextextended(of_key COLLATE "C", hashtextextended(of_queue COLLATE "C", 0))
            AND num_nonnulls(unique_key) = 1 AND (queue, unique_key) IS NOT DISTINCT FROM (of_queue, of_key)
        ORDER BY id + 0 DESC LIMIT 1)
    ) AS candidates ORDER BY is_dead LIMIT 1;
END
{quote};

-- Gives a dead job its `run_id`, so that a purge deletes its signals. A sender in a transaction
-- leaves this to `follow_run`, because its lock would block a requeue.
CREATE OR REPLACE FUNCTION {schema}.link_dead_job(job bigint) RETURNS void LANGUAGE plpgsql SET enable_sort = off AS {quote}
BEGIN
    UPDATE {schema}.dead_jobs SET run_id = id
    WHERE ctid = (
        SELECT ctid FROM {schema}.dead_jobs WHERE id BETWEEN job AND job AND run_id IS NULL ORDER BY id LIMIT 1
        FOR NO KEY UPDATE SKIP LOCKED
    );
END
{quote};

-- Like `send_signal`, but also accepts a dead or expired job.
CREATE OR REPLACE FUNCTION {schema}.signal_live_or_dead(
    now bigint, of_queue text, address bigint, its_name text, given bytea, in_tx boolean
) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    target record := {schema}.find_run(now, of_queue, address);
BEGIN
    IF (target.state IN ('live', 'dead')) IS NOT TRUE THEN
        RETURN false;
    ELSIF NOT in_tx THEN
        PERFORM {schema}.link_dead_job(target.job_id);
    END IF;
    RETURN {schema}.store_signal(now, of_queue, target.workflow_id, nextval({job_ids}), its_name, given);
END
{quote};

-- Each request gets its own row. With a shared row, senders would wait for each other, and for the
-- handler that is deleting it.
CREATE OR REPLACE FUNCTION {schema}.store_cancel_request(now bigint, of_queue text, workflow_id bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM {schema}.require_run_control();
    RETURN {schema}.store_signal(now, of_queue, workflow_id, -nextval({job_ids}), 'cancel', 'null');
END
{quote};

-- Finishes a job as cancelled, and keeps it if the policy says so. The caller must have locked it.
CREATE OR REPLACE FUNCTION {schema}.end_cancelled(now bigint, job bigint) RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    cancelled {schema}.jobs := ({schema}.find_job(job)).live;
BEGIN
    -- Store it first, or with immediate constraints the deletion would take the steps with it.
    WITH ended AS (SELECT cancelled.*) {keep_cancelled};
    PERFORM {schema}.end_job(now, cancelled.queue, job, 'cancelled', cancelled.attempts + cancelled.released, gives_way => true);
END
{quote};

-- Cancels a job that is unclaimed, has begun no workflow, and can be locked without waiting.
-- Otherwise returns false and keeps no lock.
CREATE OR REPLACE FUNCTION {schema}.cancel_unstarted(now bigint, job bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (
        SELECT CASE WHEN unique_key IS NOT NULL THEN {schema}.lock_key(queue, unique_key, {no_wait}) END IS NOT FALSE
        FROM {schema}.jobs WHERE id = job AND {is_replaceable}
    ) THEN
        PERFORM FROM {schema}.jobs WHERE id = job AND {is_replaceable} FOR UPDATE SKIP LOCKED;
        IF FOUND THEN
            PERFORM {schema}.end_cancelled(now, job);
            RETURN true;
        END IF;
        -- If a claim has just committed, Postgres has locked the row although it no longer matches.
        RAISE {release_locks};
    END IF;
    RETURN false;
-- Above READ COMMITTED, a claim since our snapshot causes a serialization failure instead.
EXCEPTION WHEN {release_locks} OR serialization_failure THEN
    RETURN false;
END
{quote};

-- Cancels a job at once and returns `cancelled`, or stores a request and returns `live` or `dead`.
-- Returns null if there is no such live or dead job.
CREATE OR REPLACE FUNCTION {schema}.request_cancel(now bigint, of_queue text, address bigint, in_tx boolean)
RETURNS text LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    target record := {schema}.find_run(now, of_queue, address);
BEGIN
    IF target.state = 'live' THEN
        IF {schema}.cancel_unstarted(now, target.job_id) THEN
            RETURN 'cancelled';
        END IF;
    ELSIF target.state IS DISTINCT FROM 'dead' THEN
        RETURN NULL;
    ELSIF NOT in_tx THEN
        PERFORM {schema}.link_dead_job(target.job_id);
    END IF;
    PERFORM {schema}.store_cancel_request(now, of_queue, target.workflow_id);
    RETURN target.state;
END
{quote};

-- Restarts a workflow in the same job, keeping its signals. The caller must have called `hold_run`.
CREATE OR REPLACE FUNCTION {schema}.continue_run(now bigint, workflow_id bigint, job bigint, new_payload bytea, new_headers text)
RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    joins bigint[];
BEGIN
    WITH gone AS (DELETE FROM {schema}.steps WHERE run_id = workflow_id RETURNING fan_in)
    SELECT array_agg(fan_in) INTO joins FROM gone WHERE fan_in IS NOT NULL;
    DELETE FROM {schema}.suspensions WHERE run_id = workflow_id;
    PERFORM {schema}.release_joins(now, joins), {schema}.require_run_control();
    UPDATE {schema}.jobs SET {to_pending}, payload = new_payload, headers = new_headers, run_at = now,
        attempts = 0, released = released + attempts, last_error = NULL, errors = NULL, progress = NULL
    WHERE id = job;
END
{quote};

-- Stores or deletes a policy's workflow options. Call `set_queue_policy` afterwards.
CREATE OR REPLACE FUNCTION {schema}.set_workflow_policy(of_queue text, priority bigint, frees_group boolean)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || of_queue, 0));
    DELETE FROM {schema}.workflow_policies WHERE queue = of_queue;
    IF priority IS NOT NULL OR frees_group THEN
        INSERT INTO {schema}.workflow_policies VALUES (of_queue, priority, frees_group);
    END IF;
    RETURN true;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.require_run_control(), {schema}.release_joins(bigint, bigint[]),
    {schema}.store_signal(bigint, text, bigint, bigint, text, bytea), {schema}.store_cancel_request(bigint, text, bigint),
    {schema}.find_run(bigint, text, bigint), {schema}.find_run_by_key(text, text), {schema}.link_dead_job(bigint),
    {schema}.signal_live_or_dead(bigint, text, bigint, text, bytea, boolean), {schema}.end_cancelled(bigint, bigint),
    {schema}.cancel_unstarted(bigint, bigint), {schema}.request_cancel(bigint, text, bigint, boolean),
    {schema}.continue_run(bigint, bigint, bigint, bytea, text), {schema}.set_workflow_policy(text, bigint, boolean) TO PUBLIC;

-- Repairs

-- Adds a step's failed try to its job's error history, unless step `nth` already has the value
-- `given`. Call it before `save_step`. Returns false if the claim was lost.
CREATE OR REPLACE FUNCTION {schema}.record_failed_try(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, given bytea, message text
) RETURNS boolean LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    workflow_id bigint := {schema}.hold_run(now, of_queue, job, claims);
BEGIN
    IF workflow_id IS NULL THEN
        RETURN false;
    END IF;
    UPDATE {schema}.jobs SET errors = {errors_with_message}
    WHERE id = job AND NOT EXISTS (SELECT FROM {schema}.steps WHERE run_id = workflow_id AND number = nth AND value = given);
    RETURN true;
END
{quote};

-- Ends a job's delay, backoff or sleep. `address` is a job id or a workflow id. Returns `ready`,
-- `not delayed`, `waiting` or `not found`, as described on `RunNowOutcome`.
--
-- Like `hold_run`, it polls a locked job for 500 ms and then fails. If it queued for the lock, the
-- job could be claimed meanwhile, and we would be waiting for its handler's transaction.
CREATE OR REPLACE FUNCTION {schema}.run_job_now(now bigint, of_queue text, address bigint)
RETURNS text LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    live record;
    wait record;
    locked_job bigint;
BEGIN
    LOOP
        -- A grouped job that is delayed forever has the same `joins_at` as a follow-up that awaits
        -- its members. A follow-up gets its `place` once those have finished.
        SELECT id, run_id, group_key, attempts + released AS claims,
            joins_at IS NOT NULL AND NOT ({awaits_members} AND fan_in IS NOT NULL AND (place IS NULL OR {schema}.has_member(fan_in))) AS joins_group,
            coalesce(claim_expires_at, {waiting}) = {waiting} AND NOT {is_ready_now} AS is_delayed
        INTO live FROM {schema}.jobs
        WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address)
            AND queue IS NOT DISTINCT FROM of_queue AND (expires_at <= now) IS NOT TRUE;
        IF NOT FOUND THEN
            RETURN 'not found';
        ELSIF NOT live.is_delayed THEN
            RETURN 'not delayed';
        END IF;
        EXIT WHEN locked_job = live.id;
        SELECT id INTO locked_job FROM {schema}.jobs WHERE id = live.id FOR NO KEY UPDATE SKIP LOCKED;
        IF FOUND THEN
            -- The wait may be over already, with a check that no claim has processed yet.
            PERFORM {schema}.wake_run(now, live.run_id, live.id);
        ELSIF clock_timestamp() > statement_timestamp() + interval '500 ms' THEN
            RAISE lock_not_available USING MESSAGE = format('another transaction has locked job %s', live.id);
        ELSE
            PERFORM pg_sleep(0.002);
        END IF;
    END LOOP;

    SELECT number, kind INTO wait FROM {schema}.steps WHERE run_id = live.run_id AND suspended_by = live.claims
    ORDER BY number DESC LIMIT 1;
    IF wait.kind IN ('signal', 'join') THEN
        RETURN 'waiting';
    END IF;
    UPDATE {schema}.steps SET deadline = now WHERE run_id = live.run_id AND number = wait.number;
    -- The `late_job` trigger invalidates the watermarks if necessary. A job that is waiting for its
    -- group must keep `run_at > created_at`, or a policy change or an import would reorder it.
    UPDATE {schema}.jobs SET run_at = now, joins_at = CASE WHEN live.joins_group THEN least(joins_at, now) ELSE joins_at END,
        created_at = CASE WHEN live.joins_group THEN least(created_at, now - 1) ELSE created_at END
    WHERE id = live.id;
    IF live.joins_group THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        VALUES (of_queue, live.group_key, {immediately}, now, {no_place});
    END IF;
    RETURN 'ready';
END
{quote};

-- Deletes a workflow's steps from `first_step` on. The caller must have just requeued its job.
--
-- Returned signals are numbered from 1, which also puts them ahead of uncommitted signals that we
-- can't see. An unconsumed signal is only renumbered if it is in the way, which happens after an
-- import or an earlier restart. Renumbering the others could make them overtake an uncommitted one.
CREATE OR REPLACE FUNCTION {schema}.forget_steps(now bigint, of_queue text, workflow_id bigint, first_step bigint, returns_signals boolean)
RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    joins bigint[];
    last_number bigint;
BEGIN
    WITH gone AS (
        DELETE FROM {schema}.steps WHERE run_id = workflow_id AND number >= first_step
        RETURNING number, ended_at, name, fan_in, CASE WHEN returns_signals AND kind = 'signal' THEN value END AS value
    ), returned AS (
        SELECT number, ended_at AS sent_at, name, value FROM gone WHERE value IS NOT NULL
    ), displaced AS (
        DELETE FROM {schema}.signals WHERE run_id = workflow_id AND number > 0 AND number <= (
            SELECT max(number) FROM (
                SELECT number, row_number() OVER (ORDER BY number) AS nth FROM {schema}.signals WHERE run_id = workflow_id AND number > 0
            ) AS unconsumed WHERE number < nth + (SELECT count(*) FROM returned)
        ) RETURNING number, sent_at, name, value
    ), stored AS (
        -- Aggregating `displaced` finishes its deletions before we reuse the numbers.
        INSERT INTO {schema}.signals
        SELECT workflow_id, row_number() OVER (ORDER BY is_displaced, number), sent_at, of_queue, name, value
        FROM (SELECT *, false AS is_displaced FROM returned UNION ALL SELECT *, true FROM displaced) AS both_kinds
        WHERE (SELECT count(*) FROM displaced) >= 0 RETURNING number
    )
    SELECT array_agg(fan_in), (SELECT max(number) FROM stored) INTO joins, last_number FROM gone WHERE fan_in IS NOT NULL;
    PERFORM {schema}.release_joins(now, joins);
    -- Later signals must get higher numbers. After an import, the sequence may still be too low.
    WHILE pg_sequence_last_value({job_ids}) < last_number LOOP
        PERFORM nextval({job_ids});
    END LOOP;
END
{quote};

-- Returns the queue in which `find_run` would find `address`, or null.
--
-- Ordering a range while sorting is forbidden leaves only the primary keys. Otherwise a plan made
-- for an emptied table could scan a smaller index that merely contains `id`.
CREATE OR REPLACE FUNCTION {schema}.find_queue_of(now bigint, address bigint)
RETURNS text LANGUAGE plpgsql STABLE {generic_planner} SET enable_sort = off AS {quote}
DECLARE
    job_id bigint := coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address);
BEGIN
    RETURN coalesce(
        (SELECT queue FROM {schema}.jobs WHERE id = job_id),
        (SELECT queue FROM {schema}.dead_jobs WHERE id BETWEEN job_id AND job_id ORDER BY id LIMIT 1),
        (SELECT CASE WHEN kept_until > now THEN queue END FROM {schema}.done_jobs WHERE id BETWEEN job_id AND job_id ORDER BY id LIMIT 1)
    );
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.run_job_now(bigint, text, bigint), {schema}.forget_steps(bigint, text, bigint, bigint, boolean),
    {schema}.record_failed_try(bigint, text, bigint, bigint, bigint, bytea, text), {schema}.find_queue_of(bigint, bigint) TO PUBLIC;

-- Policies (see docs/decisions/groups.md)
--
-- An advisory lock serializes a gated queue's claims. Under READ COMMITTED, every statement after
-- taking the lock sees all earlier claims.

-- Parks all opened jobs again and inserts a check for every group, so that a new policy applies.
CREATE OR REPLACE FUNCTION {schema}.check_groups(now bigint, of_queue text) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    UPDATE {schema}.jobs SET claim_expires_at = {waiting}, turn = NULL, joins_at = {joins_at}
    WHERE queue = of_queue AND turn IS NOT NULL;
    INSERT INTO {schema}.group_checks SELECT DISTINCT queue, group_key, {immediately}, now FROM {schema}.jobs
    WHERE queue = of_queue AND group_key IS NOT NULL;
END
{quote};

-- Stores a queue's per-group rate, or deletes it if `claims` is null. Call `set_queue_policy`
-- first, with `interval_us` set if the queue has either kind of rate. The two are separate because
-- older releases depend on the row type of `policies`.
CREATE OR REPLACE FUNCTION {schema}.set_group_rate(now bigint, given {schema}.group_rates)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
DECLARE
    stored {schema}.group_rates;
BEGIN
    DELETE FROM {schema}.group_rates WHERE queue = given.queue RETURNING * INTO stored;
    INSERT INTO {schema}.group_rates SELECT given.* WHERE given.claims IS NOT NULL;
    IF (given.claims, given.period_ms) IS DISTINCT FROM (stored.claims, stored.period_ms) THEN
        DELETE FROM {schema}.rated_groups WHERE given.claims IS NULL AND queue = given.queue;
        PERFORM {schema}.check_groups(now, given.queue);
    END IF;
    RETURN true;
END
{quote};

-- Stores a policy, or deletes it if it is empty. A `by_key` consumer's queue always stays ordered.
CREATE OR REPLACE FUNCTION {schema}.set_queue_policy(now bigint, given {schema}.policies)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
DECLARE
    stored {schema}.policies;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || given.queue, 0));
    IF EXISTS (SELECT FROM {schema}.offsets WHERE consumer = given.queue AND by_key) THEN
        given.group_limit := 1;
        given.hold_on_dead := true;
    END IF;
    DELETE FROM {schema}.policies WHERE queue = given.queue RETURNING * INTO stored;
    IF NOT FOUND THEN
        UPDATE {schema}.bookmarks SET next_claim_us = NULL WHERE queue = given.queue AND group_key = {no_group};
    END IF;
    given.next_claim_us := coalesce(stored.next_claim_us, 0);
    INSERT INTO {schema}.policies SELECT given.*
    WHERE num_nonnulls(given.keep_done_s, given.claim_limit, given.interval_us, given.group_limit) > 0
        OR EXISTS (SELECT FROM {schema}.workflow_policies WHERE queue = given.queue);
    IF (given.group_limit, given.hold_on_dead) IS DISTINCT FROM (stored.group_limit, stored.hold_on_dead IS TRUE) THEN
        PERFORM {schema}.check_groups(now, given.queue);
    END IF;
    IF given.interval_us IS NULL THEN
        PERFORM {schema}.set_group_rate(now, ROW(given.queue, NULL, NULL, NULL, NULL));
    END IF;
    RETURN true;
END
{quote};

-- Registers a `by_key` consumer and enables group ordering on the queue with the same name. Returns
-- whether the policy changed.
CREATE OR REPLACE FUNCTION {schema}.register_by_key(now bigint, of_stream text, name text)
RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    policy {schema}.policies;
BEGIN
    -- Skip the upsert if the consumer is registered, so that we don't wait for its transaction.
    INSERT INTO {schema}.offsets (stream, consumer, "offset", registered, by_key)
    SELECT of_stream, name, 0, true, true
    WHERE NOT EXISTS (SELECT FROM {schema}.offsets WHERE stream = of_stream AND consumer = name AND by_key)
    ON CONFLICT (stream, consumer) DO UPDATE SET registered = true, by_key = true;
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || name COLLATE "C", 0));
    SELECT * INTO policy FROM {schema}.policies WHERE queue = name;
    IF policy.group_limit = 1 AND policy.hold_on_dead THEN
        RETURN false;
    END IF;
    policy.queue := name;
    RETURN {schema}.set_queue_policy(now, policy);
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.register_by_key(bigint, text, text) TO PUBLIC;

-- Called after deleting a live job with a group or policy. Inserts the group's check, and stores a
-- done job if the policy keeps them. Always returns true, meaning that the queue must be woken.
CREATE OR REPLACE FUNCTION {schema}.end_gated(now bigint, job {schema}.jobs, is_done boolean)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    IF job.group_key IS NOT NULL THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        VALUES (job.queue, job.group_key, {immediately}, now, {no_place});
    END IF;
    IF is_done THEN
        INSERT INTO {schema}.done_jobs ({kept}, last_error, done_at, kept_until)
        SELECT {kept}, last_error, now, now + least(keep_done_s, 9223372036854775807 - greatest(now, 0))
        FROM (SELECT job.*) AS done JOIN {schema}.policies USING (queue) WHERE keep_done_s IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};

-- Acks one job like `end_job`, but doesn't insert a check or ask for a wake if no job is waiting in
-- its group. That saves a claim that would find nothing. It can take the queue's advisory lock, so it
-- must never run in an application's transaction.
CREATE OR REPLACE FUNCTION {schema}.ack_gated(
    now bigint, of_queue text, job bigint, claims bigint, purges bigint, OUT has_ended boolean, OUT wakes boolean
) LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    name text;
    was_opened boolean;
BEGIN
    DELETE FROM {schema}.jobs WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
        AND num_nonnulls(group_key) = 1 AND num_nonnulls(unique_key, member_of, fan_in, run_id) = 0
        AND NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue AND num_nonnulls(keep_done_s, claim_limit, interval_us) > 0)
    RETURNING group_key, opened_at IS NOT NULL INTO name, was_opened;
    has_ended := FOUND;
    IF NOT has_ended THEN
        SELECT * INTO has_ended, wakes FROM {schema}.end_job(now, of_queue, job, 'done', claims, NULL, purges);
        RETURN;
    END IF;
    wakes := true;
    -- An opened job suggests a backlog, where the lock would delay claims, or an old snapshot, under
    -- which the search is slow.
    IF NOT was_opened AND current_setting('transaction_isolation') = 'read committed' THEN
        -- Before we commit, a job could arrive, and a claim could delete its check because the group
        -- still looks full. So keep claims out, and then search again with a new snapshot.
        IF (CASE WHEN NOT {has_waiting_job} THEN pg_try_advisory_xact_lock_shared({queue_lock}) END) THEN
            wakes := {has_waiting_job};
        END IF;
    END IF;
    IF wakes THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        VALUES (of_queue, name, {immediately}, now, {no_place});
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.ack_gated(bigint, text, bigint, bigint, bigint) TO PUBLIC;

-- Returns claimable jobs with an expiry, unsorted. They include the first `most` in claim order.
--
-- This isn't part of the claim query, because Postgres would then set up all of these searches for
-- every claim, even in queues without such jobs. `queue/claim/expiring.rs` explains them.
CREATE OR REPLACE FUNCTION {schema}.expiring_candidates(now bigint, of_queue text, most bigint)
RETURNS TABLE (job_priority bigint, job_run_at bigint, job_id bigint) LANGUAGE plpgsql STABLE ROWS 10
{generic_planner} AS {quote}
DECLARE
    budget int;
    best record;
BEGIN
    {search_ready_expiring};
    {search_delayed_expiring};
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.expiring_candidates(bigint, text, bigint) TO PUBLIC;

-- Returns the prefix of `ids` that a claim may take. It ends with the job whose payload reaches
-- `max_bytes` in total, or before the first job beyond `free_slots` that would be on its last
-- attempt. Either bound may be NULL.
CREATE OR REPLACE FUNCTION {schema}.fit_claim(ids bigint[], max_bytes bigint, free_slots bigint)
RETURNS bigint[] LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan {planner} AS {quote}
BEGIN
    -- Usually all jobs fit, which one unordered lookup shows.
    IF (
        SELECT sum(octet_length(payload)) > max_bytes
            OR cardinality(ids) > free_slots AND bool_or(attempts + 1 >= max_attempts)
        FROM {schema}.jobs WHERE id = ANY (ids)
    ) THEN
        RETURN ARRAY(
            SELECT pick FROM (
                SELECT pick, nth, sum(bytes) OVER so_far - bytes >= max_bytes
                    OR bool_or(is_last_attempt AND nth > free_slots) OVER so_far AS is_cut
                FROM unnest(ids) WITH ORDINALITY AS picks (pick, nth), LATERAL (
                    SELECT octet_length(payload) AS bytes, attempts + 1 >= max_attempts AS is_last_attempt
                    FROM {schema}.jobs WHERE id = pick LIMIT 1
                ) AS job
                WINDOW so_far AS (ORDER BY nth)
            ) AS checked WHERE is_cut IS NOT TRUE ORDER BY nth
        );
    END IF;
    RETURN ids;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.fit_claim(bigint[], bigint, bigint) TO PUBLIC;

-- Called by `claim_bounded` and by earlier releases. `free_slots` arrives in a transaction-local
-- setting, so that both functions keep the signatures that running processes use.
CREATE OR REPLACE FUNCTION {schema}.fit_jobs(ids bigint[], max_bytes bigint) RETURNS bigint[] LANGUAGE plpgsql STABLE AS {quote}
DECLARE
    free_slots bigint := nullif(current_setting('alkstore.free_slots', true), '');
BEGIN
    -- The first job always fits a free slot.
    IF cardinality(ids) = 1 AND least(max_bytes, free_slots) > 0 THEN
        RETURN ids;
    END IF;
    RETURN {schema}.fit_claim(ids, max_bytes, free_slots);
END
{quote};

-- Per-group rates
--
-- A group opens only as many jobs as its rate allows. Claiming one stores the group's next allowed
-- time in `rated_groups`. After that time, a claim re-examines the group, and either charges it
-- again or deletes the row. The arithmetic must match `Pace` in core.
--
-- While a snapshot is held, each charge leaves a dead row. To avoid reading those, lookups by group
-- require a recent `charged_until_us`. This can also hide a live row that has been due for longer than
-- `5 * tolerance_us`. That is harmless, because such a group gets one claim, exactly like a group without a row.

-- Computes the allowance of up to 4096 due groups, inserts their checks and returns the groups'
-- `ctid`s. The scan starts at `rated_from`, before which no group is due.
CREATE OR REPLACE FUNCTION {schema}.check_rated_groups(now_us numeric, rate {schema}.group_rates, rated_from numeric)
RETURNS text[] LANGUAGE plpgsql AS {quote}
DECLARE
    latest numeric := now_us + rate.interval_us + rate.tolerance_us;
    due text[];
BEGIN
    -- Shorten waits that are too long because the clock was set back or the rate was raised.
    UPDATE {schema}.rated_groups SET next_claim_us = latest
    WHERE hashtextextended(queue, 0) = hashtextextended(rate.queue, 0) AND next_claim_us > latest
        AND queue IS NOT DISTINCT FROM rate.queue;
    WITH allowed AS (
        UPDATE {schema}.rated_groups SET allowed = 1 + CASE WHEN now_us - next_claim_us > 5 * rate.tolerance_us THEN 0
            ELSE div(least(now_us - next_claim_us, rate.tolerance_us), rate.interval_us) END
        WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM {schema}.rated_groups
            WHERE hashtextextended(queue, 0) = hashtextextended(rate.queue, 0) AND next_claim_us <= now_us
                AND next_claim_us >= coalesce(rated_from, {immediately}) AND queue IS NOT DISTINCT FROM rate.queue
            ORDER BY next_claim_us LIMIT 4096
        )) RETURNING group_key, ctid
    ), checks AS (
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT rate.queue, group_key, {immediately}, div(now_us, 1000000), {no_place} FROM allowed
    )
    SELECT array_agg(ctid::text) INTO due FROM allowed;
    RETURN due;
END
{quote};

-- Parks the ready, grouped jobs among `ids` at their original positions, so that retries obey the
-- group's rate too. Returns whether there were any.
CREATE OR REPLACE FUNCTION {schema}.park_retries(now bigint, ids bigint[]) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    WITH parked AS (
        UPDATE {schema}.jobs SET claim_expires_at = {waiting}, joins_at = {immediately}, run_at = least(run_at, created_at)
        WHERE id = ANY (ARRAY(
            SELECT id FROM unnest(ids) AS candidate CROSS JOIN LATERAL (
                SELECT id FROM {schema}.jobs WHERE id = candidate AND num_nulls(claim_expires_at) > num_nulls(group_key)
                    AND (run_at <= now OR run_at <= created_at AND last_error IS NULL)
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS locked
        )) RETURNING queue, group_key, coalesce(place, id) AS place
    )
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    SELECT queue, group_key, {immediately}, now, min(place) FROM parked GROUP BY queue, group_key;
    RETURN FOUND;
END
{quote};

-- Charges the claimed jobs to their groups' rates, and deletes the rows of the other `due` groups.
-- `due` holds `ctid`s from `check_rated_groups`. The caller must hold the queue's advisory lock.
CREATE OR REPLACE FUNCTION {schema}.charge_groups(now_us numeric, rate {schema}.group_rates, claimed bigint[], due text[])
RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    idle_before numeric := now_us - 5 * rate.tolerance_us;
    search_from numeric := idle_before;
BEGIN
    -- Overdue rows are normally all in `due`. If it was cut off at its limit, search back to one of
    -- its rows, because the rows that didn't fit are at least as late.
    IF cardinality(due) = 4096 THEN
        search_from := least(idle_before, (SELECT next_claim_us FROM {schema}.rated_groups WHERE ctid = due[4096]::tid));
    END IF;
    WITH charged AS MATERIALIZED (
        SELECT group_key AS name, count(*) AS claims
        FROM (SELECT group_key FROM {schema}.jobs WHERE id = ANY (claimed) OFFSET 0) AS groups WHERE group_key IS NOT NULL GROUP BY group_key
    ), deleted AS (
        -- This must find each charged group's old row, because the primary key would allow a second one.
        DELETE FROM {schema}.rated_groups WHERE ctid = ANY (due::tid[] || ARRAY(
            SELECT (
                SELECT ctid FROM {schema}.rated_groups WHERE queue = rate.queue AND group_key = name AND charged_until_us >= search_from
                ORDER BY charged_until_us DESC LIMIT 1
            ) FROM charged
        )) RETURNING group_key, next_claim_us
    )
    INSERT INTO {schema}.rated_groups (queue, group_key, next_claim_us, charged_until_us)
    SELECT rate.queue, name, next_us, next_us FROM (
        -- Use GROUP BY, because a generic plan for a join could take quadratic time.
        SELECT name, coalesce(max(start_us), now_us) + sum(claims) * rate.interval_us AS next_us FROM (
            SELECT name, claims, NULL AS start_us FROM charged
            UNION ALL
            SELECT group_key, 0, greatest(next_claim_us, now_us - rate.tolerance_us) FROM deleted WHERE next_claim_us >= idle_before
        ) AS old_and_new GROUP BY name HAVING sum(claims) > 0
    ) AS charges;
END
{quote};

-- Deletes a queue's bookmarks and writes the next allowed claim time back to its policy. Does
-- nothing and returns false if an old snapshot is still held.
CREATE OR REPLACE FUNCTION {schema}.drop_bookmarks(bookmark {schema}.bookmarks) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF {snapshot_age} >= 100 THEN
        RETURN false;
    END IF;
    DELETE FROM {schema}.bookmarks WHERE queue = bookmark.queue;
    UPDATE {schema}.policies SET next_claim_us = bookmark.next_claim_us WHERE queue = bookmark.queue AND next_claim_us <> bookmark.next_claim_us;
    RETURN true;
END
{quote};

-- Claims jobs from a gated queue, enforcing its limit, rates and groups. Returns the jobs in claim
-- order, divided among `workers` according to `totals`, the running totals of their limits.
--
-- It may instead return one row with no job and a `step` (see `ClaimStatus` in queue/claim.rs):
--
-- - {claim_plain}: the queue isn't gated, so the caller should use the plain statements.
-- - {claim_overdue}: the caller should clean up expired leases and expired jobs, then call again.
--
-- `done` is the last `ClaimStatus` that the caller handled. Only higher ones are returned, so its loop ends.
--
-- `starts` and `levels` are the caller's watermarks, which are ignored if no longer valid.
-- `is_held` means that the caller has detected an old snapshot. The queue then gets a bookmark,
-- which all claims maintain (see docs/decisions/postgres-watermarks.md). It holds:
--
-- - The next claim time that the rate allows. Updating this in the policy row would leave dead
--   versions for every reader to step over.
-- - The claimed jobs that count towards the limit. The list is valid until the policy row changes.
CREATE OR REPLACE FUNCTION {schema}.claim_bounded(
    clock_offset bigint, of_queue text, workers text[], totals bigint[], max_bytes bigint, done int,
    starts bigint[], levels bigint[], is_held boolean
) RETURNS TABLE (job {schema}.jobs, step int, has_policy boolean, is_limited boolean) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET enable_tidscan = on SET lock_timeout = '100ms' AS {quote}
DECLARE
    policy record;
    bookmark {schema}.bookmarks;
    has_bookmarks boolean;
    claims bigint[];
    writers text[];
    first_check uuid;
    group_rate {schema}.group_rates;
    due_groups text[];
    first_due_us numeric;
    may_open boolean := true;
    -- All of the queue's due checks, if they are few, undelayed and for groups. Otherwise NULL.
    checks tid[];
    next_check_at bigint;
    has_other_checks boolean;
    -- Jobs that their groups have admitted, and that we have yet to claim or open.
    heads bigint[];
    state record;
    has_expiring boolean;
    positions record;
    now bigint;
    now_us numeric;
    first_us numeric;
    next_us numeric;
    allowed bigint := least(totals[cardinality(totals)], 1000000);
    search_limit bigint;
    pending_ids bigint[];
    merged bigint[];
    picked bigint[] := '{}';
    locked_at timestamptz;
BEGIN
    -- This lock holds back new watermarks until we commit, so the jobs that we make ready can't end up
    -- before one, however long we take.
    LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
    locked_at := clock_timestamp();
    PERFORM pg_advisory_xact_lock({queue_lock});
    -- Tests encode a stopped clock's time, in microseconds, as a very negative offset.
    now_us := CASE WHEN clock_offset < -4611686018427387904 THEN clock_offset + 9223372036854775807
        ELSE (extract(epoch FROM clock_timestamp()) + clock_offset) * 1000000 END;
    now := div(now_us, 1000000);
    IF clock_offset < -4611686018427387904 THEN
        -- Fragments shared with the engine add the offset to the statement's time, so convert it.
        clock_offset := now - floor(date_part('epoch', statement_timestamp()))::bigint;
    END IF;
    {validate_starts};
    SELECT *, xmin INTO policy FROM {schema}.policies WHERE queue = of_queue;
    has_policy := FOUND;
    SELECT * INTO bookmark FROM ({bookmark}) AS newest;
    has_bookmarks := FOUND;
    policy.next_claim_us := coalesce(bookmark.next_claim_us, policy.next_claim_us);
    IF has_bookmarks AND NOT is_held THEN
        has_bookmarks := NOT {schema}.drop_bookmarks(bookmark);
    END IF;
    is_limited := coalesce(policy.claim_limit, policy.interval_us) IS NOT NULL;
    IF NOT (has_bookmarks OR is_held) THEN
        -- `open_groups` would stop after about this many, too.
        search_limit := least(allowed, 1000) + 128;
        SELECT ARRAY(
            SELECT CASE WHEN queue = of_queue AND group_key <> {no_group} THEN ctid END FROM {schema}.group_checks
            WHERE {same_queue_hash} AND (due_at, id) >= ({immediately}, first_check) AND due_at < {cleanup_check}
            ORDER BY due_at, id LIMIT search_limit
        ), (
            SELECT due_at FROM {schema}.group_checks
            WHERE {same_queue_hash} AND (due_at, id) >= ({cleanup_check}, first_check) ORDER BY due_at, id LIMIT 1
        ) INTO checks, next_check_at;
        IF next_check_at <= greatest(now, {cleanup_check}) OR cardinality(checks) = search_limit OR array_position(checks, NULL) IS NOT NULL THEN
            checks := NULL;
        END IF;
    END IF;
    IF NOT is_limited AND policy.group_limit IS NULL AND done < {claim_plain} AND coalesce(checks, '{}') = '{}' THEN
        IF NOT ({has_groups}) THEN
            step := {claim_plain};
            RETURN NEXT;
            RETURN;
        END IF;
    END IF;
    IF checks IS NULL THEN
        has_other_checks := EXISTS ({first_other_check});
    END IF;
    IF has_other_checks THEN
        PERFORM set_config('alkstore.jobs_locked_ms', floor(1000 * date_part('epoch', locked_at))::bigint::text, true);
        -- Open no grouped jobs while fan-in checks remain, since they could overtake a follow-up. Use
        -- the statement's time, as the scans below do, so that they find the jobs that become ready
        -- here.
        may_open := NOT {schema}.follow_fan_ins(floor(date_part('epoch', statement_timestamp()))::bigint + clock_offset, of_queue, first_check, has_bookmarks);
        {validate_starts};
    END IF;
    SELECT EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = of_queue) AS is_paused,
        EXISTS (SELECT FROM {schema}.jobs WHERE {same_queue_hash} AND claim_expires_at < now {from_deadline}) AS has_expired_lease,
        (SELECT expires_at FROM {schema}.jobs WHERE {same_queue_hash} {from_expiry} ORDER BY expires_at, id LIMIT 1) AS first_expiry,
        ARRAY(SELECT id FROM {due} ORDER BY run_at, priority, id LIMIT 16) AS delayed
    INTO state;
    IF state.is_paused THEN
        RETURN;
    ELSIF (state.has_expired_lease OR state.first_expiry <= now) AND done < {claim_overdue} THEN
        step := {claim_overdue};
        RETURN NEXT;
        RETURN;
    ELSIF state.first_expiry IS NOT NULL THEN
        has_expiring := {has_expiring};
    END IF;

    IF policy.claim_limit IS NOT NULL THEN
        claims := CASE WHEN bookmark.policy_xmin = policy.xmin THEN bookmark.jobs END;
        IF claims IS NULL AND (is_held OR has_bookmarks) THEN
            -- A concurrent plain claim may not have seen the policy. The list of claimed jobs is only
            -- complete once all writers that were open when we first counted have finished.
            SELECT array_agg(virtualtransaction) INTO writers FROM pg_locks
            WHERE relation = format('%I.jobs', {name})::regclass AND mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                AND (bookmark.policy_xmin IS DISTINCT FROM policy.xmin OR virtualtransaction = ANY (bookmark.writers));
        END IF;
        claims := {claims};
        allowed := least(allowed, greatest(0, policy.claim_limit - cardinality(claims)));
    END IF;
    IF policy.rate IS NOT NULL THEN
        -- This arithmetic must match `Pace` in core.
        first_us := now_us - policy.credit_us;
        IF first_us - policy.next_claim_us <= 5 * policy.tolerance_us THEN
            first_us := first_us - policy.tolerance_us;
        END IF;
        first_us := least(greatest(first_us, policy.next_claim_us), now_us + policy.interval_us);
        allowed := least(allowed, div(now_us - first_us + policy.interval_us, policy.interval_us));
    END IF;
    IF policy.interval_us IS NOT NULL THEN
        SELECT * INTO group_rate FROM {schema}.group_rates WHERE queue = of_queue;
        IF FOUND THEN
            due_groups := {schema}.check_rated_groups(now_us, group_rate, bookmark.rated_from);
        END IF;
    END IF;
    IF checks IS NOT NULL AND group_rate.claims IS NULL THEN
        IF checks = '{}' THEN
            heads := '{}';
        -- Under other limits, a busy queue's groups tend to admit several jobs, so don't even try.
        ELSIF policy.group_limit = 1 OR cardinality(checks) = 1 THEN
            heads := {schema}.take_group_heads(now, of_queue, policy.group_limit, policy.hold_on_dead, checks, next_check_at IS NOT NULL);
        END IF;
    END IF;
    -- With a per-group rate, the loop below opens the groups, after it has parked the retries.
    IF heads IS NULL AND may_open AND (group_rate.claims IS NULL OR allowed < 1) THEN
        PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed, first_check, has_bookmarks);
    END IF;

    -- Widen the search if too many candidates are locked.
    search_limit := allowed + 2;
    WHILE cardinality(picked) < allowed AND search_limit < 8 * allowed + 100000 LOOP
        -- The query over all indexes has a high startup cost, so avoid it for just a few delayed jobs.
        IF has_expiring OR cardinality(state.delayed) = 16 THEN
            pending_ids := ARRAY(WITH RECURSIVE {candidates} SELECT id FROM candidates LIMIT search_limit);
        ELSIF state.delayed <> '{}' THEN
            pending_ids := ARRAY(
                SELECT id FROM (
                    ({first_ready})
                    UNION ALL
                    SELECT priority, run_at, id FROM {schema}.jobs WHERE id = ANY (state.delayed) AND num_nulls(claim_expires_at) = 1
                ) AS pending ORDER BY priority DESC, run_at, id LIMIT search_limit
            );
        ELSIF levels IS NULL THEN
            pending_ids := ARRAY({first_ready_from_start});
        ELSE
            pending_ids := ARRAY(SELECT id FROM ({first_ready}) AS ready);
        END IF;
        IF may_open AND group_rate.claims IS NOT NULL THEN
            IF (CASE WHEN pending_ids <> '{}' THEN {schema}.park_retries(now, pending_ids) END) OR search_limit = allowed + 2 THEN
                PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed, first_check, has_bookmarks);
            END IF;
        END IF;
        IF heads <> '{}' THEN
            -- With no other job to compete with, the heads don't need round-robin positions.
            IF pending_ids = '{}' AND {schema}.opened_candidates(1, of_queue, levels) = '{}' THEN
                picked := heads[:allowed];
                merged := picked;
                EXIT;
            END IF;
            PERFORM {schema}.open_group_heads(now, heads);
            heads := '{}';
        END IF;
        IF pending_ids = '{}' THEN
            merged := {schema}.opened_candidates(search_limit, of_queue, levels);
            EXIT WHEN merged = '{}';
        ELSE
            merged := ARRAY(
                SELECT id FROM (
                    SELECT id, priority, run_at, 0 AS turn FROM {schema}.jobs
                    WHERE id = ANY (pending_ids) AND (group_rate.claims IS NULL OR group_key IS NULL)
                    UNION ALL
                    ({first_opened})
                ) AS both_kinds ORDER BY priority DESC, run_at, turn, id
            );
        END IF;
        picked := ARRAY(
            SELECT candidate FROM unnest(merged) AS candidate CROSS JOIN LATERAL (
                SELECT FROM {schema}.jobs
                WHERE jobs.id = candidate AND queue = of_queue AND (expires_at IS NULL OR expires_at > now)
                    AND coalesce(claim_expires_at = {opened}, {is_ready})
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS locked
            LIMIT allowed
        );
        EXIT WHEN greatest(cardinality(pending_ids), cardinality(merged)) < search_limit;
        search_limit := 8 * search_limit;
    END LOOP;
    IF merged[1] IS DISTINCT FROM picked[1] THEN
        PERFORM {schema}.mark_skipped(now, merged, picked, allowed);
    END IF;
    IF max_bytes IS NOT NULL AND picked <> '{}' THEN
        picked := {schema}.fit_jobs(picked, max_bytes);
    END IF;
    IF cardinality(heads) > cardinality(picked) THEN
        PERFORM {schema}.open_group_heads(now, heads[cardinality(picked) + 1:]);
    END IF;
    IF cardinality(picked) = 1 THEN
        RETURN QUERY UPDATE {schema}.jobs SET {to_claimed}, worker_id = workers[1 + width_bucket(0::bigint, totals)]
        WHERE id = picked[1] RETURNING jobs, {claim_finished}, has_policy, is_limited;
    ELSIF picked <> '{}' THEN
        -- `width_bucket` is a binary search, which finds each job's position in `picked`.
        SELECT array_agg(id) AS ids, array_agg(nth - 1) AS numbers INTO positions
        FROM (SELECT * FROM unnest(picked) WITH ORDINALITY AS pick (id, nth) ORDER BY id) AS sorted;
        RETURN QUERY WITH claimed AS (
            UPDATE {schema}.jobs SET {to_claimed},
                worker_id = workers[1 + width_bucket(positions.numbers[width_bucket(id, positions.ids)], totals)]
            WHERE id = ANY (positions.ids) RETURNING jobs, positions.numbers[width_bucket(id, positions.ids)] AS nth
        )
        SELECT jobs, {claim_finished}, has_policy, is_limited FROM claimed ORDER BY nth;
    END IF;
    IF group_rate.claims IS NOT NULL AND (picked <> '{}' OR due_groups IS NOT NULL) THEN
        PERFORM {schema}.charge_groups(now_us, group_rate, picked, due_groups);
        IF cardinality(due_groups) = 4096 THEN
            SELECT next_claim_us INTO first_due_us FROM {schema}.rated_groups
            WHERE {same_queue_hash} AND next_claim_us >= coalesce(bookmark.rated_from, {immediately}) ORDER BY next_claim_us LIMIT 1;
        END IF;
    END IF;
    next_us := CASE WHEN picked <> '{}' OR first_us < policy.next_claim_us THEN first_us + cardinality(picked)::numeric * policy.interval_us END;
    IF is_held AND NOT has_bookmarks OR has_bookmarks AND (
        next_us IS NOT NULL OR group_rate.claims IS NOT NULL
        OR claims IS NOT NULL AND (picked <> '{}' OR bookmark.jobs IS NULL OR bookmark.policy_xmin <> policy.xmin)
    ) THEN
        WITH earlier AS (DELETE FROM {schema}.bookmarks WHERE queue = of_queue AND group_key = {no_group} AND number = bookmark.number)
        INSERT INTO {schema}.bookmarks (queue, group_key, number, policy_xmin, writers, jobs, next_claim_us, rated_from)
        VALUES (of_queue, {no_group}, greatest(bookmark.number + 1, {microsecond}), policy.xmin, writers,
            CASE WHEN writers IS NULL AND cardinality(claims) <= 1000 THEN claims || picked END, coalesce(next_us, policy.next_claim_us),
            -- Later scans start at the first group that is still due, or else at the present.
            least(first_due_us, now_us - group_rate.tolerance_us));
    ELSIF next_us IS NOT NULL THEN
        UPDATE {schema}.policies SET next_claim_us = next_us WHERE queue = of_queue;
    END IF;
END
{quote};

-- The entry point to `claim_bounded` for older releases.
CREATE OR REPLACE FUNCTION {schema}.claim_gated(
    clock_offset bigint, of_queue text, workers text[], totals bigint[], done int
) RETURNS TABLE (job {schema}.jobs, step int, has_policy boolean, is_limited boolean) LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN QUERY SELECT * FROM {schema}.claim_bounded(clock_offset, of_queue, workers, totals, NULL, done, NULL, NULL, false);
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.set_queue_policy(bigint, {schema}.policies),
    {schema}.end_gated(bigint, {schema}.jobs, boolean), {schema}.fit_jobs(bigint[], bigint),
    {schema}.claim_bounded(bigint, text, text[], bigint[], bigint, int, bigint[], bigint[], boolean),
    {schema}.claim_gated(bigint, text, text[], bigint[], int) TO PUBLIC;
GRANT EXECUTE ON FUNCTION {schema}.check_groups(bigint, text), {schema}.set_group_rate(bigint, {schema}.group_rates),
    {schema}.check_rated_groups(numeric, {schema}.group_rates, numeric), {schema}.park_retries(bigint, bigint[]),
    {schema}.charge_groups(numeric, {schema}.group_rates, bigint[], text[]), {schema}.drop_bookmarks({schema}.bookmarks) TO PUBLIC;

-- Enqueues a dead job notice. As a trigger, it also covers jobs that die under older releases.
CREATE OR REPLACE FUNCTION {schema}.leave_notice() RETURNS trigger LANGUAGE plpgsql {planner} AS {quote}
DECLARE
    notices record;
BEGIN
    -- Imported jobs get no notice. The name differs if an older release opened a renamed schema without
    -- recreating this function, which it can only do if no queue uses notices.
    IF TG_TABLE_SCHEMA <> {name} OR current_setting('alkstore.imports', true) = 'yes' THEN
        RETURN NULL;
    END IF;
    SELECT * INTO notices FROM {schema}.death_notices WHERE queue = new.queue;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    PERFORM {schema}.insert_run(new.died_at, nextval({job_ids}), ROW(
        0, new.died_at, notices.max_attempts, new.died_at, NULL, notices.visibility_timeout_s, notices.backoff_base_s,
        notices.backoff_max_s, notices.dead_letter_retention_s, new.queue || ':deaths', NULL, new.headers,
        convert_to(
            format('{"id":%s,"attempts":%s,"error":%s,"payload":', new.id, new.attempts, to_json(coalesce(new.last_error, ''))),
            'UTF8'
        ) || new.payload || convert_to('}', 'UTF8'), NULL, NULL
    ), NULL);
    IF {has_room} THEN
        PERFORM pg_notify({channel}, {queue_wake} || new.queue || ':deaths');
    END IF;
    RETURN NULL;
END
{quote};

-- Argument validation for `enqueue` and `append`. The rules must match those in core.

CREATE OR REPLACE FUNCTION {schema}.refuse_argument(argument text, reason text) RETURNS void
LANGUAGE plpgsql AS {quote}
BEGIN
    RAISE invalid_parameter_value USING MESSAGE = format('alkstore: %s must %s', argument, reason);
END
{quote};

-- Rejects a caller whose only permission is the default EXECUTE grant to PUBLIC. We revoke that
-- grant, but a restore without privileges brings it back until the owner next opens the store.
-- `enqueue` and `append` detect this by testing whether PUBLIC can execute a private function.
CREATE OR REPLACE FUNCTION {schema}.check_producer(called name) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    jobs regclass := format('%I.jobs', {name});
BEGIN
    IF NOT has_table_privilege(caller, jobs, 'INSERT') AND NOT EXISTS (
        SELECT FROM pg_proc, aclexplode(proacl) WITH ORDINALITY AS granted
        WHERE pronamespace = (SELECT relnamespace FROM pg_class WHERE oid = jobs) AND proname = called
            AND CASE grantee WHEN 0 THEN ordinality > 1 ELSE pg_has_role(caller, grantee, 'USAGE') END
    ) THEN
        RAISE insufficient_privilege USING MESSAGE = format('permission denied for function %s', called),
            HINT = 'The schema was restored without its grants: open the store as its owner, and grant EXECUTE again.';
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.check_name_argument(argument text, given text) RETURNS void
LANGUAGE plpgsql AS {quote}
BEGIN
    IF octet_length(given) > 255 THEN
        PERFORM {schema}.refuse_argument(argument, 'have at most 255 bytes');
    -- Match Unicode whitespace as UTF-8 bytes, so that the locale and encoding don't matter.
    ELSIF given IS NULL OR encode(convert_to(given, 'UTF8'), 'hex')
        ~ '^(0[9abcd]|20|c285|c2a0|e19a80|e2808[0-9a]|e280a[89f]|e2819f|e38080)*$'
    THEN
        PERFORM {schema}.refuse_argument(argument, 'not be null, empty or blank');
    ELSIF argument IN ('queue', 'stream') AND starts_with(given, '__alkstore_') THEN
        PERFORM {schema}.refuse_argument(argument, 'not begin with __alkstore_');
    END IF;
END
{quote};

-- Returns headers as the library stores them: sorted, without spaces, and null if there are none.
CREATE OR REPLACE FUNCTION {schema}.headers_argument(headers jsonb) RETURNS text
LANGUAGE plpgsql STRICT AS {quote}
DECLARE
    encoded text;
BEGIN
    IF jsonb_typeof(headers) <> 'object' OR headers @? 'strict $.* ? (@.type() != "string")' THEN
        PERFORM {schema}.refuse_argument('headers', 'be a JSON object of strings');
    END IF;
    SELECT '{' || string_agg(to_json(key)::text || ':' || value::text, ',' ORDER BY key COLLATE "C") || '}'
    INTO encoded FROM jsonb_each(headers);
    IF octet_length(convert_to(encoded, 'UTF8')) > 16384 THEN
        PERFORM {schema}.refuse_argument('headers', 'have at most 16384 bytes as JSON');
    END IF;
    RETURN encoded;
END
{quote};

-- SQL producers
--
-- `enqueue` and `append` are SECURITY DEFINER, so producers need no table privileges.
--
-- A payload can be text, json or jsonb. We convert it with `concat`, because a cast from a custom
-- type could run the caller's code with the owner's privileges. The COLLATE clauses override the
-- collation that arguments inherit from the caller.
--
-- PL/pgSQL initializes each expression the first time a transaction reaches it, so validation that
-- most calls don't need is guarded by cheap conditions.

-- Returns the id of the new job, or of the job that has the unique key. Null options use defaults.
CREATE OR REPLACE FUNCTION {schema}.enqueue(
    queue text, payload anycompatible, delay_s bigint = NULL, run_at bigint = NULL,
    priority bigint = NULL, expires_s bigint = NULL, max_attempts bigint = NULL,
    visibility_timeout_s bigint = NULL, backoff_base_s bigint = NULL, backoff_max_s bigint = NULL,
    dead_letter_retention_s bigint = NULL, headers jsonb = NULL, unique_key text = NULL,
    on_conflict text = NULL, unique_for_s bigint = NULL, wake boolean = NULL, group_key text = NULL,
    ready_at timestamptz = NULL, delay interval = NULL, expires interval = NULL
) RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
DECLARE
    now bigint := floor(date_part('epoch', clock_timestamp()));
    body bytea := convert_to(concat(payload)::json::text, 'UTF8');
    expires_at bigint;
    encoded_headers text;
    run {schema}.next_runs;
    job bigint;
    is_sent boolean;
BEGIN
    IF has_function_privilege('public', {private_function}::regprocedure, 'EXECUTE') THEN
        PERFORM {schema}.check_producer('enqueue');
    END IF;
    IF (queue COLLATE "C" ~ '^[0-9A-Za-z]' AND octet_length(queue) <= 255) IS NOT TRUE THEN
        PERFORM {schema}.check_name_argument('queue', queue COLLATE "C");
    END IF;
    IF octet_length(body) > 268435456 THEN
        PERFORM {schema}.refuse_argument('payload', 'have at most 256 MiB');
    END IF;
    IF num_nonnulls(delay_s, expires_s, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
        dead_letter_retention_s, headers, on_conflict, unique_for_s, group_key, ready_at, delay, expires) > 0
    THEN
        IF num_nonnulls(run_at, ready_at) = 2 OR num_nonnulls(delay_s, delay) = 2 OR num_nonnulls(expires_s, expires) = 2 THEN
            PERFORM {schema}.refuse_argument('ready_at, delay and expires', 'not come with run_at, delay_s and expires_s');
        END IF;
        IF ready_at IS NOT NULL THEN
            run_at := greatest(-9223372036854775808, least(9223372036854775807,
                ceil(extract(epoch FROM ready_at)), CASE WHEN ready_at <= clock_timestamp() THEN now END));
        END IF;
        delay_s := coalesce(delay_s, ceil(extract(epoch FROM delay)));
        expires_s := coalesce(expires_s, ceil(extract(epoch FROM expires)));
        IF group_key IS NOT NULL THEN
            PERFORM {schema}.check_name_argument('group_key', group_key COLLATE "C");
        END IF;
        IF least(max_attempts, visibility_timeout_s) < 1 THEN
            PERFORM {schema}.refuse_argument(
                CASE WHEN max_attempts < 1 THEN 'max_attempts' ELSE 'visibility_timeout_s' END,
                'be at least 1');
        ELSIF least(backoff_base_s, backoff_max_s, dead_letter_retention_s, unique_for_s) < 0 THEN
            PERFORM {schema}.refuse_argument(
                CASE WHEN backoff_base_s < 0 THEN 'backoff_base_s' WHEN backoff_max_s < 0 THEN 'backoff_max_s'
                    WHEN unique_for_s < 0 THEN 'unique_for_s' ELSE 'dead_letter_retention_s' END,
                'not be negative');
        ELSIF unique_key IS NULL AND (on_conflict IS NOT NULL OR unique_for_s IS NOT NULL) THEN
            PERFORM {schema}.refuse_argument('on_conflict and unique_for_s', 'come with a unique_key');
        ELSIF on_conflict COLLATE "C" NOT IN ('keep', 'replace', 'run_again') THEN
            PERFORM {schema}.refuse_argument('on_conflict', 'be keep, replace or run_again');
        END IF;
        IF delay_s IS NOT NULL THEN
            run_at := now + least(delay_s, 9223372036854775807 - now);
        END IF;
        IF expires_s IS NOT NULL THEN
            expires_at := now + least(expires_s, 9223372036854775807 - now);
        END IF;
        encoded_headers := {schema}.headers_argument(headers);
    END IF;
    run_at := coalesce(run_at, now);
    priority := coalesce(priority, 0);
    max_attempts := coalesce(max_attempts, 3);
    visibility_timeout_s := coalesce(visibility_timeout_s, 300);
    backoff_base_s := coalesce(backoff_base_s, 5);

    IF unique_key IS NULL AND group_key IS NULL THEN
        INSERT INTO {schema}.jobs (queue, payload, run_at, priority, created_at, expires_at,
            visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s,
            headers)
        VALUES (queue, body, run_at, priority, now, expires_at,
            visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s,
            encoded_headers)
        RETURNING id INTO job;
        -- The job may be before the position from which claims scan.
        IF run_at < now OR expires_at <= now OR {took_long} THEN
            PERFORM nextval({late_jobs});
        END IF;
    ELSE
        run := ROW(priority, run_at, max_attempts, now, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s,
            dead_letter_retention_s, queue, unique_key, encoded_headers, body, group_key, NULL);
        IF unique_key IS NULL THEN
            LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
            job := nextval({job_ids});
            PERFORM {schema}.insert_run(now, job, run, NULL);
        ELSE
            PERFORM {schema}.check_name_argument('unique_key', unique_key COLLATE "C");
            SELECT id, wakes AND wake INTO job, wake FROM {schema}.put_keyed(
                run, coalesce(nullif(on_conflict COLLATE "C", 'keep'), 'hold'), coalesce(unique_for_s, 0), true,
                wake IS NOT FALSE);
        END IF;
    END IF;
    -- An assignment is faster than PERFORM.
    is_sent := CASE WHEN wake IS NOT FALSE AND {has_room}
        THEN pg_notify({channel}, {queue_wake} || queue) IS NOT NULL END;
    RETURN job;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.append(
    stream text, payload anycompatible, key text = NULL, headers jsonb = NULL, wake boolean = NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET jit = off AS {quote}
DECLARE
    body bytea := convert_to(concat(payload)::json::text, 'UTF8');
    wanted text COLLATE "C" := stream;
    is_behind boolean;
BEGIN
    IF has_function_privilege('public', {private_function}::regprocedure, 'EXECUTE') THEN
        PERFORM {schema}.check_producer('append');
    END IF;
    IF (wanted ~ '^[0-9A-Za-z]' AND octet_length(wanted) <= 255) IS NOT TRUE THEN
        PERFORM {schema}.check_name_argument('stream', wanted);
    END IF;
    IF octet_length(body) > 268435456 THEN
        PERFORM {schema}.refuse_argument('payload', 'have at most 256 MiB');
    ELSIF octet_length(convert_to(key, 'UTF8')) NOT BETWEEN 1 AND 1048576 THEN
        PERFORM {schema}.refuse_argument('key', 'have between 1 byte and 1 MiB');
    END IF;
    INSERT INTO {schema}.staged_events (created_at, stream, key, headers, payload, raises_version)
    VALUES (floor(date_part('epoch', clock_timestamp())), wanted, key, {schema}.headers_argument(headers),
        body, EXISTS (SELECT FROM {schema}.schema_version WHERE version < 8))
    RETURNING id <= (
        SELECT staged_mark FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended(wanted, 0) AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1
    ) INTO is_behind;
    -- No reader would find the event.
    IF is_behind THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'alkstore: the tables were copied without their sequences: open a store on this database first';
    END IF;
    IF wake IS NOT FALSE AND {has_room} THEN
        PERFORM pg_notify({channel}, {stream_wake} || wanted);
    END IF;
END
{quote};

-- Raises the schema version on the first append, because older releases would miss staged events.
-- The trigger is deferred so that the version row is only locked at commit.
CREATE OR REPLACE FUNCTION {schema}.require_staged_events() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    PERFORM {schema}.require_version(8);
    RETURN NULL;
END
{quote};

-- Give full signatures, because the application may have functions with these names in the schema.
REVOKE ALL ON FUNCTION
    {schema}.enqueue(text, anycompatible, bigint, bigint, bigint, bigint, bigint, bigint, bigint, bigint,
        bigint, jsonb, text, text, bigint, boolean, text, timestamptz, interval, interval),
    {schema}.append(text, anycompatible, text, jsonb, boolean),
    {schema}.require_staged_events()
FROM PUBLIC;

-- Stores a command's step, or fails the caller's transaction. Unlike `save_step`, it refuses a step
-- that is already stored, because the caller's other writes would then happen twice.
CREATE OR REPLACE FUNCTION {schema}.apply_step(step jsonb) RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    job bigint := step ->> 'job';
    claims bigint := step ->> 'claims';
    nth bigint := step ->> 'number';
    workflow_id bigint;
    now bigint;
BEGIN
    IF (step - '{queue, job, claims, worker, number, name, value}'::text[] = '{}'
        AND step @@ '$.queue.type() == "string" && $.worker.type() == "string" && $.name.type() == "string" && $.value.type() == "string"
            && $.job.type() == "number" && $.claims.type() == "number" && $.number > 0'
        AND octet_length(step ->> 'name') BETWEEN 1 AND 255) IS NOT TRUE
    THEN
        PERFORM {schema}.refuse_argument('command', 'have a step with a valid queue, job, claims, worker, number, name and value');
    END IF;
    -- An expired lease is accepted, because the caller may have been blocking heartbeats. The lock
    -- keeps other workers from taking the job over before the commit.
    SELECT coalesce(run_id, id) INTO workflow_id FROM {schema}.jobs
    WHERE id = job AND queue IS NOT DISTINCT FROM step ->> 'queue' AND attempts + released = claims
        AND worker_id = step ->> 'worker' AND {leased_until} IS NOT NULL
    FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'alkstore: the claim is lost: the job was cancelled, has finished or has gone to another attempt';
    END IF;
    now := floor(date_part('epoch', clock_timestamp()));
    -- A step that is being retried already has a row.
    INSERT INTO {schema}.steps AS stored (run_id, number, ended_at, name, kind, value)
    VALUES (workflow_id, nth, now, step ->> 'name', 'step', convert_to((step ->> 'value')::json::text, 'UTF8'))
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = excluded.ended_at, name = excluded.name, kind = excluded.kind,
        value = excluded.value, deadline = NULL, suspended_by = NULL
    WHERE stored.ended_at IS NULL;
    IF NOT FOUND THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = 'alkstore: the step is already stored';
    END IF;
    UPDATE {schema}.jobs SET run_id = workflow_id, has_begun = true, released = released + attempts - 1, attempts = 1, last_error = NULL,
        claim_expires_at = CASE WHEN {lease_is_fresh} THEN claim_expires_at
            ELSE now + least(visibility_timeout_s, 9223372036854775807 - now) END
    WHERE id = job AND (has_begun IS NULL OR attempts > 1 OR last_error IS NOT NULL OR NOT ({lease_is_fresh}));
END
{quote};

-- Applies a command, as specified by `Queues::apply_statement`.
--
-- Jobs are read with expressions and assignments only, which PL/pgSQL evaluates without starting
-- the executor.
CREATE OR REPLACE FUNCTION {schema}.apply(command text) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
DECLARE
    parsed jsonb := command::jsonb;
    items jsonb := parsed -> 'jobs';
    item jsonb;
    job bigint;
BEGIN
    -- Test this function's own grant. If release 0.1.3 opens a restored schema, it only revokes the
    -- default grant from the functions that it knows.
    IF has_function_privilege('public', {inner_quote}{schema}.apply(text){inner_quote}::regprocedure, 'EXECUTE') THEN
        PERFORM {schema}.check_producer('apply');
    END IF;
    IF parsed -> 'version' IS DISTINCT FROM '1' THEN
        PERFORM {schema}.refuse_argument('command', 'have version 1; if it is from a newer release, migrate the database');
    ELSIF jsonb_typeof(items) = 'array' AND parsed - 'jobs' = '{"version": 1}' THEN
        -- Lock unique keys in the same order as the engine's own batches, so that they can't
        -- deadlock. Grouped jobs keep the caller's order.
        IF items -> 1 ->> 'unique_key' IS NOT NULL THEN
            SELECT jsonb_agg(value ORDER BY CASE WHEN value ->> 'group_key' IS NOT NULL THEN ordinality END,
                (value ->> 'queue') COLLATE "C", (value ->> 'unique_key') COLLATE "C", ordinality)
            INTO items FROM jsonb_array_elements(items) WITH ORDINALITY;
        END IF;
        FOR nth IN 0..jsonb_array_length(items) - 1 LOOP
            item := items -> nth;
            IF (CASE WHEN item @@ 'strict $.queue.type() == "string" && $.payload.type() == "string"' THEN
                item - '{queue, payload, delay_s, run_at, priority, expires_s, max_attempts, visibility_timeout_s, backoff_base_s,
                    backoff_max_s, dead_letter_retention_s, headers, unique_key, on_conflict, unique_for_s, wake, group_key}'::text[] <> '{}'
                ELSE true END)
            THEN
                PERFORM {schema}.refuse_argument('command', 'have jobs with the arguments of enqueue');
            END IF;
            job := {schema}.enqueue(
                queue => item ->> 'queue', payload => item ->> 'payload', headers => (item ->> 'headers')::jsonb,
                delay_s => (item ->> 'delay_s')::bigint, run_at => (item ->> 'run_at')::bigint,
                priority => (item ->> 'priority')::bigint, expires_s => (item ->> 'expires_s')::bigint,
                max_attempts => (item ->> 'max_attempts')::bigint, visibility_timeout_s => (item ->> 'visibility_timeout_s')::bigint,
                backoff_base_s => (item ->> 'backoff_base_s')::bigint, backoff_max_s => (item ->> 'backoff_max_s')::bigint,
                dead_letter_retention_s => (item ->> 'dead_letter_retention_s')::bigint,
                unique_key => item ->> 'unique_key', on_conflict => item ->> 'on_conflict', unique_for_s => (item ->> 'unique_for_s')::bigint,
                wake => (item ->> 'wake')::boolean, group_key => item ->> 'group_key');
        END LOOP;
    ELSIF jsonb_typeof(parsed -> 'events') = 'array' AND parsed - 'events' = '{"version": 1}' THEN
        items := parsed -> 'events';
        FOR nth IN 0..jsonb_array_length(items) - 1 LOOP
            item := items -> nth;
            IF (CASE WHEN item @@ 'strict $.stream.type() == "string" && $.payload.type() == "string"'
                THEN item - '{stream, payload, key, headers, wake}'::text[] <> '{}' ELSE true END)
            THEN
                PERFORM {schema}.refuse_argument('command', 'have events with the arguments of append');
            END IF;
            PERFORM {schema}.append(stream => item ->> 'stream', payload => item ->> 'payload', key => item ->> 'key',
                headers => (item ->> 'headers')::jsonb, wake => (item ->> 'wake')::boolean);
        END LOOP;
    ELSIF jsonb_typeof(parsed -> 'step') = 'object' AND parsed - 'step' = '{"version": 1}' THEN
        PERFORM {schema}.apply_step(parsed -> 'step');
    ELSE
        PERFORM {schema}.refuse_argument('command', 'have exactly one of jobs, events and step');
    END IF;
END
{quote};

REVOKE ALL ON FUNCTION {schema}.apply(text) FROM PUBLIC;

-- Locks a stream's row, creating it if necessary, and returns its ctid. If `waits` is false and
-- another transaction holds the row, returns null.
CREATE OR REPLACE FUNCTION {schema}.lock_stream(wanted text, waits boolean) RETURNS tid
LANGUAGE plpgsql AS {quote}
DECLARE
    hash bigint := hashtextextended(wanted COLLATE "C", 0);
    usual_timeout text := current_setting('lock_timeout');
    newest bigint;
    address tid;
BEGIN
    LOOP
        SELECT generation INTO newest FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hash AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1;
        IF FOUND AND waits THEN
            SELECT ctid INTO address FROM {schema}.streams
            WHERE hashtextextended(name, 0) = hash AND name IS NOT DISTINCT FROM wanted
                AND generation = newest
            FOR NO KEY UPDATE;
            EXIT WHEN FOUND;
        ELSIF FOUND THEN
            SELECT ctid INTO address FROM {schema}.streams
            WHERE hashtextextended(name, 0) = hash AND name IS NOT DISTINCT FROM wanted
                AND generation = newest
            FOR NO KEY UPDATE SKIP LOCKED;
            EXIT;
        ELSIF waits THEN
            INSERT INTO {schema}.streams (name, head) VALUES (wanted, 0) ON CONFLICT DO NOTHING;
        ELSE
            -- INSERT has no SKIP LOCKED, so use a short timeout in case of a concurrent insert.
            BEGIN
                PERFORM set_config('lock_timeout', '1ms', true);
                INSERT INTO {schema}.streams (name, head) VALUES (wanted, 0) ON CONFLICT DO NOTHING;
                PERFORM set_config('lock_timeout', usual_timeout, true);
            EXCEPTION WHEN lock_not_available THEN
                EXIT;
            END;
        END IF;
    END LOOP;
    RETURN address;
END
{quote};

-- Moves a stream's oldest staged events into `events`, assigning their offsets. Returns whether it
-- reached `max_rows` or `max_bytes`, or null if the stream is locked and `waits` is false. See
-- docs/decisions/postgres-offsets.md.
CREATE OR REPLACE FUNCTION {schema}.move_staged(wanted text, waits boolean, max_rows bigint, max_bytes bigint)
RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS {quote}
DECLARE
    staging regclass := format('%I.staged_events', {name});
    address tid;
    known record;
    step record;
    writers text[];
    has_prepared boolean;
    settled bigint;
BEGIN
    IF NOT waits THEN
        -- Readers still wait for each other, so that each sees all events committed before it started.
        PERFORM pg_advisory_xact_lock(hashtextextended(wanted COLLATE "C", staging::oid::bigint));
    END IF;
    address := {schema}.lock_stream(wanted, waits);
    IF address IS NULL THEN
        RETURN NULL;
    END IF;
    SELECT id, head, staged_after, staged_mark, staged_writers INTO STRICT known
    FROM {schema}.streams WHERE ctid = address;

    WITH sized AS MATERIALIZED (
        SELECT ctid AS place, id, octet_length(payload)::bigint + coalesce(octet_length(key), 0)
            + coalesce(octet_length(headers), 0) AS size
        FROM {schema}.staged_events WHERE stream = wanted AND id > known.staged_after
        ORDER BY id LIMIT max_rows
    ),
    chosen AS MATERIALIZED (
        SELECT * FROM (SELECT *, sum(size) OVER (ORDER BY id) AS total FROM sized) AS summed
        WHERE total - size < max_bytes
    ),
    taken AS (
        DELETE FROM {schema}.staged_events WHERE ctid = ANY (ARRAY(SELECT place FROM chosen))
        RETURNING id, created_at, key, headers, payload
    ),
    moved AS (
        INSERT INTO {schema}.events (stream, "offset", created_at, key, headers, payload)
        SELECT known.id, known.head + row_number() OVER (ORDER BY id), created_at, key, headers, payload
        FROM taken
    )
    SELECT known.head + count(*) AS head, max(id) AS last,
        count(*) = max_rows OR max(total) >= max_bytes AS more
    INTO step FROM chosen;
    IF step.last IS NULL THEN
        RETURN false;
    END IF;

    -- Advance `staged_after` once per 64 events. An insert locks the table before allocating its id, so
    -- `pg_locks` lists every transaction that could still commit a lower id. The statement after that
    -- sees all other transactions' events.
    IF step.head >> 6 > known.head >> 6
        AND current_setting('transaction_isolation') = 'read committed'
    THEN
        SELECT array_agg(virtualtransaction), bool_or(pid IS NULL) INTO writers, has_prepared
        FROM pg_locks
        WHERE relation = staging AND mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database());
        IF (has_prepared OR writers && known.staged_writers) IS NOT TRUE THEN
            settled := greatest(known.staged_mark, CASE WHEN writers IS NULL THEN step.last END);
            known.staged_after := least(settled, (
                SELECT id - 1 FROM {schema}.staged_events
                WHERE stream = wanted AND id > known.staged_after ORDER BY id LIMIT 1
            ));
            known.staged_mark := greatest(known.staged_mark, step.last);
            known.staged_writers := writers;
        END IF;
    END IF;
    UPDATE {schema}.streams
    SET head = step.head, generation = step.head >> 8, staged_after = known.staged_after,
        staged_mark = known.staged_mark, staged_writers = known.staged_writers
    WHERE ctid = address;
    RETURN step.more;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.lock_stream(text, boolean), {schema}.move_staged(text, boolean, bigint, bigint) TO PUBLIC;

-- Stream queries that run in the application's transaction. They are functions so that they can
-- override its planner settings. Otherwise a plan cached for an empty table could keep using a
-- sequential scan.

-- Returns events after an offset, and a row with the offset 0 if the stream has staged events.
CREATE OR REPLACE FUNCTION {schema}.read_events(wanted text, after bigint, max_rows bigint)
RETURNS TABLE ("offset" bigint, key text, payload bytea, created_at bigint, headers text) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
#variable_conflict use_column
BEGIN
    RETURN QUERY {read_events};
END
{quote};

-- Returns the transaction ids that wrote a stream's first `max_rows` staged events. A null
-- `max_rows` means no limit. A non-null `of_writer` restricts the search to that transaction.
CREATE OR REPLACE FUNCTION {schema}.staged_writers(wanted text, of_writer xid8, max_rows bigint)
RETURNS SETOF xid8 LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
BEGIN
    RETURN QUERY SELECT writer FROM {schema}.staged_events
    WHERE stream = wanted AND writer = coalesce(of_writer, writer) AND id > coalesce((
        SELECT staged_after FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0) AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1
    ), 0) ORDER BY id LIMIT max_rows;
END
{quote};

-- Returns false only if the stream certainly has no staged events. Above READ COMMITTED, events
-- committed after the snapshot are invisible. We detect them through the server's count of scanned
-- index entries, which includes invisible ones.
CREATE OR REPLACE FUNCTION {schema}.may_have_staged(wanted text) RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    staging regclass;
    entries bigint;
BEGIN
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        staging := format('%I.staged_events_pkey', {name});
        entries := pg_stat_get_xact_tuples_returned(staging);
    END IF;
    PERFORM FROM {schema}.staged_writers(wanted, NULL, 1);
    IF FOUND OR entries IS NULL THEN
        RETURN FOUND;
    END IF;
    RETURN pg_stat_get_xact_tuples_returned(staging) > entries OR NOT current_setting('track_counts')::boolean;
END
{quote};

-- Allocates offsets for `events` events, and returns the stream's id and the last offset. Returns
-- no row if the stream doesn't exist, or if `guarded` is set and there may be staged events.
--
-- `by_newest` finds the stream's row by its latest generation, skipping the dead versions that an
-- old snapshot keeps. It also returns no row if the generation changes concurrently.
CREATE OR REPLACE FUNCTION {schema}.take_offsets(wanted text, events bigint, guarded boolean, by_newest boolean)
RETURNS TABLE (id bigint, head bigint) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
#variable_conflict use_column
BEGIN
    IF guarded AND current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        IF {schema}.may_have_staged(wanted) THEN
            RETURN;
        END IF;
    END IF;
    IF by_newest THEN
        RETURN QUERY UPDATE {schema}.streams SET head = head + events, generation = (head + events) >> 8
        WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0) AND name IS NOT DISTINCT FROM wanted
            AND generation = (
                SELECT generation FROM {schema}.streams
                WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0)
                    AND name IS NOT DISTINCT FROM wanted
                ORDER BY generation DESC LIMIT 1
            ) AND (NOT guarded OR (
                SELECT id FROM {schema}.staged_events WHERE stream = wanted AND id > staged_after ORDER BY id LIMIT 1
            ) IS NULL)
        RETURNING id, head;
    ELSE
        RETURN QUERY {take_offsets}
        RETURNING id, head;
    END IF;
END
{quote};

-- Locks a consumer's row, creating it if necessary, and returns its offset. If it had to wait for
-- another transaction, it returns the offset which that transaction saved.
CREATE OR REPLACE FUNCTION {schema}.hold_offset(of_stream text, name text) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
DECLARE
    held bigint;
BEGIN
    LOOP
        SELECT "offset" INTO held FROM {schema}.offsets WHERE stream = of_stream AND consumer = name FOR NO KEY UPDATE;
        EXIT WHEN FOUND;
        -- Avoid DO UPDATE, which would stop the caller's statement from updating the row.
        INSERT INTO {schema}.offsets (stream, consumer, "offset") VALUES (of_stream, name, 0) ON CONFLICT DO NOTHING;
    END LOOP;
    RETURN held;
END
{quote};

-- Returns how many attempts a consumer has made at its next event.
CREATE OR REPLACE FUNCTION {schema}.find_attempts(of_stream text, name text) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS {quote}
BEGIN
    RETURN coalesce((
        SELECT attempts FROM {schema}.offsets WHERE stream = of_stream AND consumer = name AND attempts_after = "offset"
    ), 0);
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.read_events(text, bigint, bigint), {schema}.staged_writers(text, xid8, bigint),
    {schema}.may_have_staged(text), {schema}.take_offsets(text, bigint, boolean, boolean),
    {schema}.hold_offset(text, text), {schema}.find_attempts(text, text) TO PUBLIC;

-- Advances each sequence past other databases' reservations, and renews this database's own. It is
-- SECURITY DEFINER because other roles can't call `setval`. See docs/decisions/postgres-enqueue.md.
CREATE OR REPLACE FUNCTION {schema}.reserve_ids() RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS {quote}
DECLARE
    server text := '';
    used record;
    counter regclass;
    here text;
    drawn bigint;
    taken bigint;
BEGIN
    IF current_setting('transaction_read_only')::boolean THEN
        RETURN;
    END IF;
    BEGIN
        server := (pg_control_system()).system_identifier;
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR undefined_function THEN
        -- A host may hide the identifier.
        SELECT oid INTO server FROM pg_database WHERE datname = current_database();
    END;
    PERFORM pg_advisory_xact_lock(hashtextextended({name} COLLATE "C", 9));
    FOR used IN
        SELECT * FROM (VALUES
            ('jobs_id_seq', greatest((SELECT max(id) FROM {schema}.jobs),
                (SELECT max(id) FROM {schema}.dead_jobs))),
            ('locks_token_seq', (SELECT max(token) FROM {schema}.locks)),
            ('streams_id_seq', (SELECT max(id) FROM {schema}.streams)),
            -- No index has this maximum, so it is read for an unused sequence only.
            ('staged_events_seq', greatest((SELECT (SELECT max(id) FROM {schema}.staged_events)
                FROM {schema}.staged_events_seq WHERE NOT is_called), (SELECT max(staged_mark) FROM {schema}.streams)))
        ) AS stored (sequence, id)
    LOOP
        counter := format('%I.%I', {name}, used.sequence);
        here := format('%s/%s', server, counter::oid);
        SELECT least(coalesce(pg_sequence_last_value(counter)::numeric + seqincrement - 1, 0), seqmax)
        INTO drawn FROM pg_sequence WHERE seqrelid = counter;
        SELECT greatest(max(reserved), used.id) INTO taken FROM {schema}.reserved_ids
        WHERE sequence = used.sequence AND (origin <> here OR reached > drawn);
        IF taken > drawn THEN
            drawn := setval(counter, taken);
        END IF;
        INSERT INTO {schema}.reserved_ids
        SELECT drawn, drawn + least({reserved_ids}, (9223372036854775807 - drawn) / 2), used.sequence, here
        WHERE NOT EXISTS (
            SELECT FROM {schema}.reserved_ids
            WHERE sequence = used.sequence AND origin = here AND drawn - reached < {reserved_ids} / 10
        )
        ON CONFLICT (sequence, origin) DO UPDATE SET reached = excluded.reached, reserved = excluded.reserved;
    END LOOP;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.reserve_ids() TO PUBLIC;
