-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('dead_jobs done_jobs fan_ins group_checks jobs schema_version', ' '))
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

-- The run of a job that has steps or signals. One that has begun counts as processing for its key.
ALTER TABLE {schema}.jobs ADD run_id bigint, ADD has_begun boolean;
ALTER TABLE {schema}.dead_jobs ADD run_id bigint;
ALTER TABLE {schema}.done_jobs ADD run_id bigint;
-- The run that joins the members, in place of a follow-up.
ALTER TABLE {schema}.fan_ins ADD run_id bigint;
-- The check of a run has an empty group_key too.
ALTER TABLE {schema}.group_checks ADD run_id bigint;

CREATE TABLE {schema}.steps (
    run_id bigint NOT NULL,
    number bigint NOT NULL,
    deadline bigint,
    ended_at bigint,
    fan_in bigint,
    suspended_by bigint,
    name text COLLATE "C" NOT NULL,
    kind text COLLATE "C" NOT NULL,
    value bytea,
    PRIMARY KEY (run_id, number)
) WITH (vacuum_truncate = false);
-- In the commit, so that no transaction holds the row of the version for long.
CREATE CONSTRAINT TRIGGER step_added AFTER INSERT ON {schema}.steps INITIALLY DEFERRED
    FOR EACH ROW WHEN (new.number = 1) EXECUTE FUNCTION {schema}.raise_version(21);

CREATE TABLE {schema}.signals (
    run_id bigint NOT NULL,
    number bigint NOT NULL,
    sent_at bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    name text COLLATE "C" NOT NULL,
    value bytea NOT NULL,
    PRIMARY KEY (run_id, number)
) WITH (vacuum_truncate = false);
CREATE CONSTRAINT TRIGGER signal_added AFTER INSERT ON {schema}.signals INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION {schema}.raise_version(21);

-- The runs whose job has another id than they have.
CREATE TABLE {schema}.requeued_runs (
    id bigint PRIMARY KEY,
    job bigint NOT NULL
) WITH (vacuum_truncate = false);

-- Only `wake_run` moves the time of a pending job that has begun, and not before that of new jobs.
CREATE OR REPLACE TRIGGER late_job AFTER UPDATE OF run_at, released ON {schema}.jobs FOR EACH ROW
    WHEN (new.claim_expires_at IS NULL AND (old.claim_expires_at IS NOT NULL OR old.has_begun IS NULL)
        AND new.run_at <= floor(date_part('epoch', clock_timestamp()))::bigint)
    EXECUTE FUNCTION {schema}.count_late_job();

