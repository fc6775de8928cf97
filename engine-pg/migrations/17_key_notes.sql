-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('jobs key_notes schema_version unique_keys', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}) ORDER BY relname
    );
    altered regclass;
BEGIN
    -- Autovacuum gives way to a lock after deadlock_timeout. This lock delays no reader or writer.
    PERFORM set_config('lock_timeout', least(deadlock_ms + 2000, 2147483647)::text, true);
    FOREACH altered IN ARRAY tables LOOP
        EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', altered);
    END LOOP;
    -- They do wait behind the next locks, so those have short timeouts. While the migration holds one, it gives
    -- all of them up before the server would end a business transaction as a deadlock.
    PERFORM set_config('lock_timeout', '1s', true);
    FOR attempt IN 1..20 LOOP
        BEGIN
            FOREACH altered IN ARRAY tables LOOP
                EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', altered);
                PERFORM set_config('lock_timeout', least(deadlock_ms / 10 + 1, 100)::text, true);
            END LOOP;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF altered = tables[1] OR attempt = 20 THEN
                RAISE;
            END IF;
            tables := altered || array_remove(tables, altered);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', '1s', true);
END
{quote};

-- The time at which a job with a place has joined its group, and the transaction that has replaced it last.
ALTER TABLE {schema}.jobs ADD joined_at bigint, ADD replaced_by xid8;

-- The number of claims that the job of the key had when a claim skipped it, and the time.
ALTER TABLE {schema}.unique_keys ADD skipped_claims bigint, ADD skipped_at bigint;

-- Calls on keys that their transaction applies at its commit. No other ever sees such a row.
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

-- A role that may use the jobs may use key_notes too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT %s ON %I.key_notes TO %s', granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

-- The functions of unique jobs. In READ COMMITTED each of their statements sees the latest commits. They run with the
-- rights of the caller, but not with its planner settings: a plan from when a table was empty would read all of it.
-- Releases before groups call those of migration 4 instead.
--
-- A job that is not stored yet is a row of `next_runs`, and the time of its call is its `created_at`.

-- Takes the turn of a key until the end of the transaction, and returns whether it has it. Calls take it before the rows of
-- the job and the key, so a commit that applies a note waits for no other request. Workers do not take it.
--
-- The server has room for few such locks. A transaction that has 32 gets null for further keys. It only waits for their
-- turn, and only once: afterwards it may hold rows for which the owner of the turn waits. The same goes for a turn that it
-- has missed although it holds the rows, which a null `waits` says. 64 settings list those keys.
CREATE OR REPLACE FUNCTION {schema}.lock_key(of_queue text, of_key text, waits boolean) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    turn bigint := hashtextextended(of_key COLLATE "C", hashtextextended({name} || ' key ' || of_queue COLLATE "C", 0));
    held text := coalesce(current_setting('alkstore.key_turns', true), '');
    list text := 'alkstore.key_turns_' || (turn & 63);
    passed text := coalesce(current_setting(list, true), '');
    entry text := lpad(to_hex(turn), 16, '0') || ' ';
BEGIN
    IF strpos(held, entry) > 0 THEN
        RETURN true;
    ELSIF strpos(passed, entry) > 0 THEN
        RETURN NULL;
    ELSIF length(held) < 32 * 17 THEN
        IF (CASE WHEN waits THEN pg_advisory_xact_lock(turn) IS NOT NULL ELSE pg_try_advisory_xact_lock(turn) END) THEN
            RETURN set_config('alkstore.key_turns', held || entry, true) IS NOT NULL;
        ELSIF NOT waits THEN
            RETURN false;
        END IF;
    ELSIF waits THEN
        BEGIN
            PERFORM pg_advisory_xact_lock(turn);
            RAISE SQLSTATE 'AK001';
        EXCEPTION WHEN SQLSTATE 'AK001' THEN
            NULL;
        END;
    END IF;
    PERFORM set_config(list, passed || entry, true);
    RETURN NULL;
END
{quote};

-- Stores a job.
CREATE OR REPLACE FUNCTION {schema}.insert_run(now bigint, job bigint, run {schema}.next_runs, joined bigint)
RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.jobs (id, unique_key, queue, payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers, group_key, place, claim_expires_at, joins_at, joined_at)
    OVERRIDING SYSTEM VALUE
    SELECT job, key, queue, payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers, group_key, place, CASE WHEN group_key IS NOT NULL THEN 9223372036854775806 END,
        CASE WHEN group_key IS NOT NULL THEN CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END END, CASE WHEN group_key IS NOT NULL THEN joined END
    FROM (SELECT run.*) AS given;
    IF run.group_key IS NOT NULL THEN
        INSERT INTO {schema}.group_checks SELECT queue, group_key, CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END, greatest(run_at, created_at)
        FROM (SELECT run.*) AS given WHERE {schema}.require_policies();
    -- The job may be before the position from which claims scan.
    ELSIF run.run_at < now OR run.expires_at <= now OR floor(date_part('epoch', clock_timestamp() - interval '20 ms')) > floor(date_part('epoch', statement_timestamp())) THEN
        PERFORM nextval({late_jobs});
    END IF;
END
{quote};

-- Lets a debounced run count from the call for the one that it replaces, if there is one.
CREATE OR REPLACE FUNCTION {schema}.debounce(run {schema}.next_runs, first_call bigint, longest_s bigint)
RETURNS {schema}.next_runs LANGUAGE plpgsql AS {quote}
BEGIN
    run.created_at := least(run.created_at, first_call);
    run.run_at := least(run.run_at, run.created_at::numeric + longest_s);
    RETURN run;
END
{quote};

