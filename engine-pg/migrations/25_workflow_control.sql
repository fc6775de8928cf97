-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('schema_version', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}) ORDER BY relname
    );
    altered regclass;
    began timestamptz;
    left_ms bigint;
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
        began := clock_timestamp();
        BEGIN
            FOREACH altered IN ARRAY tables LOOP
                EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', altered);
                -- A transaction may have been queued behind us since this attempt began.
                left_ms := deadlock_ms * 0.8 - 1000 * date_part('epoch', clock_timestamp() - began);
                PERFORM set_config('lock_timeout', greatest(least(deadlock_ms / 10, 100, left_ms), 1)::text, true);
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

CREATE OR REPLACE FUNCTION {schema}.require_run_control() RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF EXISTS (SELECT FROM {schema}.schema_version WHERE version < 25) THEN
        INSERT INTO {schema}.group_checks VALUES ('', gen_random_uuid(), 25, 0);
    END IF;
    RETURN true;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.release_joins(now bigint, joins bigint[]) RETURNS void LANGUAGE plpgsql STRICT AS {quote}
BEGIN
    WITH released AS (UPDATE {schema}.fan_ins SET run_id = NULL WHERE id = ANY (joins) RETURNING queue, id)
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in) SELECT queue, '', 1, now, id FROM released;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.store_signal(now bigint, of_queue text, workflow_id bigint, nth bigint, its_name text, given bytea)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.signals VALUES (workflow_id, nth, now, of_queue, its_name, given);
    INSERT INTO {schema}.group_checks VALUES (of_queue, '', (-9223372036854775808)::bigint, now, DEFAULT, NULL, workflow_id);
    RETURN true;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.store_cancel_request(now bigint, of_queue text, workflow_id bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM {schema}.require_run_control();
    RETURN {schema}.store_signal(now, of_queue, workflow_id, -nextval({job_ids}), 'cancel', 'null');
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.find_run(
    now bigint, of_queue text, address bigint, OUT workflow_id bigint, OUT job_id bigint, OUT state text
) LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_sort = off AS {quote}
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
CREATE OR REPLACE FUNCTION {schema}.find_run_by_key(of_queue text, of_key text, OUT workflow_id bigint, OUT job_id bigint)
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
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
CREATE OR REPLACE FUNCTION {schema}.link_dead_job(job bigint) RETURNS void LANGUAGE plpgsql SET enable_sort = off AS {quote}
BEGIN
    UPDATE {schema}.dead_jobs SET run_id = id
    WHERE ctid = (
        SELECT ctid FROM {schema}.dead_jobs WHERE id BETWEEN job AND job AND run_id IS NULL ORDER BY id LIMIT 1
        FOR NO KEY UPDATE SKIP LOCKED
    );
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.signal_live_or_dead(
    now bigint, of_queue text, address bigint, its_name text, given bytea, in_tx boolean
) RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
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
CREATE OR REPLACE FUNCTION {schema}.end_cancelled(now bigint, job bigint) RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    cancelled {schema}.jobs := ({schema}.find_job(job)).live;
BEGIN
    -- Store it first, or with immediate constraints the deletion would take the steps with it.
    WITH ended AS (SELECT cancelled.*) INSERT INTO {schema}.done_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, errors, last_error, done_at, kept_until, is_cancelled)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, errors, last_error, now, (now + least(keep_done_s, 9223372036854775807 - greatest(now, 0))), true FROM (
            SELECT *, (SELECT keep_done_s FROM {schema}.policies WHERE policies.queue = ended.queue) FROM ended OFFSET 0
        ) AS with_policy WHERE CASE WHEN keep_done_s IS NOT NULL THEN (SELECT {schema}.require_run_control()) END;
    PERFORM {schema}.end_job(now, cancelled.queue, job, 'cancelled', cancelled.attempts + cancelled.released, gives_way => true);
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.cancel_unstarted(now bigint, job bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (
        SELECT CASE WHEN unique_key IS NOT NULL THEN {schema}.lock_key(queue, unique_key, false) END IS NOT FALSE
        FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true)
    ) THEN
        PERFORM FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR UPDATE SKIP LOCKED;
        IF FOUND THEN
            PERFORM {schema}.end_cancelled(now, job);
            RETURN true;
        END IF;
        -- If a claim has just committed, Postgres has locked the row although it no longer matches.
        RAISE SQLSTATE 'AK001';
    END IF;
    RETURN false;
-- Above READ COMMITTED, a claim since our snapshot causes a serialization failure instead.
EXCEPTION WHEN SQLSTATE 'AK001' OR serialization_failure THEN
    RETURN false;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.request_cancel(now bigint, of_queue text, address bigint, in_tx boolean)