-- A role that may use the jobs may use these tables too.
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
        EXECUTE format('GRANT %1$s ON %2$I.steps, %2$I.signals, %2$I.requeued_runs TO %3$s',
            granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

-- The functions of runs. Whoever changes a run holds the row of its job, except for the sender of a signal, who leaves a check.
-- A claim works that off under the same lock. So either it finds the job suspended, or the suspension finds the signal.

-- Locks the job of a claim and lets it begin its run. Returns the id of that, or null if the claim does not hold. It gives way as
-- `end_job` does. Heartbeats skip a locked job, and may never meet one with many steps free: so it renews a lease that is half over.
CREATE OR REPLACE FUNCTION {schema}.hold_run(now bigint, of_queue text, job bigint, claims bigint)
RETURNS bigint LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    held record;
BEGIN
    LOOP
        SELECT coalesce(run_id, id) AS id, has_begun, claim_expires_at - now <= visibility_timeout_s / 2 AS is_old INTO held FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
        FOR NO KEY UPDATE SKIP LOCKED;
        EXIT WHEN FOUND;
        IF NOT EXISTS (
            SELECT FROM {schema}.jobs
            WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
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
    END IF;
    RETURN held.id;
END
{quote};

-- Stores a step, and ends a wait that is over. The `state` is `lost`, `ended` with the value of a signal, `joined`, or `waits`
-- with the deadline.
CREATE OR REPLACE FUNCTION {schema}.save_step(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, its_name text, its_kind text, given bytea, timeout_s bigint,
    its_fan_in bigint, changes_job boolean, OUT state text, OUT result bytea, OUT until bigint
) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    this bigint;
    has_ended boolean;
BEGIN
    -- Most steps take one statement.
    IF its_kind = 'step' AND NOT changes_job THEN
        INSERT INTO {schema}.steps (run_id, number, ended_at, name, kind, value)
        SELECT run_id, nth, now, its_name, its_kind, given FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
            AND has_begun AND claim_expires_at - now > visibility_timeout_s / 2
        FOR NO KEY UPDATE SKIP LOCKED ON CONFLICT DO NOTHING;
        IF FOUND THEN
            state := 'ended';
            RETURN;
        END IF;
    END IF;
    this := {schema}.hold_run(now, of_queue, job, claims);
    IF this IS NULL THEN
        state := 'lost';
        RETURN;
    END IF;
    INSERT INTO {schema}.steps AS stored (run_id, number, deadline, ended_at, fan_in, name, kind, value)
    VALUES (this, nth, CASE WHEN timeout_s IS NOT NULL THEN now + least(timeout_s, 9223372036854775807 - greatest(now, 0)) END,
        CASE WHEN given IS NOT NULL THEN now END, its_fan_in, its_name, its_kind, given)
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = excluded.ended_at, value = excluded.value, suspended_by = NULL
    WHERE stored.ended_at IS NULL AND excluded.ended_at IS NOT NULL;
    IF given IS NULL THEN
        SELECT ended_at IS NOT NULL, value, deadline INTO has_ended, result, until FROM {schema}.steps
        WHERE run_id = this AND number = nth;
    END IF;
    IF NOT has_ended THEN
        IF its_kind = 'join' THEN
            state := CASE WHEN until <= now OR NOT {schema}.has_member(its_fan_in) THEN 'joined' ELSE 'waits' END;
            RETURN;
        ELSIF its_kind = 'signal' THEN
            DELETE FROM {schema}.signals WHERE ctid = (
                SELECT ctid FROM {schema}.signals WHERE run_id = this AND name = its_name ORDER BY number LIMIT 1
            ) RETURNING value INTO result;
        END IF;
        IF result IS NULL AND until > now THEN
            state := 'waits';
            RETURN;
        END IF;
        UPDATE {schema}.steps SET ended_at = now, value = result, suspended_by = NULL WHERE run_id = this AND number = nth;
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

-- Makes a locked job ready if the wait that suspends it is over.
--
-- It counts as a delayed job that is due now, even in the second of its enqueue. So it is behind the position from which claims
-- scan those, like a new one, and the trigger `late_job` leaves it out.
CREATE OR REPLACE FUNCTION {schema}.wake_run(now bigint, this bigint, job bigint) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    suspension bigint := (
        SELECT CASE WHEN claim_expires_at IS NULL AND run_at > now THEN attempts + released END FROM {schema}.jobs WHERE id = job
    );
    wait record;
BEGIN
    IF suspension IS NULL THEN
        RETURN;
    END IF;
    SELECT name, kind, fan_in INTO wait FROM {schema}.steps WHERE run_id = this AND suspended_by = suspension
    ORDER BY number DESC LIMIT 1;
    IF wait.kind = 'signal' AND EXISTS (SELECT FROM {schema}.signals WHERE run_id = this AND name = wait.name)
        OR wait.kind = 'join' AND NOT {schema}.has_member(wait.fan_in)
    THEN
        UPDATE {schema}.jobs SET run_at = now, created_at = least(created_at, now - 1) WHERE id = job;
        IF floor(date_part('epoch', clock_timestamp() - interval '20 ms')) > floor(date_part('epoch', statement_timestamp())) THEN
            PERFORM nextval({late_jobs});
        END IF;
    END IF;
END
{quote};

-- Releases a claim until the end of a wait. Returns whether the claim has held.
CREATE OR REPLACE FUNCTION {schema}.suspend_run(now bigint, of_queue text, job bigint, claims bigint, nth bigint)
RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    this bigint := {schema}.hold_run(now, of_queue, job, claims);
    until bigint;
BEGIN
    IF this IS NULL THEN
        RETURN false;
    END IF;
    UPDATE {schema}.steps SET suspended_by = claims WHERE run_id = this AND number = nth RETURNING deadline INTO until;
    UPDATE {schema}.jobs SET worker_id = NULL, claim_expires_at = NULL, attempts = attempts - 1, released = released + 1,
        run_at = greatest(until, now), created_at = least(created_at, now)
    WHERE id = job;
    PERFORM {schema}.wake_run(now, this, job);
    RETURN true;
END
{quote};

-- Stores a signal for a job, or for the run of that id. Returns whether the job is live.
CREATE OR REPLACE FUNCTION {schema}.send_signal(now bigint, of_queue text, address bigint, its_name text, given bytea)
RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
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
    INSERT INTO {schema}.signals VALUES (this, nextval({job_ids}), now, of_queue, its_name, given);
    INSERT INTO {schema}.group_checks VALUES (of_queue, '', (-9223372036854775808)::bigint, now, DEFAULT, NULL, this);
    RETURN true;
END
{quote};

-- Deletes a run, and gives up the fan-ins of its joins. Returns false, and leaves it, if its job is live, dead or done.
CREATE OR REPLACE FUNCTION {schema}.forget_run(now bigint, this bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    joins bigint[];
BEGIN
    -- In one snapshot, because a death and a requeue move the job.
    IF (
        SELECT coalesce((SELECT true FROM {schema}.jobs WHERE id = job), (SELECT true FROM {schema}.dead_jobs WHERE id = job),
            (SELECT true FROM {schema}.done_jobs WHERE id = job))
        FROM coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = this), this) AS job
    ) THEN
        RETURN false;
    END IF;
    WITH gone AS (DELETE FROM {schema}.steps WHERE run_id = this RETURNING fan_in),
        unconsumed AS (DELETE FROM {schema}.signals WHERE run_id = this),
        address AS (DELETE FROM {schema}.requeued_runs WHERE id = this)
    SELECT array_agg(fan_in) INTO joins FROM gone WHERE fan_in IS NOT NULL;
    IF joins IS NOT NULL THEN
        WITH given_up AS (UPDATE {schema}.fan_ins SET run_id = NULL WHERE id = ANY (joins) RETURNING queue, id)
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in) SELECT queue, '', 1, now, id FROM given_up;
    END IF;
    RETURN true;
