-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('schema_version workflow_policies', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}) ORDER BY relname
    );
    -- Optional limits on the wait for each attempt's first exclusive lock, and on all attempts together.
    wait_ms bigint := coalesce(nullif(current_setting('alkstore.lock_wait_ms', true), '')::bigint, 1000);
    total_ms bigint := nullif(current_setting('alkstore.lock_total_ms', true), '')::bigint;
    end_time timestamptz;
    this_second bigint;
    lease_end bigint;
    altered regclass;
    began timestamptz;
    left_ms bigint;
BEGIN
    -- Autovacuum gives way to a lock after deadlock_timeout. This lock delays no reader or writer.
    PERFORM set_config('lock_timeout', least(deadlock_ms + 2000, 2147483647)::text, true);
    FOREACH altered IN ARRAY tables LOOP
        EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', altered);
    END LOOP;
    end_time := clock_timestamp() + total_ms * interval '1 millisecond';
    -- Heartbeats wait behind the next locks, even for other tables, because they share connections with statements
    -- that do. So wait for half of the shortest remaining lease at most, and leave the rest for the migration.
    -- Deadlines are rounded down to seconds, but any lease that is being renewed can spare 100 ms.
    IF tables <> '{}' AND (
        SELECT count(*) = 2 FROM pg_class WHERE relname IN ('jobs', 'locks')
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    ) THEN
        this_second := floor(date_part('epoch', clock_timestamp()));
        -- The upper bound excludes parked jobs, and leases that never end.
        lease_end := least(
            (SELECT min(claim_expires_at) FROM {schema}.jobs WHERE claim_expires_at BETWEEN this_second AND this_second + 86400),
            (SELECT min(expires_at) FROM {schema}.locks WHERE expires_at BETWEEN this_second AND this_second + 86400)
        );
        IF lease_end IS NOT NULL THEN
            end_time := least(end_time, clock_timestamp() + greatest((to_timestamp(lease_end) - clock_timestamp()) / 2, '100 ms'));
        END IF;
    END IF;
    -- While the migration holds one lock, it gives all of them up before the server would end a business
    -- transaction as a deadlock. The server checks for that once, after a session has waited for deadlock_timeout.
    FOR attempt IN 1..20 LOOP
        began := clock_timestamp();
        left_ms := 1000 * date_part('epoch', end_time - began);
        PERFORM set_config('lock_timeout', greatest(least(wait_ms, left_ms), 1)::text, true);
        BEGIN
            FOREACH altered IN ARRAY tables LOOP
                EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', altered);
                IF attempt = 1 OR total_ms IS NULL THEN
                    -- A transaction may have been queued behind us since this attempt began.
                    left_ms := least(deadlock_ms / 10, 100, deadlock_ms * 0.8 - 1000 * date_part('epoch', clock_timestamp() - began));
                ELSE
                    -- Several tables are busy, so wait until shortly before the next check that could find a deadlock.
                    -- A session that holds no lock can't be part of one.
                    WITH sessions AS (
                        SELECT 1000 * date_part('epoch', clock_timestamp() - min(waitstart)) AS waited_ms FROM pg_locks
                        GROUP BY pid HAVING bool_or(granted AND locktype <> 'virtualxid')
                    )
                    SELECT deadlock_ms * 0.8 - coalesce(max(waited_ms), 0) INTO left_ms
                    FROM sessions WHERE waited_ms < deadlock_ms * 1.2;
                END IF;
                left_ms := least(left_ms, 1000 * date_part('epoch', end_time - clock_timestamp()));
                PERFORM set_config('lock_timeout', greatest(left_ms, 1)::text, true);
            END LOOP;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF altered = tables[1] OR attempt = 20 OR clock_timestamp() >= end_time THEN
                RAISE;
            END IF;
            tables := altered || array_remove(tables, altered);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', '1s', true);
END
{quote};


ALTER TABLE {schema}.workflow_policies ADD COLUMN free_group_on_retry boolean NOT NULL DEFAULT false;

CREATE OR REPLACE FUNCTION {schema}.set_retry_policy(of_queue text, frees_group boolean) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF frees_group THEN
        INSERT INTO {schema}.workflow_policies VALUES (of_queue, NULL, false, true) ON CONFLICT (queue) DO UPDATE SET free_group_on_retry = true;
        -- Raises the schema version at commit; see `require_policies`.
        INSERT INTO {schema}.group_checks VALUES ('', gen_random_uuid(), 28, 0);
    END IF;
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.frees_group_on_retry(of_queue text) RETURNS boolean LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    RETURN EXISTS (SELECT FROM {schema}.workflow_policies WHERE queue = of_queue AND free_group_on_retry)
        AND EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue AND NOT hold_on_dead);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.wake_run(now bigint, this bigint, job bigint) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    live record;
    wait record;
    woken record;
    must_roll_back boolean;