-- Lets a run follow the end of a job. Returns false if that job no longer has the key.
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
    INSERT INTO {schema}.next_runs SELECT run.* ON CONFLICT (queue, key) DO UPDATE SET queue = excluded.queue, payload = excluded.payload, priority = excluded.priority, run_at = excluded.run_at, created_at = excluded.created_at, expires_at = excluded.expires_at, visibility_timeout_s = excluded.visibility_timeout_s, max_attempts = excluded.max_attempts, backoff_base_s = excluded.backoff_base_s, dead_letter_retention_s = excluded.dead_letter_retention_s, backoff_max_s = excluded.backoff_max_s, headers = excluded.headers, group_key = excluded.group_key, place = excluded.place;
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
        SELECT * INTO note FROM {schema}.key_notes WHERE writer = pg_current_xact_id_if_assigned() AND queue = of_queue AND key = of_key
        ORDER BY number DESC LIMIT 1;
        IF FOUND THEN
            DELETE FROM {schema}.key_notes WHERE writer = pg_current_xact_id_if_assigned() AND queue = of_queue AND key = of_key;
        END IF;
    END IF;
    RETURN note;
END
{quote};

-- Does what this transaction has noted for a key.
CREATE OR REPLACE FUNCTION {schema}.apply_note(of_queue text, of_key text) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    note {schema}.key_notes := {schema}.take_note(of_queue, of_key);
    has_changed boolean;
BEGIN
    IF note.job IS NULL THEN
        RETURN;
    END IF;
    SELECT wakes INTO has_changed FROM {schema}.put_keyed(
        note.run, CASE WHEN note.replaces THEN 'noted replace' ELSE 'noted run' END, note.unique_for_s, false, false,
        note.longest_s);
    -- The call of a replacement has sent its wake.
    IF has_changed AND note.may_wake AND NOT note.replaces AND pg_notification_queue_usage() < 0.9 THEN
        PERFORM pg_notify({channel}, '00000000q' || of_queue);
    END IF;
END
{quote};

-- Does the same for all keys, in one order. Replacements need no further lock.
CREATE OR REPLACE FUNCTION {schema}.apply_notes(only_replacements boolean) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS {quote}
DECLARE
    noted record;
BEGIN
    FOR noted IN
        SELECT DISTINCT queue, key FROM {schema}.key_notes
        WHERE writer = pg_current_xact_id_if_assigned() AND (replaces OR NOT only_replacements) ORDER BY queue, key
    LOOP
        PERFORM {schema}.apply_note(noted.queue, noted.key);
    END LOOP;
END
{quote};

-- The first note of a commit applies all. A producer has no rights on tables.
CREATE OR REPLACE FUNCTION {schema}.commit_notes() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    PERFORM {schema}.apply_notes(false) FROM {schema}.key_notes
    WHERE writer = new.writer AND queue = new.queue AND key = new.key AND number = new.number;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.commit_notes() FROM PUBLIC;
DO {quote}
BEGIN
    CREATE CONSTRAINT TRIGGER note_commits AFTER INSERT ON {schema}.key_notes INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION {schema}.commit_notes();
EXCEPTION WHEN duplicate_object THEN
    NULL;
END
{quote};

-- Ends the key of a job that the caller has deleted from the live jobs. Returns whether the key's next
-- run has become a live job.
CREATE OR REPLACE FUNCTION {schema}.end_key(now bigint, queue text, key text, job bigint)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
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

-- Gives an unclaimed job the values of a run, and drops the run that waits for its end. Returns false if the job has
-- been claimed, or has ended or left `its_group`.
CREATE OR REPLACE FUNCTION {schema}.replace_job(
    of_job bigint, its_group text, run {schema}.next_runs, taken_s bigint, longest_s bigint
) RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    delayed record;
    new_place bigint;
BEGIN
    -- A job without a delay joins its group now, unless it has joined before.
    IF run.group_key IS NOT NULL AND run.run_at <= run.created_at THEN
        SELECT joins_at, created_at INTO delayed FROM {schema}.jobs WHERE id = of_job AND joins_at > (-9223372036854775808)::bigint;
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
    UPDATE {schema}.jobs SET (payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers) = (SELECT payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers FROM (SELECT run.*) AS given),
        attempts = 0, released = released + attempts, last_error = NULL, claimed_at = NULL, progress = NULL,
        claim_expires_at = NULL, group_key = NULL, joins_at = NULL, turn = NULL,
        place = coalesce(new_place, CASE group_key WHEN run.group_key THEN coalesce(place, id) END),
        joined_at = CASE WHEN new_place IS NOT NULL THEN run.created_at
            WHEN group_key = run.group_key THEN CASE WHEN place IS NULL THEN created_at ELSE joined_at END END,
        replaced_by = pg_current_xact_id()
    WHERE id = of_job AND coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true) AND group_key IS NOT DISTINCT FROM its_group;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    IF its_group IS NOT NULL THEN
        INSERT INTO {schema}.group_checks VALUES (run.queue, its_group, (-9223372036854775808)::bigint, run.created_at);
    END IF;
    IF run.group_key IS NOT NULL THEN
        PERFORM {schema}.join_group(of_job, run.group_key, NULL);
    END IF;
    -- Unless it changes, the key stays free for the mark of a claim. That would fail a transaction with a snapshot.
    UPDATE {schema}.unique_keys SET unique_for_s = taken_s, runs_again = false, skipped_claims = NULL
    WHERE queue = run.queue AND key = run.key
        AND (runs_again OR unique_for_s <> taken_s OR skipped_claims IS NOT NULL OR NOT (current_setting('transaction_isolation') = 'read committed' AND current_setting('session_replication_role') <> 'replica'));
    IF FOUND THEN
        DELETE FROM {schema}.next_runs WHERE queue = run.queue AND key = run.key;
    END IF;
    RETURN true;
END
{quote};

-- Holds an unclaimed job back until the end of the transaction, so that its handler sees the changes. It leaves that
-- to another transaction that has the key's turn. Returns false if the job has been claimed or has ended.
--
-- A claim may lock the job for a moment and leave it, and a transaction without the turn for long. So it polls, until it has
-- once done that in vain.
CREATE OR REPLACE FUNCTION {schema}.hold_job(job bigint, of_queue text, of_key text) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    has_turn boolean := CASE WHEN current_setting('transaction_isolation') = 'read committed' AND current_setting('session_replication_role') <> 'replica' THEN {schema}.lock_key(of_queue, of_key, false) ELSE false END;
    until timestamptz := clock_timestamp() + interval '250 ms';
    is_there boolean;