END
{quote};

-- Works off the check of a run: it wakes the job, or tells it of its run, so that its deletion deletes the signals. Returns false
-- if a transaction has the job.
CREATE OR REPLACE FUNCTION {schema}.follow_run(now bigint, this bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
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
        UPDATE {schema}.dead_jobs SET run_id = this
        WHERE id = (SELECT id FROM {schema}.dead_jobs WHERE id = its_job FOR NO KEY UPDATE SKIP LOCKED);
        IF NOT FOUND THEN
            UPDATE {schema}.done_jobs SET run_id = this
            WHERE id = (SELECT id FROM {schema}.done_jobs WHERE id = its_job FOR NO KEY UPDATE SKIP LOCKED);
        END IF;
        IF NOT FOUND THEN
            RETURN {schema}.forget_run(now, this);
        END IF;
    END IF;
    RETURN true;
END
{quote};

-- Follows the deletion of a run's job in the commit, when a death or a requeue has stored its next row. A transaction with an older
-- snapshot may not see all signals. A producer whose enqueue finds the job expired has no rights on tables.
CREATE OR REPLACE FUNCTION {schema}.leave_run() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    now bigint := floor(date_part('epoch', clock_timestamp()));
BEGIN
    IF current_setting('transaction_isolation') = 'read committed' THEN
        PERFORM {schema}.forget_run(now, old.run_id);
    ELSE
        INSERT INTO {schema}.group_checks VALUES (old.queue, '', 1, now, DEFAULT, NULL, old.run_id);
    END IF;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.leave_run() FROM PUBLIC;
DO {quote}
BEGIN
    CREATE CONSTRAINT TRIGGER live_run_gone AFTER DELETE ON {schema}.jobs INITIALLY DEFERRED
        FOR EACH ROW WHEN (old.run_id IS NOT NULL) EXECUTE FUNCTION {schema}.leave_run();
    CREATE CONSTRAINT TRIGGER dead_run_gone AFTER DELETE ON {schema}.dead_jobs INITIALLY DEFERRED
        FOR EACH ROW WHEN (old.run_id IS NOT NULL) EXECUTE FUNCTION {schema}.leave_run();
    CREATE CONSTRAINT TRIGGER done_run_gone AFTER DELETE ON {schema}.done_jobs INITIALLY DEFERRED
        FOR EACH ROW WHEN (old.run_id IS NOT NULL) EXECUTE FUNCTION {schema}.leave_run();
EXCEPTION WHEN duplicate_object THEN
    NULL;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.hold_run(bigint, text, bigint, bigint),
    {schema}.save_step(bigint, text, bigint, bigint, bigint, text, text, bytea, bigint, bigint, boolean),
    {schema}.has_member(bigint), {schema}.wake_run(bigint, bigint, bigint),
    {schema}.suspend_run(bigint, text, bigint, bigint, bigint), {schema}.send_signal(bigint, text, bigint, text, bytea),
    {schema}.forget_run(bigint, bigint), {schema}.follow_run(bigint, bigint) TO PUBLIC;

-- The functions that must know of runs.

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
    WHERE id = of_job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) AND group_key IS NOT DISTINCT FROM its_group;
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