BEGIN
    SELECT queue, run_at, attempts + released AS claims, strpos(headers, '"alkstore-saga":"' || run_id || '/owes' || '"') > 0 AS is_owing INTO live FROM {schema}.jobs
    WHERE id = job AND coalesce(claim_expires_at, 9223372036854775806) = 9223372036854775806;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    -- A retry has waited since its first failure. Its error may contain a NUL, so we can't parse the value as JSON.
    SELECT number, name, kind, fan_in, (SELECT CASE WHEN (steps.kind <> 'retry' OR substr(steps.value, 2, 21) = '"is_cancellable":true') AND (
                SELECT true FROM {schema}.steps AS other WHERE other.run_id = request.run_id AND other.kind IN ('cancelled', 'pivot') LIMIT 1
            ) IS NULL THEN sent_at END
            FROM {schema}.signals AS request WHERE request.run_id = steps.run_id AND request.number < 0
            ORDER BY request.number DESC LIMIT 1) IS NOT NULL AS must_cancel,
        CASE kind WHEN 'retry' THEN substring(encode(substr(value, 1, 64), 'escape') FROM '"since":([0-9]+),')::numeric END AS since
    INTO wait FROM {schema}.steps WHERE run_id = this AND suspended_by = live.claims
    ORDER BY number DESC LIMIT 1;
    IF FOUND THEN
        INSERT INTO {schema}.suspensions AS stored VALUES (this, job, live.claims, wait.number, least(wait.since, now), live.queue, wait.name)
        ON CONFLICT (run_id) DO UPDATE SET job = excluded.job, claims = excluded.claims, step = excluded.step, suspended_at = excluded.suspended_at, queue = excluded.queue, name = excluded.name WHERE (stored.job, stored.claims) <> (excluded.job, excluded.claims);
    END IF;
    IF live.run_at <= now THEN
        RETURN;
    ELSIF live.is_owing THEN
        must_roll_back := EXISTS (SELECT FROM {schema}.signals WHERE run_id = this AND number < 0)
            AND NOT EXISTS (SELECT FROM {schema}.steps WHERE run_id = this AND kind = 'cancelled');
    END IF;
    IF wait.must_cancel OR must_roll_back
        OR wait.kind = 'signal' AND EXISTS (SELECT FROM {schema}.signals WHERE run_id = this AND number > 0 AND name = wait.name)
        OR wait.kind = 'join' AND NOT {schema}.has_member(wait.fan_in)
    THEN
        UPDATE {schema}.jobs SET run_at = now, created_at = least(created_at, now - 1), joins_at = CASE WHEN joins_at IS NOT NULL THEN now END
        WHERE id = job RETURNING queue, group_key, joins_at INTO woken;
        IF woken.joins_at IS NOT NULL THEN
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            VALUES (woken.queue, woken.group_key, (-9223372036854775808)::bigint, now, 9223372036854775807);
        END IF;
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
    IF (CASE its_kind WHEN 'retry' THEN {schema}.frees_group_on_retry(of_queue) ELSE policy.free_group_on_wait END) THEN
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

CREATE OR REPLACE FUNCTION {schema}.trim_early_signals() RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_sort = off AS {quote}
BEGIN
    DELETE FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM {schema}.early_signals
            WHERE run_id <= (SELECT max(run_id) FROM (SELECT DISTINCT run_id FROM {schema}.early_signals ORDER BY run_id LIMIT 256) AS oldest)
                AND age(xmin) > (SELECT coalesce(max(age), 0)::bigint FROM (
         SELECT pid, greatest(age(backend_xmin), age(backend_xid)), xact_start FROM pg_stat_activity
         WHERE coalesce(datname = current_database(), true)
             AND coalesce(backend_xmin, backend_xid) IS NOT NULL
             AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
         UNION ALL
         SELECT NULL, age(xmin), NULL FROM pg_replication_slots
         UNION ALL
         SELECT NULL, age(transaction), prepared FROM pg_prepared_xacts WHERE database = current_database()
     ) AS holders (pid, age, since))
        )) FOR UPDATE SKIP LOCKED
    ));
-- The role may not be allowed to read `pg_stat_activity`.
EXCEPTION WHEN insufficient_privilege OR lock_not_available THEN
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
    -- The branches of `all` back off separately, but an operator means them all.
    UPDATE {schema}.steps SET deadline = now WHERE run_id = live.run_id AND kind = 'retry' AND deadline > now;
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

GRANT EXECUTE ON FUNCTION {schema}.set_retry_policy(text, boolean), {schema}.frees_group_on_retry(text) TO PUBLIC;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 28;
UPDATE {schema}.schema_version SET revision = DEFAULT;
