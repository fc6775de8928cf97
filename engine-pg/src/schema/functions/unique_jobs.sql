-- Enqueueing unique jobs (see docs/decisions/locking.md). The grants are in `find_jobs.sql`.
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
-- In this file, a `run` argument is a job that hasn't been stored yet, and its `created_at` is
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
        FROM (SELECT run.*) AS given;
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
    run.place := CASE WHEN run.group_key IS NOT NULL THEN coalesce(run.place, {schema}.next_job_id()) END;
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
-- has meanwhile been claimed, started a workflow, finished or left `its_group`. A job that is being
-- cancelled may be deleted instead, or kept, for which we return null. See `plan_replacement`.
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
    workflow_id bigint;
    plan text;
BEGIN
    -- If this transaction has already replaced the job, any other sender came later.
    SELECT coalesce(run_id, id), CASE WHEN (replaced_by = pg_current_xact_id_if_assigned()) IS NOT TRUE
        THEN {schema}.plan_replacement(queue, id, coalesce(run_id, id),
            attempts + released > 0 OR run_id IS NOT NULL OR xmax <> 0)
        WHEN EXISTS (SELECT FROM {schema}.signals WHERE signals.run_id = coalesce(jobs.run_id, id) AND number < 0)
        THEN CASE WHEN {schema}.has_signals(id) THEN 'keep' END END
    INTO workflow_id, plan FROM {schema}.jobs WHERE id = of_job;
    IF plan = 'keep' THEN
        RETURN NULL;
    ELSIF plan = 'delete' THEN
        PERFORM {schema}.delete_replaced(now, run.queue, run.key, of_job);
        RETURN false;
    END IF;
    -- A replacement without a delay joins its group now, unless the job had already joined.
    IF run.group_key IS NOT NULL AND run.run_at <= run.created_at THEN
        SELECT joins_at, created_at INTO delayed FROM {schema}.jobs WHERE id = of_job AND joins_at > {immediately};
        IF its_group IS DISTINCT FROM run.group_key OR delayed.joins_at > run.created_at THEN
            new_place := {schema}.next_job_id();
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
    -- The replacement must not inherit cancellation requests.
    DELETE FROM {schema}.signals WHERE run_id = workflow_id AND number < 0;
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
    run.place := CASE WHEN run.group_key IS NOT NULL THEN {schema}.next_job_id() END;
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
    is_replaced boolean;
    -- A job that `replace_job` wants us to treat as running.
    kept_job bigint;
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
        is_pending := is_pending AND kept_job IS DISTINCT FROM key_row.job;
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
            is_replaced := {schema}.replace_job(key_row.job, live.group_key, run, taken_s, longest_s);
            kept_job := CASE WHEN is_replaced IS NULL THEN key_row.job END;
            CONTINUE WHEN is_replaced IS NOT TRUE;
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