BEGIN
    WHILE has_turn IS NOT FALSE LOOP
        PERFORM FROM {schema}.jobs WHERE id = job AND coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR NO KEY UPDATE SKIP LOCKED;
        IF FOUND THEN
            RETURN true;
        END IF;
        EXIT WHEN current_setting('alkstore.met_held_job', true) = 'yes'
            OR NOT EXISTS (SELECT FROM {schema}.jobs WHERE id = job AND coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true));
        IF clock_timestamp() > until THEN
            PERFORM set_config('alkstore.met_held_job', 'yes', true);
        END IF;
        PERFORM pg_sleep(0.002);
    END LOOP;
    -- Waits for a cancel, and gives the lock up again.
    BEGIN
        PERFORM FROM {schema}.jobs WHERE id = job AND coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR KEY SHARE;
        is_there := FOUND;
        RAISE SQLSTATE 'AK001';
    EXCEPTION WHEN SQLSTATE 'AK001' THEN
        RETURN is_there;
    END;
END
{quote};

-- Marks the keys of up to 256 jobs that a claim has skipped: first those without a mark, then the oldest marks. Later calls
-- on such a key treat the job as processing and leave its row alone, so that a claim gets it. `picked` has the order of
-- `candidates`. Returns whether the claim has skipped all, and so many that it may have missed other jobs.
--
-- A claim that has got all it wanted tries one job. It has mostly skipped those of other claims, and more claims follow.
CREATE OR REPLACE FUNCTION {schema}.mark_skipped(now bigint, candidates bigint[], picked bigint[], wanted bigint)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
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
            WHERE id = candidate AND unique_key IS NOT NULL AND coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true) OFFSET 0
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

-- Inserts a job unless its key is taken. Returns the job of the key, what happened, and whether the queue has a job that
-- its receivers must be woken for. The policy `hold` is `keep` with `hold_job`, and `try` is `keep` that waits for no turn
-- and no job.
--
-- Two kinds of calls only leave a note, which the commit applies. A further run must not hold up the end of the
-- running job. A repeated replacement would leave versions of the row that each later one has to pass.
CREATE OR REPLACE FUNCTION {schema}.put_keyed(
    run {schema}.next_runs, policy text, taken_s bigint, may_note boolean, may_wake boolean, longest_s bigint = NULL,
    OUT id bigint, OUT outcome text, OUT wakes boolean
) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
#variable_conflict use_column
DECLARE
    now bigint := run.created_at;
    is_noted boolean := starts_with(policy, 'noted');
    takes_notes boolean := may_note AND current_setting('transaction_isolation') = 'read committed' AND current_setting('session_replication_role') <> 'replica';
    gives_way boolean := policy = 'try';
    has_turn boolean;
    note {schema}.key_notes;
    taken {schema}.unique_keys;
    live record;
    is_pending boolean;