CREATE OR REPLACE FUNCTION {schema}.hold_job(job bigint, of_queue text, of_key text) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    has_turn boolean := CASE WHEN current_setting('transaction_isolation') = 'read committed' AND current_setting('session_replication_role') <> 'replica' THEN {schema}.lock_key(of_queue, of_key, false) ELSE false END;
    until timestamptz := clock_timestamp() + interval '250 ms';
    is_there boolean;
BEGIN
    WHILE has_turn IS NOT FALSE LOOP
        PERFORM FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR NO KEY UPDATE SKIP LOCKED;
        IF FOUND THEN
            RETURN true;
        END IF;
        EXIT WHEN current_setting('alkstore.met_held_job', true) = 'yes'
            OR NOT EXISTS (SELECT FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true));
        IF clock_timestamp() > until THEN
            PERFORM set_config('alkstore.met_held_job', 'yes', true);
        END IF;
        PERFORM pg_sleep(0.002);
    END LOOP;
    -- Waits for a cancel, and gives the lock up again.
    BEGIN
        PERFORM FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR KEY SHARE;
        is_there := FOUND;
        RAISE SQLSTATE 'AK001';
    EXCEPTION WHEN SQLSTATE 'AK001' THEN
        RETURN is_there;
    END;
END
{quote};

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
            WHERE id = candidate AND unique_key IS NOT NULL AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) OFFSET 0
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
            coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) AS is_replaceable, expires_at <= now AS has_expired, run_at > created_at AS is_delayed,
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
        is_pending := live.is_replaceable AND (live.is_own OR live.was_skipped IS NOT TRUE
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

CREATE OR REPLACE FUNCTION {schema}.end_job(
    now bigint, of_queue text, job bigint, how text, claims bigint = NULL, result bytea = NULL, purges bigint = 0,
    gives_way boolean = false, takes_turn boolean = false, OUT has_ended boolean, OUT wakes boolean
) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
DECLARE
    ended {schema}.jobs;
    -- Null without a policy.
    keeps_done boolean;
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
    SELECT keep_done_s IS NOT NULL INTO keeps_done FROM {schema}.policies WHERE queue = of_queue;
    IF how = 'expired' OR how = 'done' AND keeps_done THEN
        -- The application may have made all constraints immediate, and the run would go before the next row of its job is stored.
        SET CONSTRAINTS {schema}.live_run_gone DEFERRED;
    END IF;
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
        INSERT INTO {schema}.dead_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, progress, fan_in, last_error, died_at, purge_at)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, progress, fan_in, 'expired', now,
            now + CASE WHEN dead_letter_retention_s IS NOT NULL THEN least(dead_letter_retention_s, 9223372036854775807 - greatest(now, 0)) END
        FROM (SELECT ended.*) AS dead;
    END IF;
    IF ended.member_of IS NOT NULL THEN
        INSERT INTO {schema}.ended_members
        SELECT id, end_job.job, how, CASE how WHEN 'expired' THEN how END, result, CASE WHEN how <> 'done' THEN ended.payload END
        FROM {schema}.fan_ins WHERE id = ended.member_of;
        INSERT INTO {schema}.group_checks SELECT * FROM {schema}.check_members(now, ARRAY[ended.member_of]);
    ELSIF ended.fan_in IS NOT NULL THEN
        INSERT INTO {schema}.group_checks VALUES (of_queue, '', 1, now, DEFAULT, ended.fan_in);
    END IF;
    IF ended.group_key IS NOT NULL OR keeps_done IS NOT NULL THEN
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