RETURNS text LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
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
CREATE OR REPLACE FUNCTION {schema}.continue_run(now bigint, workflow_id bigint, job bigint, new_payload bytea, new_headers text)
RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    joins bigint[];
BEGIN
    WITH gone AS (DELETE FROM {schema}.steps WHERE run_id = workflow_id RETURNING fan_in)
    SELECT array_agg(fan_in) INTO joins FROM gone WHERE fan_in IS NOT NULL;
    DELETE FROM {schema}.suspensions WHERE run_id = workflow_id;
    PERFORM {schema}.release_joins(now, joins), {schema}.require_run_control();
    UPDATE {schema}.jobs SET worker_id = NULL, claim_expires_at = NULL, payload = new_payload, headers = new_headers, run_at = now,
        attempts = 0, released = released + attempts, last_error = NULL, errors = NULL, progress = NULL
    WHERE id = job;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.set_workflow_policy(of_queue text, priority bigint, frees_group boolean)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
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

CREATE OR REPLACE FUNCTION {schema}.record_failed_try(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, given bytea, message text
) RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    workflow_id bigint := {schema}.hold_run(now, of_queue, job, claims);
BEGIN
    IF workflow_id IS NULL THEN
        RETURN false;
    END IF;
    UPDATE {schema}.jobs SET errors = CASE WHEN jsonb_typeof(errors) IS DISTINCT FROM 'array' THEN '[]'
            WHEN jsonb_array_length(errors) < 5 THEN errors ELSE errors - 1 END
            || jsonb_build_object('attempt', attempts, 'at', now, 'worker', worker_id, 'message', CASE WHEN getdatabaseencoding() = 'UTF8' THEN left(message, 500)
            ELSE regexp_replace(left(message || ' ', 2004), E'[^\\x80-\\xbf][\\x80-\\xbf]*$', '') END)
    WHERE id = job AND NOT EXISTS (SELECT FROM {schema}.steps WHERE run_id = workflow_id AND number = nth AND value = given);
    RETURN true;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.run_job_now(now bigint, of_queue text, address bigint)
RETURNS text LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    live record;
    wait record;
    locked_job bigint;
BEGIN
    LOOP
        -- A grouped job that is delayed forever has the same `joins_at` as a follow-up that awaits
        -- its members. A follow-up gets its `place` once those have finished.
        SELECT id, run_id, group_key, attempts + released AS claims,
            joins_at IS NOT NULL AND NOT (claim_expires_at = 9223372036854775806 AND coalesce(joins_at, 9223372036854775807) = 9223372036854775807 AND fan_in IS NOT NULL AND (place IS NULL OR {schema}.has_member(fan_in))) AS joins_group,
            coalesce(claim_expires_at, 9223372036854775806) = 9223372036854775806 AND NOT (run_at <= now OR run_at <= created_at AND last_error IS NULL) AS is_delayed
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
        VALUES (of_queue, live.group_key, (-9223372036854775808)::bigint, now, 9223372036854775807);
    END IF;
    RETURN 'ready';
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.forget_steps(now bigint, of_queue text, workflow_id bigint, first_step bigint, returns_signals boolean)
RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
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
CREATE OR REPLACE FUNCTION {schema}.find_queue_of(now bigint, address bigint)
RETURNS text LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_sort = off AS {quote}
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
        IF held.has_begun IS NULL AND held.id <> job THEN
            UPDATE {schema}.requeued_runs SET plain_job = NULL WHERE id = held.id;
        END IF;
    END IF;
    RETURN held.id;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.save_step(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, its_name text, its_kind text, given bytea, timeout_s bigint,
    its_fan_in bigint, changes_job boolean, OUT state text, OUT result bytea, OUT until bigint
) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    workflow_id bigint;
    has_ended boolean;
    must_cancel boolean;
BEGIN
    -- Fast path for an ordinary step that needn't update its job.
    IF its_kind = 'step' AND NOT changes_job THEN
        INSERT INTO {schema}.steps (run_id, number, ended_at, name, kind, value)
        SELECT run_id, nth, now, its_name, its_kind, given FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
            AND has_begun AND coalesce(claim_expires_at - now > visibility_timeout_s / 2, false)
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
        SELECT ended_at IS NOT NULL, value, deadline, (SELECT CASE WHEN steps.kind <> 'retry' AND (
                SELECT true FROM {schema}.steps AS other WHERE other.run_id = request.run_id AND other.kind = 'cancelled' LIMIT 1
            ) IS NULL THEN sent_at END
            FROM {schema}.signals AS request WHERE request.run_id = steps.run_id AND request.number < 0
            ORDER BY request.number DESC LIMIT 1) IS NOT NULL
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
CREATE OR REPLACE FUNCTION {schema}.suspend_run(now bigint, of_queue text, job bigint, claims bigint, nth bigint)
RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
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
    UPDATE {schema}.jobs SET worker_id = NULL, claim_expires_at = NULL, attempts = attempts - 1, released = released + 1,
        run_at = greatest(until, now), created_at = least(created_at, now), priority = greatest(priority, policy.resume_priority)
    WHERE id = job;
    IF policy.free_group_on_wait AND its_kind <> 'retry' THEN
        -- Policy changes and imports recognize a delayed job by `run_at > created_at`.
        WITH parked AS (
            UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775806, joins_at = run_at, created_at = least(created_at, run_at - 1)
            WHERE id = job AND num_nonnulls(group_key) = 1
                AND NOT EXISTS (SELECT FROM {schema}.offsets WHERE consumer = of_queue AND by_key)
            RETURNING group_key
        )
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT of_queue, group_key, (-9223372036854775808)::bigint, now, 9223372036854775807 FROM parked;
    END IF;
    PERFORM {schema}.wake_run(now, this, job);
    RETURN true;