BEGIN
    wakes := false;
    -- Before an id is drawn: a claim counts on it that writers of jobs hold this lock.
    LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
    IF takes_notes THEN
        SELECT * INTO note FROM {schema}.key_notes WHERE writer = pg_current_xact_id_if_assigned() AND queue = run.queue AND key = run.key
        ORDER BY number DESC LIMIT 1;
    ELSIF may_note THEN
        PERFORM {schema}.apply_note(run.queue, run.key);
    END IF;
    IF note.replaces THEN
        IF least((note.run).expires_at, run.expires_at) <= now
            OR ((note.run).group_key, note.unique_for_s) IS DISTINCT FROM (run.group_key, taken_s)
            OR run.group_key IS NOT NULL AND ((note.run).run_at > (note.run).created_at) <> (run.run_at > now)
        THEN
            PERFORM {schema}.apply_note(run.queue, run.key);
            note := NULL;
        END IF;
    END IF;

    IF gives_way THEN
        policy := 'keep';
        IF NOT {schema}.lock_key(run.queue, run.key, false) THEN
            id := coalesce((
                SELECT id FROM {schema}.jobs WHERE (expires_at <= now) IS NOT TRUE
                    AND id = (SELECT job FROM {schema}.unique_keys WHERE queue = run.queue AND key = run.key)
            ), 0);
            outcome := 'kept';
            RETURN;
        END IF;
    ELSIF note.job IS NULL AND policy IN ('replace', 'run_again') THEN
        has_turn := {schema}.lock_key(run.queue, run.key, true);
    END IF;
    -- A read would make a serializable transaction conflict with the inserts of other keys. So it tries the insert first,
    -- and keeps the turn only if that changes something.
    IF current_setting('transaction_isolation') = 'serializable' THEN
        BEGIN
            PERFORM {schema}.lock_key(run.queue, run.key, true);
            RAISE SQLSTATE 'AK001';
        EXCEPTION WHEN SQLSTATE 'AK001' THEN
            NULL;
        END;
        INSERT INTO {schema}.unique_keys (queue, key, unique_for_s) VALUES (run.queue, run.key, taken_s)
        ON CONFLICT DO NOTHING RETURNING job INTO id;
        IF FOUND THEN
            PERFORM {schema}.lock_key(run.queue, run.key, NULL), {schema}.insert_run(now, id, run, NULL);
            outcome := 'new';
            wakes := true;
            RETURN;
        END IF;
    END IF;
    -- Each further round follows a change by another transaction.
    WHILE note.job IS NULL LOOP
        SELECT * INTO taken FROM {schema}.unique_keys WHERE queue = run.queue AND key = run.key;
        -- A noted run was asked for before the end, so the time after that does not count.
        IF taken.job IS NULL OR taken.free_at <= now OR is_noted AND taken.free_at IS NOT NULL THEN
            has_turn := coalesce(has_turn, is_noted OR {schema}.lock_key(run.queue, run.key, true));
            IF taken.job IS NOT NULL THEN
                DELETE FROM {schema}.unique_keys WHERE queue = run.queue AND key = run.key AND job = taken.job;
            END IF;
            -- Waits for a transaction that has inserted the key.
            INSERT INTO {schema}.unique_keys (queue, key, unique_for_s) VALUES (run.queue, run.key, taken_s)
            ON CONFLICT DO NOTHING RETURNING job INTO id;
            CONTINUE WHEN NOT FOUND;
            PERFORM {schema}.insert_run(now, id, run, CASE WHEN is_noted THEN now END);
            outcome := 'new';
            wakes := true;
            RETURN;
        END IF;

        id := taken.job;
        outcome := 'kept';
        IF taken.free_at > now THEN
            RETURN;
        END IF;
        SELECT group_key, CASE WHEN claimed_at IS NULL OR attempts = 0 AND run_at <= claimed_at THEN created_at END AS created_at,
            coalesce(claim_expires_at IN (9223372036854775805, 9223372036854775806), true) AS is_unclaimed, expires_at <= now AS has_expired, run_at > created_at AS is_delayed,
            attempts + released = taken.skipped_claims AND run_at <= now AS was_skipped,
            replaced_by = pg_current_xact_id_if_assigned() AS is_own
        INTO live FROM {schema}.jobs WHERE id = taken.job;
        IF NOT FOUND THEN
            -- It has just ended, or was ended by a release that knows no keys.
            wakes := {schema}.end_key(now, run.queue, run.key, taken.job) OR wakes;
            CONTINUE;
        ELSIF live.has_expired AND policy <> 'noted replace' THEN
            IF gives_way THEN
                -- A transaction without the turn may hold it.
                PERFORM FROM {schema}.jobs WHERE id = taken.job FOR UPDATE SKIP LOCKED;
                IF NOT FOUND THEN
                    id := 0;
                    RETURN;
                END IF;
            END IF;
            has_turn := coalesce(has_turn, is_noted OR {schema}.lock_key(run.queue, run.key, true));
            wakes := ({schema}.end_job(now, run.queue, taken.job, 'expired')).wakes OR wakes;
            CONTINUE;
        END IF;
        -- A skipped job counts as processing, unless the call puts it off. `replace` would then lose its payload, so
        -- for that the skip must be recent.
        is_pending := live.is_unclaimed AND (live.is_own OR live.was_skipped IS NOT TRUE
            OR policy <> 'hold' AND least(run.run_at, live.created_at::numeric + longest_s) > now
            OR policy = 'replace' AND taken.skipped_at < now - 1) IS TRUE;

        IF is_pending AND policy = 'hold' THEN
            CONTINUE WHEN NOT {schema}.hold_job(taken.job, run.queue, run.key);
            wakes := true;
            RETURN;
        ELSIF policy IN ('keep', 'hold') OR policy = 'replace' AND NOT is_pending THEN
            RETURN;
        ELSIF takes_notes AND (has_turn AND NOT is_pending OR live.is_own AND NOT taken.runs_again
            AND (live.group_key, taken.unique_for_s) IS NOT DISTINCT FROM (run.group_key, taken_s)
            -- A job that gains or loses its delay changes its place in the group, at the call.
            AND (run.group_key IS NULL OR live.is_delayed = (run.run_at > now))
            AND (run.expires_at <= now) IS NOT TRUE)
        THEN
            note.job := taken.job;
            note.replaces := is_pending;
        ELSIF is_pending THEN
            CONTINUE WHEN NOT {schema}.replace_job(taken.job, live.group_key, run, taken_s, longest_s);
            outcome := 'replaced';
            wakes := true;
            RETURN;
        ELSE
            -- The job cannot end before the commit, but it can be claimed, and its claim extended.
            PERFORM FROM {schema}.jobs WHERE id = taken.job FOR KEY SHARE;
            CONTINUE WHEN NOT FOUND;
            CONTINUE WHEN NOT {schema}.set_next_run(taken.job, run, taken_s, longest_s);
            outcome := 'will_run_again';
            RETURN;
        END IF;
    END LOOP;

    id := note.job;
    outcome := CASE WHEN policy IN ('keep', 'hold') THEN 'kept' WHEN note.replaces THEN 'replaced'
        WHEN policy = 'replace' THEN 'kept' ELSE 'will_run_again' END;
    IF outcome <> 'kept' THEN
        IF note.number IS NULL THEN
            -- The application may have made all constraints immediate.
            SET CONSTRAINTS {schema}.note_commits DEFERRED;
        END IF;
        -- Its place in the group is that of the call.
        run.place := CASE WHEN run.group_key IS NOT NULL THEN nextval({job_ids}) END;
        INSERT INTO {schema}.key_notes (writer, queue, key, number, job, unique_for_s, replaces, may_wake, run, longest_s)
        VALUES (pg_current_xact_id(), run.queue, run.key, coalesce(note.number, 0) + 1, note.job, taken_s, note.replaces,
            put_keyed.may_wake, put_keyed.run, put_keyed.longest_s);
        wakes := wakes OR note.replaces;
    END IF;
END
{quote};

-- Does `put_keyed` for release 2176618, whose reads would not apply notes.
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

-- Ends one job as `done`, `cancelled` or `expired`. Returns whether it has, and whether its queue must be woken. An ack
-- has the number of its claim, and deletes up to `purges` done jobs past their retention.
--
-- One that gives way fails if the job stays locked. It waits in no lock's queue, so that the server finds no deadlock
-- with the transaction that has the job, which it might end. Any other end in an open transaction takes the key's turn.
CREATE OR REPLACE FUNCTION {schema}.end_job(
    now bigint, of_queue text, job bigint, how text, claims bigint = NULL, result bytea = NULL, purges bigint = 0,
    gives_way boolean = false, takes_turn boolean = false, OUT has_ended boolean, OUT wakes boolean
) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
DECLARE
    ended {schema}.jobs;