CREATE OR REPLACE FUNCTION {schema}.open_groups(
    now bigint, of_queue text, most bigint, holds boolean, wanted bigint
) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    due text[];
    blocked text[] := '{}';
    skipped bigint[] := '{}';
    opened bigint;
    is_rated boolean;
BEGIN
    FOR round IN 1..40 LOOP
        due := ARRAY(
            SELECT group_key FROM {schema}.group_checks
            WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0) AND due_at <= now
                AND num_nonnulls(fan_in, run_id) = 0
            ORDER BY due_at, since LIMIT 128
        );
        EXIT WHEN due = '{}';
        is_rated := EXISTS (SELECT FROM {schema}.group_rates WHERE queue = of_queue);
        -- Also the checks for later times, whose jobs may have gone. The one that is needed is inserted again.
        DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY(
            SELECT found.ctid FROM (SELECT DISTINCT unnest(due) AS name) AS names CROSS JOIN LATERAL (
                SELECT ctid FROM {schema}.group_checks
                WHERE queue = of_queue AND group_key = name ORDER BY due_at, id OFFSET 0
            ) AS found
        ));
        WITH rooms AS MATERIALIZED (
            SELECT name, least(CASE
                WHEN holds AND (
                    SELECT true FROM {schema}.dead_jobs
                    WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0)
                        AND group_key = name AND queue IS NOT DISTINCT FROM of_queue LIMIT 1
                ) THEN 0
                WHEN most IS NULL THEN 128
                ELSE least(128, greatest(0, most - (
                    SELECT count(*) FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at IS NULL
                )))
            END, CASE WHEN is_rated THEN greatest(0,
                coalesce((SELECT allowed FROM {schema}.rated_groups WHERE queue = of_queue AND group_key = name), 1) - (
                    SELECT count(turn) FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at IS NULL
                )
            ) END) AS room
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

CREATE OR REPLACE FUNCTION {schema}.check_members(now bigint, ids bigint[])
RETURNS SETOF {schema}.group_checks LANGUAGE plpgsql STRICT SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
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
        RETURN NEXT ROW(its_queue, '', (-9223372036854775808)::bigint, now, gen_random_uuid(), this, NULL)::{schema}.group_checks;
        IF pg_notification_queue_usage() < 0.9 THEN
            PERFORM pg_notify({channel}, '00000000q' || its_queue);
        END IF;
    END LOOP;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.follow_fan_ins(now bigint, of_queue text) RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    checked bigint[];
    runs bigint[];
    this bigint;
    state record;
    room bigint := 1000;
    deleted bigint;
    is_settled boolean;
    is_behind boolean;