END
{quote};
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
    RETURN {schema}.store_signal(now, of_queue, this, nextval({job_ids}), its_name, given);
END
{quote};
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
    IF NOT FOUND THEN
        UPDATE {schema}.bookmarks SET next_claim_us = NULL WHERE queue = given.queue AND group_key = '';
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

CREATE OR REPLACE FUNCTION {schema}.claim_quiet(
    now bigint, of_queue text, worker text, max_jobs bigint, max_job_bytes bigint, has_policy boolean,
    starts bigint[], levels bigint[]
) RETURNS SETOF {schema}.jobs LANGUAGE plpgsql SET enable_tidscan = on AS {quote}
DECLARE
    queue_hash bigint := hashtextextended(of_queue COLLATE "C", 0);
    first_check uuid;
    policy text;
    -- Null if the queue has other work. An element is null if that job needs the regular claim.
    ready tid[];
    locked tid[];
    outcome {schema}.jobs;
BEGIN
    -- `claim_bounded` uses this lock to find claims that may not have seen a new limit.
    LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
    IF starts IS NULL THEN
        SELECT (
            SELECT CASE WHEN interval_us IS NOT NULL THEN 'rated' WHEN coalesce(claim_limit, interval_us, group_limit) IS NOT NULL THEN 'gated' ELSE 'plain' END
            FROM {schema}.policies WHERE queue = of_queue
        ), ARRAY(SELECT CASE WHEN queue = of_queue AND unique_key IS NULL AND (run_at <= now OR run_at <= created_at AND last_error IS NULL)
                AND octet_length(payload) <= max_job_bytes THEN ctid END FROM {schema}.jobs WHERE hashtextextended(queue, 0) = queue_hash AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true ORDER BY priority DESC, run_at, id LIMIT max_jobs + 1)
        WHERE NOT (EXISTS (SELECT FROM {schema}.group_checks WHERE queue = $2) OR EXISTS (SELECT  FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true ORDER BY priority DESC, turn LIMIT 1))
            AND NOT EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = queue_hash AND claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8gt(run_at, created_at)) AND run_at <= now + 1 )
            AND NOT EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = queue_hash AND claim_expires_at IS NOT NULL AND claim_expires_at < now + 1 )
            AND NOT EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = queue_hash AND expires_at IS NOT NULL ) INTO policy, ready;
    ELSE
        IF NOT coalesce(starts::bigint[] <> '{}' AND starts[1] = coalesce(pg_sequence_last_value({late_jobs}::regclass), 0) AND starts[2] = (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint AND starts[3] <= now, false) THEN
        starts := NULL;
        levels := NULL;
    END IF;
    first_check := lpad(to_hex((coalesce(starts[7], 0))::bigint), 32, '0')::uuid;
        SELECT (
            SELECT CASE WHEN interval_us IS NOT NULL THEN 'rated' WHEN coalesce(claim_limit, interval_us, group_limit) IS NOT NULL THEN 'gated' ELSE 'plain' END
            FROM {schema}.policies WHERE queue = of_queue
        ), ARRAY(SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT CASE WHEN queue = of_queue AND unique_key IS NULL AND (run_at <= now OR run_at <= created_at AND last_error IS NULL)
                AND octet_length(payload) <= max_job_bytes THEN ctid END FROM {schema}.jobs WHERE hashtextextended(queue, 0) = queue_hash AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, run_at, id LIMIT max_jobs + 1)
                UNION ALL
                (SELECT CASE WHEN queue = of_queue AND unique_key IS NULL AND (run_at <= now OR run_at <= created_at AND last_error IS NULL)
                AND octet_length(payload) <= max_job_bytes THEN ctid END FROM {schema}.jobs WHERE hashtextextended(queue, 0) = queue_hash AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority = levels.priority AND (run_at, id) >= (levels.run_at, levels.id) ORDER BY run_at, id LIMIT max_jobs + 1)
            ) AS first LIMIT max_jobs + 1)
        WHERE NOT (EXISTS (SELECT found.* FROM (VALUES ((-9223372036854775808)::bigint, -1), (0, 0), (1, 9223372036854775807)) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT  FROM {schema}.group_checks WHERE hashtextextended(queue, 0) = queue_hash
                    AND (due_at, id) >= (first_due, first_check) AND due_at <= least(last_due, NULL)
                ORDER BY due_at, id LIMIT 1
            ) AS found) OR EXISTS (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT  FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, turn LIMIT 1)
                UNION ALL
                (SELECT  FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority = levels.priority AND (turn) >= (levels.turn) ORDER BY turn LIMIT 1)
            ) AS first LIMIT 1))
            AND NOT EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = queue_hash AND claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8gt(run_at, created_at)) AND run_at <= now + 1 AND run_at >= coalesce(starts[4], (-9223372036854775808)::bigint))
            AND NOT EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = queue_hash AND claim_expires_at IS NOT NULL AND claim_expires_at < now + 1 AND claim_expires_at >= coalesce(starts[5], (-9223372036854775808)::bigint))
            AND NOT EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = queue_hash AND expires_at IS NOT NULL AND expires_at >= coalesce(starts[6], (-9223372036854775808)::bigint)) INTO policy, ready;
    END IF;
    -- Rates have timers of their own. On a read-only server, the regular claim's error makes the engine
    -- reconnect.
    IF ready = '{}' AND policy IS DISTINCT FROM 'rated' AND current_setting('transaction_read_only') = 'off' THEN
        RETURN;
    END IF;

    IF cardinality(ready) BETWEEN 1 AND max_jobs AND num_nulls(VARIADIC ready) = 0
        AND (CASE WHEN has_policy THEN policy = 'plain' ELSE policy IS NULL END)
        -- After a wait for the table lock, `now` is stale, and a lease based on it may have expired.
        AND clock_timestamp() < statement_timestamp() + interval '100 ms'
    THEN
        -- The conditions catch a job that changes just before we lock it. They match no index.
        SELECT ARRAY(
            SELECT ctid FROM {schema}.jobs
            WHERE ctid = ANY (ready) AND coalesce(claim_expires_at, expires_at) IS NULL AND (run_at <= now OR run_at <= created_at AND last_error IS NULL)
            FOR NO KEY UPDATE SKIP LOCKED
        ) INTO locked WHERE NOT EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = $2);
    END IF;
    IF locked IS NULL THEN
        RETURN NEXT outcome;
    ELSIF cardinality(locked) < cardinality(ready) THEN
        outcome.queue := of_queue;
        RETURN NEXT outcome;
    END IF;
    IF locked <> '{}' THEN
        RETURN QUERY UPDATE {schema}.jobs
        SET attempts = attempts + 1, worker_id = worker, claimed_at = now, claim_expires_at = (now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0)))
        WHERE ctid = ANY (locked) RETURNING *;
    END IF;