BEGIN
    IF takes_turn THEN
        PERFORM {schema}.lock_key(of_queue, unique_key, true) FROM {schema}.jobs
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
    DELETE FROM {schema}.jobs WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND CASE how
        WHEN 'done' THEN attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL WHEN 'expired' THEN expires_at <= now ELSE true END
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
        INSERT INTO {schema}.dead_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, progress, last_error, died_at, purge_at)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, progress, 'expired', now,
            now + CASE WHEN dead_letter_retention_s IS NOT NULL THEN least(dead_letter_retention_s, 9223372036854775807 - greatest(now, 0)) END
        FROM (SELECT ended.*) AS dead;
    END IF;
    IF ended.group_key IS NOT NULL OR EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue) THEN
        wakes := {schema}.end_gated(now, ended, how = 'done');
        IF result IS NOT NULL THEN
            UPDATE {schema}.done_jobs SET output = result WHERE id = job;
        END IF;
        IF purges > 0 THEN
            DELETE FROM {schema}.done_jobs WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {schema}.done_jobs WHERE queue = of_queue AND kept_until <= now
                    AND current_setting('transaction_isolation') = 'read committed'
                ORDER BY kept_until, id LIMIT purges FOR UPDATE SKIP LOCKED
            ));
        END IF;
    END IF;
END
{quote};

-- Reads a job in a transaction, with the replacements that it has noted.
CREATE OR REPLACE FUNCTION {schema}.find_job(
    job bigint, OUT live {schema}.jobs, OUT dead {schema}.dead_jobs, OUT done {schema}.done_jobs
) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    -- In the order in which a job moves.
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

-- Returns the live job of a key in a transaction. A run that it has noted may have outlasted that job.
CREATE OR REPLACE FUNCTION {schema}.find_key(of_queue text, of_key text) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS {quote}
DECLARE
    live bigint;
BEGIN
    LOOP
        live := (SELECT job FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key AND free_at IS NULL);
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RETURN live;
        END IF;
        PERFORM FROM {schema}.key_notes WHERE writer = pg_current_xact_id_if_assigned() AND queue = of_queue AND key = of_key LIMIT 1;
        IF NOT FOUND OR EXISTS (SELECT FROM {schema}.jobs WHERE id = live) THEN
            RETURN live;
        END IF;
        PERFORM {schema}.apply_note(of_queue, of_key);
    END LOOP;
END
{quote};

-- The default rights of the database may exclude other roles.
GRANT EXECUTE ON FUNCTION {schema}.lock_key(text, text, boolean), {schema}.debounce({schema}.next_runs, bigint, bigint),
    {schema}.insert_run(bigint, bigint, {schema}.next_runs, bigint),
    {schema}.set_next_run(bigint, {schema}.next_runs, bigint, bigint), {schema}.take_note(text, text),
    {schema}.apply_note(text, text), {schema}.apply_notes(boolean), {schema}.end_key(bigint, text, text, bigint),
    {schema}.replace_job(bigint, text, {schema}.next_runs, bigint, bigint), {schema}.hold_job(bigint, text, text),
    {schema}.mark_skipped(bigint, bigint[], bigint[], bigint),
    {schema}.put_keyed({schema}.next_runs, text, bigint, boolean, boolean, bigint),
    {schema}.insert_keyed(bigint, text, text, text, bigint, bytea, bigint, bigint, bigint, bigint, bigint, bigint, bigint, bigint, text, text, bigint),
    {schema}.end_job(bigint, text, bigint, text, bigint, bytea, bigint, boolean, boolean), {schema}.find_job(bigint),
    {schema}.find_key(text, text) TO PUBLIC;

CREATE OR REPLACE FUNCTION {schema}.join_group(job bigint, name text, first_id bigint)
RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    WITH parked AS (
        UPDATE {schema}.jobs SET group_key = name, place = coalesce(first_id, place),
            claim_expires_at = 9223372036854775806, turn = NULL, joins_at = CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END
        WHERE id = job RETURNING queue, group_key, joins_at, greatest(run_at, created_at)
    )
    INSERT INTO {schema}.group_checks SELECT * FROM parked WHERE {schema}.require_policies();
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.open_groups(
    now bigint, of_queue text, most bigint, holds boolean, wanted bigint
) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    due text[];
    blocked text[] := '{}';
    skipped bigint[] := '{}';
    opened bigint;