BEGIN
    WITH taken AS (
        DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM {schema}.group_checks WHERE queue = of_queue AND group_key = '' ORDER BY due_at, id LIMIT 1024
        )) RETURNING fan_in, run_id, due_at
    )
    SELECT array_agg(DISTINCT fan_in) FILTER (WHERE fan_in IS NOT NULL), array_agg(DISTINCT run_id) FILTER (WHERE run_id IS NOT NULL),
        count(*) FILTER (WHERE due_at < 0) = 1024
    INTO checked, runs, is_behind FROM taken;
    FOREACH this IN ARRAY coalesce(checked, '{}') LOOP
        CONTINUE WHEN {schema}.has_untouched_member(this);
        -- In one snapshot, because a death and a requeue move the follow-up.
        SELECT job, run_id, live.waits, live.group_key,
            ARRAY(SELECT id FROM {schema}.jobs WHERE member_of = this ORDER BY id + 0 DESC LIMIT 8) AS members,
            live.waits IS NULL AND NOT EXISTS (SELECT FROM {schema}.dead_jobs WHERE id = job) AS is_gone
        INTO state FROM {schema}.fan_ins LEFT JOIN LATERAL (
            SELECT group_key, (claim_expires_at = 9223372036854775806 AND coalesce(joins_at, 9223372036854775807) = 9223372036854775807) IS TRUE AS waits FROM {schema}.jobs WHERE id = job OFFSET 0
        ) AS live ON true WHERE id = this;
        CONTINUE WHEN NOT FOUND;
        is_settled := true;
        IF state.members <> '{}' THEN
            -- Their transactions may have rolled back, or have only locked them.
            PERFORM FROM {schema}.jobs WHERE id = ANY (state.members) LIMIT 1 FOR KEY SHARE SKIP LOCKED;
            is_settled := FOUND;
        ELSIF state.run_id IS NOT NULL THEN
            runs := runs || state.run_id;
        ELSIF state.waits THEN
            -- One with a place has joined its group before: it was requeued, or copied.
            UPDATE {schema}.jobs SET claim_expires_at = NULL, run_at = CASE WHEN place IS NULL THEN greatest(run_at, now) ELSE run_at END,
                place = CASE WHEN group_key IS NOT NULL THEN coalesce(place, id) END,
                joined_at = CASE WHEN group_key IS NOT NULL AND place IS NULL THEN created_at ELSE joined_at END
            WHERE id = (SELECT id FROM {schema}.jobs WHERE id = state.job FOR NO KEY UPDATE SKIP LOCKED);
            is_settled := FOUND;
            IF is_settled AND state.group_key IS NOT NULL THEN
                PERFORM {schema}.join_group(state.job, state.group_key, NULL);
            END IF;
        ELSIF state.is_gone THEN
            DELETE FROM {schema}.ended_members WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {schema}.ended_members WHERE fan_in = this ORDER BY job LIMIT room
            ));
            GET DIAGNOSTICS deleted = ROW_COUNT;
            is_settled := deleted < room;
            room := room - deleted;
            DELETE FROM {schema}.fan_ins WHERE is_settled AND id = this;
        END IF;
        IF NOT is_settled THEN
            INSERT INTO {schema}.group_checks VALUES (of_queue, '', CASE WHEN state.waits OR state.run_id IS NOT NULL THEN 0 ELSE 1 END, now, DEFAULT, this);
        END IF;
    END LOOP;
    FOREACH this IN ARRAY coalesce(runs, '{}') LOOP
        CONTINUE WHEN {schema}.follow_run(now, this);
        INSERT INTO {schema}.group_checks VALUES (of_queue, '', 0, now, DEFAULT, NULL, this);
    END LOOP;
    RETURN is_behind;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.end_gated(now bigint, job {schema}.jobs, is_done boolean)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    IF job.group_key IS NOT NULL THEN
        INSERT INTO {schema}.group_checks VALUES (job.queue, job.group_key, (-9223372036854775808)::bigint, now);
    END IF;
    IF is_done THEN
        INSERT INTO {schema}.done_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, last_error, done_at, kept_until)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, last_error, now, now + least(keep_done_s, 9223372036854775807 - greatest(now, 0))
        FROM (SELECT job.*) AS done JOIN {schema}.policies USING (queue) WHERE keep_done_s IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.claim_bounded(
    clock_offset bigint, of_queue text, workers text[], totals bigint[], max_bytes bigint, done int
) RETURNS TABLE (job {schema}.jobs, step int, has_policy boolean, is_limited boolean) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET lock_timeout = '100ms' AS {quote}
DECLARE
    policy {schema}.policies;
    group_rate {schema}.group_rates;
    due text[];
    may_open boolean := true;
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
    is_limited := coalesce(policy.claim_limit, policy.interval_us) IS NOT NULL;
    IF NOT is_limited AND policy.group_limit IS NULL AND done < 1 THEN
        IF NOT (EXISTS (SELECT FROM {schema}.group_checks WHERE queue = $2)
        OR EXISTS (SELECT FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL)) THEN
            step := 1;
            RETURN NEXT;
            RETURN;
        END IF;
    END IF;
    IF EXISTS (SELECT FROM {schema}.group_checks WHERE queue = of_queue AND group_key = '') THEN
        -- Until it has caught up no group opens a job, which might pass a follow-up. The second of the statement is the one
        -- by which the jobs are picked below, so that a job which becomes ready here is among them.
        may_open := NOT {schema}.follow_fan_ins(floor(date_part('epoch', statement_timestamp()))::bigint + clock_offset, of_queue);
    END IF;
    SELECT EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = of_queue) AS is_paused,
        EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at < now)
            OR EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at <= now) AS is_overdue,
        EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at IS NOT NULL AND expires_at > now) AS has_expiring,
        ARRAY(SELECT id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) ORDER BY run_at, priority, id LIMIT 16) AS delayed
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
    IF policy.interval_us IS NOT NULL THEN
        SELECT * INTO group_rate FROM {schema}.group_rates WHERE queue = of_queue;
        IF FOUND THEN
            due := {schema}.check_rated_groups(now_us, group_rate);
        END IF;
    END IF;
    -- Under a rate of groups, retries return to their places first.
    IF may_open AND (group_rate.claims IS NULL OR allowed < 1) THEN
        PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed);
    END IF;

    -- Each further round looks past jobs that transactions have locked.
    reach := allowed + 2;
    WHILE cardinality(picked) < allowed AND reach < 8 * allowed + 100000 LOOP
        -- The search of all indexes takes long to start, so a few delayed jobs are sorted in without it.
        IF state.has_expiring OR cardinality(state.delayed) = 16 THEN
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
        ELSIF state.delayed <> '{}' THEN
            others := ARRAY(
                SELECT id FROM (
                    (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at ORDER BY priority DESC, run_at, id LIMIT reach)
                    UNION ALL
                    SELECT priority, run_at, id FROM {schema}.jobs WHERE id = ANY (state.delayed) AND num_nulls(claim_expires_at) = 1
                ) AS pending ORDER BY priority DESC, run_at, id LIMIT reach
            );
        ELSE
            others := ARRAY(SELECT id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at ORDER BY priority DESC, run_at, id LIMIT reach);
        END IF;
        IF may_open AND group_rate.claims IS NOT NULL THEN
            IF (CASE WHEN others <> '{}' THEN {schema}.park_retries(now, others) END) OR reach = allowed + 2 THEN
                PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed);
            END IF;
        END IF;
        merged := ARRAY(
            SELECT id FROM (
                SELECT id, priority, run_at, 0 AS turn FROM {schema}.jobs
                WHERE id = ANY (others) AND (group_rate.claims IS NULL OR group_key IS NULL)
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
    IF group_rate.claims IS NOT NULL AND (picked <> '{}' OR due IS NOT NULL) THEN
        PERFORM {schema}.charge_groups(now_us, group_rate, picked, due);
    END IF;
    IF first_us IS NOT NULL AND (picked <> '{}' OR first_us < policy.next_claim_us) THEN
        UPDATE {schema}.policies SET next_claim_us = first_us + cardinality(picked)::numeric * interval_us
        WHERE queue = of_queue;
    END IF;
END
{quote};

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 21;
UPDATE {schema}.schema_version SET revision = DEFAULT;