END
{quote};
GRANT EXECUTE ON FUNCTION {schema}.claim_quiet(bigint, text, text, bigint, bigint, boolean, bigint[], bigint[]) TO PUBLIC;

CREATE OR REPLACE FUNCTION {schema}.ack_handled(now bigint, of_queue text, job bigint, claims bigint)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off SET enable_tidscan = on AS {quote}
BEGIN
    DELETE FROM {schema}.jobs WHERE ctid = (
        SELECT ctid FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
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
CREATE OR REPLACE FUNCTION {schema}.ack_all_handled(now bigint, of_queue text, ids bigint[], claims bigint)
RETURNS SETOF bigint LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_tidscan = on AS {quote}
DECLARE
    deleted bigint;
BEGIN
    RETURN QUERY DELETE FROM {schema}.jobs WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.jobs
        WHERE id = ANY (ids) AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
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

CREATE OR REPLACE FUNCTION {schema}.apply_step(step jsonb) RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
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
        AND worker_id = step ->> 'worker' AND CASE WHEN claim_expires_at < 9223372036854775805 OR claim_expires_at > 9223372036854775806 THEN claim_expires_at END IS NOT NULL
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
        claim_expires_at = CASE WHEN coalesce(claim_expires_at - now > visibility_timeout_s / 2, false) THEN claim_expires_at
            ELSE now + least(visibility_timeout_s, 9223372036854775807 - now) END
    WHERE id = job AND (has_begun IS NULL OR attempts > 1 OR last_error IS NOT NULL OR NOT (coalesce(claim_expires_at - now > visibility_timeout_s / 2, false)));
END
{quote};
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

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 25;
UPDATE {schema}.schema_version SET revision = DEFAULT;