BEGIN
    FOR round IN 1..40 LOOP
        due := ARRAY(
            SELECT group_key FROM {schema}.group_checks
            WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0) AND due_at <= now
            ORDER BY due_at, since LIMIT 128
        );
        EXIT WHEN due = '{}';
        -- Also the checks for later times, whose jobs may have gone. The one that is needed is inserted again.
        DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY(
            SELECT found.ctid FROM (SELECT DISTINCT unnest(due) AS name) AS names CROSS JOIN LATERAL (
                SELECT ctid FROM {schema}.group_checks
                WHERE queue = of_queue AND group_key = name ORDER BY due_at, id OFFSET 0
            ) AS found
        ));
        WITH rooms AS MATERIALIZED (
            SELECT name, CASE
                WHEN holds AND (
                    SELECT true FROM {schema}.dead_jobs
                    WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0)
                        AND group_key = name AND queue IS NOT DISTINCT FROM of_queue LIMIT 1
                ) THEN 0
                WHEN most IS NULL THEN 128
                ELSE least(128, greatest(0, most - (
                    SELECT count(*) FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at IS NULL
                )))
            END AS room
            FROM (SELECT DISTINCT unnest(due) AS name) AS names
        ), next AS MATERIALIZED (
            SELECT name, first.* FROM rooms CROSS JOIN LATERAL (
                SELECT id, place, joins_at, row_number() OVER (ORDER BY joins_at > now, joined_at, place) AS nth
                FROM (
                    -- Jobs that were not delayed keep their order even if the clock was set back. A requeued job
                    -- has joined before all delayed ones.
                    (SELECT id, coalesce(place, id) AS place, joins_at,
                        max(CASE WHEN place IS NULL THEN created_at ELSE coalesce(joined_at, joins_at) END)
                            OVER (ORDER BY coalesce(place, id) ROWS UNBOUNDED PRECEDING) AS joined_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at = (-9223372036854775808)::bigint
                    ORDER BY 2 LIMIT room)
                    UNION ALL
                    (SELECT id, coalesce(place, id), joins_at, joins_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at > (-9223372036854775808)::bigint
                    ORDER BY 3, 2 LIMIT room)
                ) AS lines
            ) AS first
            WHERE nth <= room
        ), locked AS MATERIALIZED (
            -- A job that a transaction is changing is neither waited for nor overtaken.
            SELECT *, bool_and(is_locked) OVER (PARTITION BY name ORDER BY nth) AS is_free FROM (
                SELECT *, (
                    SELECT (jobs.group_key, jobs.joins_at) = (name, next.joins_at) FROM {schema}.jobs
                    WHERE jobs.id = next.id FOR NO KEY UPDATE SKIP LOCKED
                ) IS TRUE AS is_locked
                FROM next WHERE joins_at <= now OFFSET 0
            ) AS tried
        ), turns AS MATERIALIZED (
            -- The first jobs of all groups come before the second ones.
            SELECT id AS job, nextval({job_ids}) AS number FROM locked WHERE is_free ORDER BY nth, place
        ), updated AS (
            UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775805, joins_at = NULL, opened_at = now,
                turn = ((SELECT jsonb_object_agg(job, number) FROM turns) -> id::text)::bigint
            WHERE id = ANY (ARRAY(SELECT job FROM turns))
        ), later AS (
            INSERT INTO {schema}.group_checks
            SELECT of_queue, name, min(joins_at), greatest(min(joins_at), now) FROM next
            WHERE joins_at > now OR nth = 128 AND id IN (SELECT job FROM turns) GROUP BY name
        )
        SELECT count(*) FILTER (WHERE is_free), blocked || array_agg(DISTINCT name) FILTER (WHERE NOT is_free),
            skipped || array_agg(id) FILTER (WHERE NOT is_locked)
        INTO opened, blocked, skipped FROM locked;
        wanted := wanted - opened;
        EXIT WHEN wanted <= -128 OR greatest(cardinality(due), opened) < 128;
    END LOOP;
    IF blocked <> '{}' THEN
        INSERT INTO {schema}.group_checks SELECT of_queue, unnest(blocked), (-9223372036854775808)::bigint, now;
        PERFORM {schema}.mark_skipped(now, skipped, '{}', 1);
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.set_queue_policy(now bigint, given {schema}.policies)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
DECLARE
    stored {schema}.policies;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || given.queue, 0));
    IF EXISTS (SELECT FROM {schema}.offsets WHERE consumer = given.queue AND by_key) THEN
        given.group_limit := 1;
        given.hold_on_dead := true;
    END IF;
    DELETE FROM {schema}.policies WHERE queue = given.queue RETURNING * INTO stored;
    given.next_claim_us := coalesce(stored.next_claim_us, 0);
    INSERT INTO {schema}.policies SELECT given.*
    WHERE num_nonnulls(given.keep_done_s, given.claim_limit, given.rate, given.group_limit) > 0;
    IF (given.group_limit, given.hold_on_dead) IS DISTINCT FROM (stored.group_limit, stored.hold_on_dead IS TRUE) THEN
        -- The next claims decide again about all jobs that no claim has taken.
        UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775806, turn = NULL, joins_at = CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END
        WHERE queue = given.queue AND turn IS NOT NULL;
        INSERT INTO {schema}.group_checks SELECT DISTINCT queue, group_key, (-9223372036854775808)::bigint, now FROM {schema}.jobs
        WHERE queue = given.queue AND group_key IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.end_gated(now bigint, job {schema}.jobs, is_done boolean)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    IF job.group_key IS NOT NULL THEN
        INSERT INTO {schema}.group_checks VALUES (job.queue, job.group_key, (-9223372036854775808)::bigint, now);
    END IF;
    IF is_done THEN
        INSERT INTO {schema}.done_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, last_error, done_at, kept_until)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, last_error, now, now + least(keep_done_s, 9223372036854775807 - greatest(now, 0))
        FROM (SELECT job.*) AS done JOIN {schema}.policies USING (queue) WHERE keep_done_s IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.fit_jobs(ids bigint[], max_bytes bigint) RETURNS bigint[] LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    IF (SELECT sum(octet_length(payload)) FROM {schema}.jobs WHERE id = ANY (ids)) > max_bytes THEN
        RETURN ARRAY(
            SELECT pick FROM (
                SELECT pick, nth, sum(bytes) OVER (ORDER BY nth) - bytes AS earlier
                FROM unnest(ids) WITH ORDINALITY AS picks (pick, nth),
                    LATERAL (SELECT octet_length(payload) AS bytes FROM {schema}.jobs WHERE id = pick LIMIT 1) AS job
            ) AS sized WHERE earlier < max_bytes ORDER BY nth
        );
    END IF;
    RETURN ids;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.claim_bounded(
    clock_offset bigint, of_queue text, workers text[], totals bigint[], max_bytes bigint, done int
) RETURNS TABLE (job {schema}.jobs, step int, has_policy boolean, is_limited boolean) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET lock_timeout = '100ms' AS {quote}
DECLARE
    policy {schema}.policies;
    state record;
    now bigint;
    now_us numeric;
    first_us numeric;
    allowed bigint := least(totals[cardinality(totals)], 1000000);
    reach bigint;
    others bigint[];
    merged bigint[];
    picked bigint[] := '{}';
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || of_queue, 0));
    -- So low an offset holds the microsecond of a test's stopped clock.
    now_us := CASE WHEN clock_offset < -4611686018427387904 THEN clock_offset + 9223372036854775807
        ELSE (extract(epoch FROM clock_timestamp()) + clock_offset) * 1000000 END;
    now := div(now_us, 1000000);
    IF clock_offset < -4611686018427387904 THEN
        -- The parts that it shares with the engine's statements add the offset to the time of the statement.
        clock_offset := now - floor(date_part('epoch', statement_timestamp()))::bigint;
    END IF;
    SELECT * INTO policy FROM {schema}.policies WHERE queue = of_queue;
    has_policy := FOUND;
    is_limited := coalesce(policy.claim_limit, policy.rate) IS NOT NULL;
    IF NOT is_limited AND policy.group_limit IS NULL AND done < 1 THEN
        IF NOT (EXISTS (SELECT FROM {schema}.group_checks WHERE queue = $2)
        OR EXISTS (SELECT FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL)) THEN
            step := 1;
            RETURN NEXT;
            RETURN;
        END IF;
    END IF;
    SELECT EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = of_queue) AS is_paused,
        EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at < now)
            OR EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at <= now) AS is_overdue,
        EXISTS (
             SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) 
         ) OR EXISTS (
             SELECT FROM {schema}.jobs
             WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at IS NOT NULL AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
         ) AS has_others
    INTO state;
    IF state.is_paused THEN
        RETURN;
    ELSIF state.is_overdue AND done < 2 THEN
        step := 2;
        RETURN NEXT;
        RETURN;
    END IF;

    IF policy.claim_limit IS NOT NULL THEN
        allowed := least(allowed, greatest(0, policy.claim_limit - ((SELECT count(*) FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at < 9223372036854775805) + (SELECT count(*) FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at > 9223372036854775806))));
    END IF;
    IF policy.rate IS NOT NULL THEN
        -- The steps of `Pace` in the library.
        first_us := now_us - policy.credit_us;
        IF first_us - policy.next_claim_us <= 5 * policy.tolerance_us THEN
            first_us := first_us - policy.tolerance_us;
        END IF;
        first_us := least(greatest(first_us, policy.next_claim_us), now_us + policy.interval_us);
        allowed := least(allowed, div(now_us - first_us + policy.interval_us, policy.interval_us));
    END IF;
    PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed);

    -- Each further round looks past jobs that transactions have locked.
    reach := allowed + 2;
    WHILE cardinality(picked) < allowed AND reach < 8 * allowed + 100000 LOOP
        IF state.has_others THEN
            others := ARRAY(WITH RECURSIVE ready_priorities AS (
                 (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true ORDER BY priority DESC, run_at, id LIMIT 1)
                 UNION ALL
                 SELECT below.* FROM ready_priorities CROSS JOIN LATERAL (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND priority < ready_priorities.priority ORDER BY priority DESC, run_at, id LIMIT 1) AS below
             ),
         from_ready AS MATERIALIZED (
             SELECT top.* FROM ready_priorities CROSS JOIN LATERAL (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND queue = $2 AND priority = ready_priorities.priority
                 AND (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL) AND (run_at, id) >= (ready_priorities.run_at, ready_priorities.id) ORDER BY run_at, id LIMIT least(reach, 1000000) + 64) AS top
             LIMIT least(reach, 1000000) + 64
         ),
         due AS MATERIALIZED (
             SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) 
             ORDER BY run_at, priority, id LIMIT 256 + 1
         ),
         delayed_priorities AS (
                 (SELECT priority FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND (SELECT count(*) FROM due) > 256
             ORDER BY priority DESC, run_at, id LIMIT 1)
                 UNION ALL
                 SELECT below.* FROM delayed_priorities CROSS JOIN LATERAL (SELECT priority FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND priority < delayed_priorities.priority
             ORDER BY priority DESC, run_at, id LIMIT 1) AS below
             ),
         first_delayed AS MATERIALIZED (
             SELECT top.* FROM (
                 SELECT priority FROM delayed_priorities LIMIT 256
             ) AS delayed_priorities
             CROSS JOIN LATERAL (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND queue = $2 AND priority = delayed_priorities.priority
                 AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) ORDER BY run_at, id LIMIT least(reach, 1000000) + 64) AS top LIMIT least(reach, 1000000) + 64
         ),
         from_delayed AS MATERIALIZED (
             SELECT priority, run_at, id FROM due WHERE (SELECT count(*) FROM due) <= 256
             UNION ALL
             SELECT priority, run_at, id FROM first_delayed WHERE (SELECT count(*) FROM first_delayed) >= least(reach, 1000000) + 64
             UNION ALL
             (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND queue = $2 AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                  AND (SELECT count(*) FROM due) > 256
                  AND (SELECT count(*) FROM first_delayed) < least(reach, 1000000) + 64
              ORDER BY priority DESC, run_at, id LIMIT least(reach, 1000000) + 64)
         ),
         ready_groups AS (
             (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND true
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)
             UNION ALL
             SELECT below.* FROM ready_groups CROSS JOIN LATERAL (
                 SELECT * FROM ((SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND priority = ready_groups.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) < ready_groups.lifetime
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1) UNION ALL (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND priority < ready_groups.priority
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)) AS either
                 ORDER BY priority DESC LIMIT 1
             ) AS below
         ),
         first_ready_groups AS MATERIALIZED (SELECT * FROM ready_groups LIMIT 256 + 1),
         from_ready_expiring AS MATERIALIZED (
             SELECT top.* FROM first_ready_groups CROSS JOIN LATERAL (
                 SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND queue = $2
                     AND priority = first_ready_groups.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) = first_ready_groups.lifetime
                     AND run_at >= CASE WHEN (greatest(least((floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), 4611686018427387903), -4611686018427387904) - first_ready_groups.lifetime) < (-2305843009213693952)
                         THEN (-9223372036854775808)::bigint ELSE (greatest(least((floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), 4611686018427387903), -4611686018427387904) - first_ready_groups.lifetime) END
                     AND (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL) AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                 ORDER BY run_at, id LIMIT least(reach, 1000000) + 64
             ) AS top
             WHERE (SELECT count(*) FROM first_ready_groups) <= 256
             UNION ALL
             (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND queue = $2 AND (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL) AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                  AND (SELECT count(*) FROM first_ready_groups) > 256
              ORDER BY priority DESC, run_at, id LIMIT least(reach, 1000000) + 64)
         ),
         delayed_groups AS (
             (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND true
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)
             UNION ALL
             SELECT below.* FROM delayed_groups CROSS JOIN LATERAL (
                 SELECT * FROM ((SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND priority = delayed_groups.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) < delayed_groups.lifetime
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1) UNION ALL (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND priority < delayed_groups.priority
             ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)) AS either
                 ORDER BY priority DESC LIMIT 1
             ) AS below
         ),
         first_delayed_groups AS MATERIALIZED (SELECT * FROM delayed_groups LIMIT 256 + 1),
         from_delayed_expiring AS MATERIALIZED (
             SELECT top.* FROM first_delayed_groups CROSS JOIN LATERAL (
                 SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND queue = $2
                     AND priority = first_delayed_groups.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) = first_delayed_groups.lifetime
                     AND run_at >= CASE WHEN (greatest(least((floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), 4611686018427387903), -4611686018427387904) - first_delayed_groups.lifetime) < (-2305843009213693952)
                         THEN (-9223372036854775808)::bigint ELSE (greatest(least((floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), 4611686018427387903), -4611686018427387904) - first_delayed_groups.lifetime) END
                     AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                 ORDER BY run_at, id LIMIT least(reach, 1000000) + 64
             ) AS top
             WHERE (SELECT count(*) FROM first_delayed_groups) <= 256
             UNION ALL
             (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND queue = $2 AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                  AND (SELECT count(*) FROM first_delayed_groups) > 256
              ORDER BY priority DESC, run_at, id LIMIT least(reach, 1000000) + 64)
         ),
         candidates AS MATERIALIZED (
             SELECT * FROM from_ready
             UNION ALL SELECT * FROM from_delayed
             UNION ALL SELECT * FROM from_ready_expiring
             UNION ALL SELECT * FROM from_delayed_expiring
             ORDER BY priority DESC, run_at, id
         ) SELECT id FROM candidates LIMIT reach);
        ELSE
            others := ARRAY(SELECT id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at ORDER BY priority DESC, run_at, id LIMIT reach);
        END IF;
        merged := ARRAY(
            SELECT id FROM (
                SELECT id, priority, run_at, 0 AS turn FROM {schema}.jobs WHERE id = ANY (others)
                UNION ALL
                (SELECT id, priority, opened_at, turn FROM {schema}.jobs
                WHERE queue = of_queue AND turn IS NOT NULL ORDER BY priority DESC, turn LIMIT reach)
            ) AS both_kinds ORDER BY priority DESC, run_at, turn, id
        );
        picked := ARRAY(
            SELECT candidate FROM unnest(merged) AS candidate CROSS JOIN LATERAL (
                SELECT FROM {schema}.jobs
                WHERE jobs.id = candidate AND queue = of_queue AND (expires_at IS NULL OR expires_at > now)
                    AND coalesce(claim_expires_at = 9223372036854775805, (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL))
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS locked
            LIMIT allowed
        );
        IF cardinality(picked) < allowed AND cardinality(others) < reach THEN
            EXIT WHEN NOT EXISTS (SELECT FROM {schema}.jobs WHERE queue = of_queue AND turn IS NOT NULL OFFSET reach);
        END IF;
        reach := 8 * reach;
    END LOOP;
    IF merged[1] IS DISTINCT FROM picked[1] THEN
        PERFORM {schema}.mark_skipped(now, merged, picked, allowed);
    END IF;
    IF max_bytes IS NOT NULL THEN
        picked := {schema}.fit_jobs(picked, max_bytes);
    END IF;
    IF picked <> '{}' THEN
        RETURN QUERY WITH positions AS MATERIALIZED (
            SELECT jsonb_object_agg(id, nth - 1) AS of_id FROM unnest(picked) WITH ORDINALITY AS pick (id, nth)
        ), claimed AS (
            UPDATE {schema}.jobs SET attempts = attempts + 1, turn = NULL, claimed_at = now,
                claim_expires_at = now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0)),
                worker_id = workers[1 + width_bucket(((SELECT of_id FROM positions) -> id::text)::bigint, totals)]
            WHERE id = ANY (picked) RETURNING jobs, id
        )
        SELECT jobs, 0, has_policy, is_limited FROM claimed
        ORDER BY ((SELECT of_id FROM positions) -> id::text)::bigint;
    END IF;
    IF first_us IS NOT NULL AND (picked <> '{}' OR first_us < policy.next_claim_us) THEN
        UPDATE {schema}.policies SET next_claim_us = first_us + cardinality(picked)::numeric * interval_us
        WHERE queue = of_queue;
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.claim_gated(
    clock_offset bigint, of_queue text, workers text[], totals bigint[], done int
) RETURNS TABLE (job {schema}.jobs, step int, has_policy boolean, is_limited boolean) LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN QUERY SELECT * FROM {schema}.claim_bounded(clock_offset, of_queue, workers, totals, NULL, done);
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.fit_jobs(bigint[], bigint),
    {schema}.claim_bounded(bigint, text, text[], bigint[], bigint, int) TO PUBLIC;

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
        IF run_at < now OR expires_at <= now OR floor(date_part('epoch', clock_timestamp() - interval '20 ms')) > floor(date_part('epoch', statement_timestamp())) THEN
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
    is_sent := CASE WHEN wake IS NOT FALSE AND pg_notification_queue_usage() < 0.9
        THEN pg_notify({channel}, '00000000q' || queue) IS NOT NULL END;
    RETURN job;
END
{quote};

-- `enqueue` has further arguments, so it is another function. It takes over the owner and the grants of the former one,
-- which stays under another name if an object of the application depends on it.
DO {quote}
DECLARE
    types text := 'text, anycompatible, bigint, bigint, bigint, bigint, bigint, bigint, bigint, bigint, bigint, jsonb, '
        'text, text, bigint, boolean, text';
    former regprocedure := to_regprocedure(format('%I.enqueue(%s)', {name}, types));
    successor regprocedure := format('%I.enqueue(%s, timestamptz, interval, interval)', {name}, types);
    granted record;
BEGIN
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', successor);
    IF former IS NULL THEN
        RETURN;
    END IF;
    FOR granted IN
        SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role, is_grantable
        FROM pg_proc CROSS JOIN LATERAL aclexplode(proacl) WHERE oid = former
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s %s', successor, granted.role,
            CASE WHEN granted.is_grantable THEN 'WITH GRANT OPTION' END);
    END LOOP;
    EXECUTE format('ALTER FUNCTION %s OWNER TO %s', successor, (SELECT proowner::regrole FROM pg_proc WHERE oid = former));
    BEGIN
        EXECUTE format('DROP FUNCTION %s', former);
    EXCEPTION WHEN dependent_objects_still_exist THEN
        EXECUTE format('ALTER FUNCTION %s RENAME TO former_enqueue', former);
    END;
END
{quote};

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 17;
UPDATE {schema}.schema_version SET revision = DEFAULT;
