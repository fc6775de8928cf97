-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('done_jobs ended_members schema_version', ' '))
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


CREATE INDEX done_jobs_keys ON {schema}.done_jobs (hashtextextended(unique_key, hashtextextended(queue, 0)), (id + 0))
    WHERE num_nonnulls(unique_key) = 1;
CREATE INDEX ended_members_dead ON {schema}.ended_members ((job + 0)) WHERE how IN ('dead', 'expired');

CREATE TABLE {schema}.early_signals (
    run_id bigint NOT NULL,
    number bigint NOT NULL,
    PRIMARY KEY (run_id, number),
    CONSTRAINT early_signals_conflicts EXCLUDE USING gist (
        int8range(run_id, run_id, '[]') WITH &&, int8range(nullif(number, 0), nullif(number, 0), '[]') WITH &&
    )
) WITH (vacuum_truncate = false);

-- The table gets the owner and the grants of `jobs`, even if a superuser runs the migration.
DO {quote}
DECLARE
    jobs record;
    granted record;
BEGIN
    SELECT relowner::regrole AS owner, coalesce(relacl, acldefault('r', relowner)) AS acl INTO jobs
    FROM pg_class WHERE oid = format('%I.jobs', {name})::regclass;
    BEGIN
        EXECUTE format('ALTER TABLE %I.early_signals OWNER TO %s', {name}, jobs.owner);
    EXCEPTION WHEN insufficient_privilege THEN
        -- The grants below still give that role access.
        NULL;
    END;
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM aclexplode(jobs.acl)
    LOOP
        EXECUTE format('GRANT %1$s ON %2$I.early_signals TO %3$s',
            granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.take_group_heads(
    now bigint, of_queue text, most bigint, holds boolean, checks tid[], has_future_checks boolean
) RETURNS bigint[] LANGUAGE plpgsql AS {quote}
DECLARE
    heads bigint[];
BEGIN
    IF has_future_checks THEN
        PERFORM FROM (SELECT group_key AS name FROM {schema}.group_checks WHERE ctid = ANY (checks)) AS groups
        WHERE (
            SELECT true FROM {schema}.group_checks WHERE queue = of_queue AND group_key = name AND due_at > now LIMIT 1
        ) LIMIT 1;
        IF FOUND THEN
            RETURN NULL;
        END IF;
    END IF;
    -- In `jobs_groups`, a group's undelayed jobs come first, then its delayed ones, then its open
    -- ones. The last entry therefore shows whether there are any of the other two kinds.
    heads := ARRAY(
        SELECT CASE WHEN tail.joins_at = (-9223372036854775808)::bigint AND (most = 1 OR head.ctid = tail.ctid) AND (expires_at <= now) IS NOT TRUE
            -- In a separate statement, this would miss a job that dies or is requeued in between.
            AND (holds AND (
            SELECT true FROM {schema}.dead_jobs
            WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0)
                AND group_key = name AND queue IS NOT DISTINCT FROM of_queue LIMIT 1
        )) IS NOT TRUE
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
        -- If the application has made all constraints immediate, the trigger would delete the workflow
        -- before we store the dead or done job.
        SET CONSTRAINTS {schema}.live_run_gone DEFERRED;
    END IF;
    DELETE FROM {schema}.jobs WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND CASE how
        WHEN 'done' THEN attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL WHEN 'expired' THEN expires_at <= now
        ELSE ((strpos(headers, '"alkstore-saga":"' || run_id || '/owes') > 0) IS NOT TRUE) AND (CASE WHEN member_of IS NOT NULL AND attempts + released = 0 AND strpos(headers, '"alkstore-compensates":') > 0
            THEN run_at > now OR {schema}.has_member(fan_in) OR {schema}.after_leases(fan_in) > now END IS NOT TRUE) END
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
        INSERT INTO {schema}.dead_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, errors, progress, fan_in, last_error, died_at, purge_at)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, errors, progress, fan_in, 'expired', now,
            now + CASE WHEN dead_letter_retention_s IS NOT NULL THEN least(dead_letter_retention_s, 9223372036854775807 - greatest(now, 0)) END
        FROM (SELECT ended.*) AS dead;
    END IF;
    IF ended.member_of IS NOT NULL THEN
        INSERT INTO {schema}.ended_members
        SELECT id, end_job.job, how, CASE how WHEN 'expired' THEN how END,
            CASE WHEN claims IS NULL AND ended.worker_id IS NOT NULL THEN {schema}.encode_lease(ended.claim_expires_at) ELSE result END,
            CASE WHEN how <> 'done' THEN ended.payload END
        FROM {schema}.fan_ins WHERE id = ended.member_of;
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
        SELECT queue, group_key, due_at, since, fan_in FROM {schema}.check_members(now, ARRAY[ended.member_of]);
    END IF;
    IF ended.fan_in IS NOT NULL THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
        VALUES (of_queue, '', 1, now, ended.fan_in);
    END IF;
    IF ended.group_key IS NOT NULL OR keeps_done IS NOT NULL THEN
        wakes := {schema}.end_gated(now, ended, how = 'done' AND keeps_done IS TRUE);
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
    IF run.run_at <= now AND run.group_key IS NULL THEN
        run.run_at := least(run.run_at, (SELECT run_at FROM {schema}.jobs WHERE id = of_job));
    ELSIF run.run_at <= now AND run.group_key = its_group THEN
        UPDATE {schema}.jobs SET (payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers) = (SELECT payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers FROM (SELECT run.*) AS given),
            attempts = 0, released = released + attempts, last_error = NULL, errors = NULL, claimed_at = NULL, progress = NULL,
            place = coalesce(place, id), joined_at = CASE WHEN place IS NULL THEN created_at ELSE joined_at END,
            replaced_by = pg_current_xact_id()
        WHERE id = of_job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true)
            AND (claim_expires_at = 9223372036854775805 AND group_key = its_group AND priority = run.priority) IS TRUE;
        stays_opened := FOUND;
    END IF;
    IF NOT stays_opened THEN
        UPDATE {schema}.jobs SET (payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers) = (SELECT payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers FROM (SELECT run.*) AS given),
            attempts = 0, released = released + attempts, last_error = NULL, errors = NULL, claimed_at = NULL, progress = NULL,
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
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            VALUES (run.queue, its_group, (-9223372036854775808)::bigint, run.created_at, 9223372036854775807);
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
        AND (runs_again OR unique_for_s <> taken_s OR skipped_claims IS NOT NULL OR NOT (current_setting('transaction_isolation') = 'read committed' AND current_setting('session_replication_role') <> 'replica'));
    IF FOUND THEN
        DELETE FROM {schema}.next_runs WHERE queue = run.queue AND key = run.key;
    END IF;
    RETURN true;
END
{quote};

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
        DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY(SELECT found.* FROM (VALUES ((-9223372036854775808)::bigint, -1), (0, 0), (1, 9223372036854775807)) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT ctid FROM {schema}.group_checks WHERE queue = of_queue AND group_key = ''
                    AND (due_at, id) >= (first_due, first_check) AND due_at <= least(last_due, NULL)
                ORDER BY due_at, id LIMIT 1024
            ) AS found LIMIT 1024)) RETURNING fan_in, run_id, due_at
    )
    SELECT array_agg(DISTINCT fan_in) FILTER (WHERE fan_in IS NOT NULL), array_agg(DISTINCT run_id) FILTER (WHERE run_id IS NOT NULL),
        count(*) FILTER (WHERE due_at < 0) = 1024
    INTO checked, runs, has_more FROM taken;
    FOREACH checked_id IN ARRAY coalesce(checked, '{}') LOOP
        CONTINUE WHEN {schema}.has_untouched_member(checked_id);
        -- Use one statement, because dying or being requeued moves the follow-up between tables.
        SELECT job, run_id, live.waits, live.group_key,
            ARRAY(SELECT id FROM {schema}.jobs WHERE member_of = checked_id ORDER BY id + 0 DESC LIMIT 8) AS members,
            live.waits IS NULL AND NOT EXISTS (SELECT FROM {schema}.dead_jobs WHERE id = job) AS is_gone
        INTO state FROM {schema}.fan_ins LEFT JOIN LATERAL (
            SELECT group_key, (claim_expires_at = 9223372036854775806 AND coalesce(joins_at, 9223372036854775807) = 9223372036854775807) IS TRUE AS waits FROM {schema}.jobs WHERE id = job OFFSET 0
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
            -- old snapshot is held, an ungrouped one becomes a delayed job, as in `wake_run`. A compensation
            -- also waits for the leases of deleted members.
            UPDATE {schema}.jobs SET claim_expires_at = NULL, run_at = CASE WHEN place IS NULL THEN greatest(
                    run_at, now, CASE WHEN strpos(headers, '"alkstore-compensates":') > 0 THEN {schema}.after_leases(checked_id) END
                ) ELSE run_at END,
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
            VALUES (of_queue, '', CASE WHEN state.waits OR state.run_id IS NOT NULL THEN 0 ELSE 1 END, now, checked_id);
        END IF;
    END LOOP;
    -- Shuffle, because `retry_cancel` gives up after a few failures, and the same jobs must not always come first.
    IF cardinality(runs) > 3 THEN
        runs := ARRAY(SELECT unnest FROM unnest(runs) ORDER BY random());
    END IF;
    FOREACH checked_id IN ARRAY coalesce(runs, '{}') LOOP
        CONTINUE WHEN {schema}.follow_run(now, checked_id);
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        VALUES (of_queue, '', 0, now, checked_id);
    END LOOP;
    RETURN has_more;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.hold_run(now bigint, of_queue text, job bigint, claims bigint)
RETURNS bigint LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    held record;
BEGIN
    LOOP
        SELECT coalesce(run_id, id) AS id, run_id, has_begun, claim_expires_at - now <= visibility_timeout_s / 2 AS is_old INTO held FROM {schema}.jobs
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
        IF held.has_begun IS NULL AND held.run_id IS NOT NULL THEN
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
    IF its_fan_in IS NOT NULL THEN
        -- As in `save_saga_step`, a rollback with an older snapshot must fail instead of missing these children.
        UPDATE {schema}.jobs SET headers = headers WHERE id = job AND strpos(headers, '"alkstore-saga":') > 0;
    END IF;
    INSERT INTO {schema}.steps AS stored (run_id, number, deadline, ended_at, fan_in, name, kind, value)
    VALUES (workflow_id, nth, CASE WHEN timeout_s IS NOT NULL THEN now + least(timeout_s, 9223372036854775807 - greatest(now, 0)) END,
        CASE WHEN given IS NOT NULL AND its_kind <> 'retry' THEN now END, its_fan_in, its_name, its_kind, given)
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = excluded.ended_at, value = excluded.value, suspended_by = NULL,
        kind = excluded.kind, deadline = CASE stored.kind WHEN 'retry' THEN excluded.deadline ELSE stored.deadline END
    WHERE stored.ended_at IS NULL AND excluded.value IS NOT NULL;
    IF given IS NULL THEN
        SELECT ended_at IS NOT NULL, value, deadline, (SELECT CASE WHEN (steps.kind <> 'retry' OR substr(steps.value, 2, 21) = '"is_cancellable":true') AND (
                SELECT true FROM {schema}.steps AS other WHERE other.run_id = request.run_id AND other.kind IN ('cancelled', 'pivot') LIMIT 1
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

CREATE OR REPLACE FUNCTION {schema}.wake_run(now bigint, this bigint, job bigint) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    live record;
    wait record;
    woken record;
BEGIN
    SELECT queue, run_at, attempts + released AS claims INTO live FROM {schema}.jobs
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
    IF NOT FOUND THEN
        RETURN;
    END IF;
    INSERT INTO {schema}.suspensions AS stored VALUES (this, job, live.claims, wait.number, least(wait.since, now), live.queue, wait.name)
    ON CONFLICT (run_id) DO UPDATE SET job = excluded.job, claims = excluded.claims, step = excluded.step, suspended_at = excluded.suspended_at, queue = excluded.queue, name = excluded.name WHERE (stored.job, stored.claims) <> (excluded.job, excluded.claims);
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
            VALUES (woken.queue, woken.group_key, (-9223372036854775808)::bigint, now, 9223372036854775807);
        END IF;
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.follow_run(now bigint, this bigint) RETURNS boolean LANGUAGE plpgsql SET enable_sort = off AS {quote}
DECLARE
    its_job bigint := coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = this), this);
    is_told boolean;
    is_unstarted boolean;
BEGIN
    SELECT run_id IS NOT NULL, has_begun IS NULL INTO is_told, is_unstarted FROM {schema}.jobs WHERE id = its_job FOR NO KEY UPDATE SKIP LOCKED;
    IF is_unstarted IS NOT FALSE THEN
        PERFORM {schema}.trim_early_signals() FROM (SELECT this) AS given (workflow_id) WHERE hashint8(workflow_id) & 63 = 0;
    END IF;
    IF is_told THEN
        PERFORM {schema}.wake_run(now, this, its_job);
    ELSIF NOT is_told THEN
        UPDATE {schema}.jobs SET run_id = this WHERE id = its_job;
        INSERT INTO {schema}.requeued_runs VALUES (this, its_job, its_job) ON CONFLICT DO NOTHING;
    ELSE
        -- Above READ COMMITTED, `leave_run` misses a row that was backfilled after its snapshot.
        DELETE FROM {schema}.suspensions WHERE run_id = this AND (SELECT true FROM {schema}.jobs WHERE id = suspensions.job) IS NULL;
        PERFORM {schema}.link_dead_job(its_job);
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
    IF is_unstarted THEN
        RETURN {schema}.retry_cancel(now, its_job);
    END IF;
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.leave_run() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    now bigint := floor(date_part('epoch', clock_timestamp()));
BEGIN
    DELETE FROM {schema}.suspensions WHERE run_id = old.run_id AND job = old.id;
    -- A requeued child has left its join, but compensations must still wait for its lease if it is deleted or
    -- expires while it runs. We can't tell that from an ack here, so they wait in any case.
    IF old.run_id <> old.id AND tg_table_name = 'jobs' THEN
        UPDATE {schema}.ended_members
        SET output = {schema}.encode_lease(greatest(old.claim_expires_at, convert_from(output, 'UTF8')::bigint))
        WHERE job + 0 = old.run_id AND how IN ('dead', 'expired') AND old.member_of IS NULL AND old.worker_id IS NOT NULL;
    END IF;
    IF tg_table_name = 'dead_jobs' AND old.unique_key IS NOT NULL THEN
        -- See `end_dead_key`. Sweeps don't purge a job while someone is enqueueing its key.
        DELETE FROM {schema}.unique_keys WHERE ctid = (
            SELECT ctid FROM {schema}.unique_keys
            WHERE queue = old.queue AND key = old.unique_key AND (job = old.id AND free_at = (-9223372036854775808)::bigint) IS TRUE FOR UPDATE SKIP LOCKED
        );
    END IF;
    IF current_setting('transaction_isolation') = 'read committed' THEN
        PERFORM {schema}.forget_run(now, old.run_id);
    ELSE
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        VALUES (old.queue, '', 1, now, old.run_id);
    END IF;
    RETURN NULL;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.link_dead_job(job bigint) RETURNS void LANGUAGE plpgsql SET enable_sort = off AS {quote}
BEGIN
    UPDATE {schema}.dead_jobs SET run_id = id
    WHERE ctid = (
        SELECT ctid FROM {schema}.dead_jobs WHERE id BETWEEN job AND job AND run_id IS NULL ORDER BY id LIMIT 1
        FOR NO KEY UPDATE SKIP LOCKED
    );
    IF FOUND THEN
        -- Without this, a requeue would take it for a workflow that has begun.
        INSERT INTO {schema}.requeued_runs VALUES (link_dead_job.job, link_dead_job.job, link_dead_job.job) ON CONFLICT DO NOTHING;
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.cancel_unstarted(now bigint, job bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (
        SELECT CASE WHEN unique_key IS NOT NULL THEN {schema}.lock_key(queue, unique_key, false) END IS NOT FALSE
        FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) AND (SELECT true FROM {schema}.signals WHERE signals.run_id = coalesce(jobs.run_id, jobs.id) AND number > 0 LIMIT 1) IS NULL AND (CASE WHEN member_of IS NOT NULL AND attempts + released = 0 AND strpos(headers, '"alkstore-compensates":') > 0
            THEN run_at > now OR {schema}.has_member(fan_in) OR {schema}.after_leases(fan_in) > now END IS NOT TRUE)
    ) THEN
        PERFORM FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR UPDATE SKIP LOCKED;
        IF (CASE WHEN FOUND THEN {schema}.close_to_signals(ARRAY[job]) END) THEN
            PERFORM {schema}.end_cancelled(now, job);
            RETURN true;
        END IF;
        -- Release the row. We hold it if the job has a signal that we can't see, and also if a claim has just committed.
        RAISE SQLSTATE 'AK001';
    END IF;
    RETURN false;
-- Above READ COMMITTED, a claim since our snapshot causes a serialization failure instead.
EXCEPTION WHEN SQLSTATE 'AK001' OR serialization_failure THEN
    RETURN false;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.begin_if_signalled(job_id bigint, workflow_id bigint) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    IF EXISTS (SELECT FROM {schema}.jobs WHERE id = job_id AND unique_key IS NOT NULL AND has_begun IS NULL AND NOT ((SELECT true FROM {schema}.signals WHERE signals.run_id = coalesce(jobs.run_id, jobs.id) AND number > 0 LIMIT 1) IS NULL)) THEN
        UPDATE {schema}.jobs SET run_id = workflow_id, has_begun = true
        WHERE id = (SELECT id FROM {schema}.jobs WHERE id = job_id AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR NO KEY UPDATE SKIP LOCKED);
        IF FOUND THEN
            UPDATE {schema}.requeued_runs SET plain_job = NULL WHERE id = workflow_id;
        END IF;
    END IF;
-- Above READ COMMITTED, the job has been claimed since our snapshot.
EXCEPTION WHEN serialization_failure THEN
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
        PERFORM {schema}.begin_if_signalled(target.job_id, target.workflow_id);
    ELSIF target.state IS DISTINCT FROM 'dead' THEN
        RETURN NULL;
    ELSIF NOT in_tx THEN
        PERFORM {schema}.link_dead_job(target.job_id);
    END IF;
    PERFORM {schema}.store_cancel_request(now, of_queue, target.workflow_id);
    RETURN target.state;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.forget_steps(now bigint, of_queue text, workflow_id bigint, first_step bigint, returns_signals boolean)
RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    joins bigint[];
    last_number bigint;
BEGIN
    WITH gone AS (
        DELETE FROM {schema}.steps WHERE run_id = workflow_id AND number >= first_step AND kind <> 'compensation'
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

CREATE OR REPLACE FUNCTION {schema}.require_sagas() RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF EXISTS (SELECT FROM {schema}.schema_version WHERE version < 26) THEN
        INSERT INTO {schema}.group_checks VALUES ('', gen_random_uuid(), 26, 0);
    END IF;
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.save_saga_step(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, its_name text, its_kind text, given bytea, new_headers text
) RETURNS text LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    workflow_id bigint := {schema}.hold_run(now, of_queue, job, claims);
BEGIN
    IF workflow_id IS NULL THEN
        RETURN 'lost';
    ELSIF (CASE WHEN EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number < 0) THEN NOT EXISTS (
        SELECT FROM {schema}.steps WHERE run_id = workflow_id AND (number = nth OR kind IN ('cancelled', 'pivot'))
    ) END) THEN
        RETURN 'cancel';
    END IF;
    INSERT INTO {schema}.steps AS stored (run_id, number, ended_at, name, kind, value)
    VALUES (workflow_id, nth, CASE WHEN given IS NOT NULL THEN now END, its_name, its_kind, given)
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = excluded.ended_at, value = excluded.value
    WHERE stored.ended_at IS NULL AND excluded.value IS NOT NULL;
    -- Write the row even if it doesn't change, so that a rollback with an older snapshot fails instead of missing this step.
    UPDATE {schema}.jobs SET headers = new_headers WHERE id = job;
    PERFORM {schema}.require_sagas();
    IF given IS NULL THEN
        RETURN 'waits';
    END IF;
    UPDATE {schema}.jobs SET released = released + attempts - 1, attempts = 1, last_error = NULL
    WHERE id = job AND (attempts > 1 OR last_error IS NOT NULL);
    RETURN 'ended';
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.lock_run(of_queue text, address bigint)
RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_sort = off AS {quote}
DECLARE
    job_id bigint;
    tried bigint;
    workflow_id bigint;
    its_join bigint;
BEGIN
    -- A requeue that we wait for gives the job a new id.
    LOOP
        job_id := coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = address), address);
        EXIT WHEN job_id = tried;
        PERFORM {schema}.lock_key(of_queue, unique_key, true) FROM {schema}.jobs
        WHERE id = job_id AND unique_key IS NOT NULL AND queue IS NOT DISTINCT FROM of_queue;
        SELECT run_id INTO workflow_id FROM {schema}.jobs WHERE id = job_id AND queue IS NOT DISTINCT FROM of_queue FOR UPDATE;
        EXIT WHEN FOUND;
        SELECT run_id INTO workflow_id FROM {schema}.dead_jobs
        WHERE id BETWEEN job_id AND job_id AND queue IS NOT DISTINCT FROM of_queue ORDER BY id LIMIT 1 FOR UPDATE;
        EXIT WHEN FOUND;
        tried := job_id;
    END LOOP;
    FOR its_join IN SELECT fan_in FROM {schema}.steps WHERE run_id = workflow_id AND fan_in IS NOT NULL ORDER BY number LOOP
        PERFORM {schema}.lock_members(its_join);
    END LOOP;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.lock_if_requested(workflow_id bigint) RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    PERFORM FROM {schema}.jobs WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id)
    FOR UPDATE SKIP LOCKED;
    RETURN FOUND AND EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number < 0);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.lock_members(of_fan_in bigint) RETURNS bigint[] LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    RETURN ARRAY(SELECT id FROM {schema}.jobs WHERE member_of = of_fan_in ORDER BY id + 0 FOR NO KEY UPDATE);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.has_fan_in(this bigint) RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    RETURN EXISTS (SELECT FROM {schema}.fan_ins WHERE id = this);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.encode_lease(lease_end bigint) RETURNS bytea LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN (SELECT convert_to(lease_end::text, 'UTF8') FROM {schema}.schema_version WHERE version >= 26 AND lease_end < 9223372036854775806 - 1);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.after_leases(of_fan_in bigint) RETURNS bigint LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    RETURN (
        SELECT max(convert_from(output, 'UTF8')::bigint) + 1 FROM {schema}.ended_members WHERE fan_in = of_fan_in AND how <> 'done'
    );
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.await_members(follow_up bigint, members bigint) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    WITH parked AS (UPDATE {schema}.jobs SET fan_in = id, claim_expires_at = 9223372036854775806 WHERE id = follow_up RETURNING queue)
    INSERT INTO {schema}.fan_ins
    SELECT follow_up, follow_up, await_members.members, queue,
        (SELECT queue FROM {schema}.jobs WHERE member_of = follow_up ORDER BY id + 0 DESC LIMIT 1)
    FROM parked;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.roll_back_run(
    now bigint, job_id bigint, new_headers text, compensations bigint[], joins bigint[], requeued bigint[], cancels boolean
) RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    this bigint;
    live bigint[];
    earliest bigint;
    moved bigint;
    children bigint := 0;
BEGIN
    PERFORM {schema}.require_sagas();
    UPDATE {schema}.jobs SET headers = new_headers WHERE id = job_id;
    IF NOT FOUND THEN
        UPDATE {schema}.dead_jobs SET headers = new_headers
        WHERE ctid = (SELECT ctid FROM {schema}.dead_jobs WHERE id BETWEEN job_id AND job_id ORDER BY id LIMIT 1);
    END IF;
    IF compensations <> '{}' THEN
        FOREACH this IN ARRAY joins LOOP
            live := {schema}.lock_members(this);
            earliest := {schema}.after_leases(this);
            UPDATE {schema}.jobs SET run_at = earliest WHERE id = compensations[1] AND (run_at < earliest) IS TRUE;
            UPDATE {schema}.jobs SET member_of = compensations[1] WHERE id = ANY (live);
            GET DIAGNOSTICS moved = ROW_COUNT;
            UPDATE {schema}.fan_ins SET members = members - moved WHERE id = this AND moved > 0;
            children := children + moved;
        END LOOP;
        FOREACH this IN ARRAY requeued LOOP
            UPDATE {schema}.jobs SET member_of = compensations[1]
            WHERE id = (SELECT job FROM {schema}.requeued_runs WHERE id = this) AND num_nonnulls(member_of) = 0;
            children := children + FOUND::int;
        END LOOP;
        IF children > 0 THEN
            PERFORM {schema}.await_members(compensations[1], children);
        END IF;
    END IF;
    FOR nth IN 2..cardinality(compensations) LOOP
        UPDATE {schema}.jobs SET member_of = compensations[nth] WHERE id = compensations[nth - 1];
        PERFORM {schema}.await_members(compensations[nth], 1);
    END LOOP;
    IF cancels THEN
        PERFORM {schema}.end_cancelled(now, job_id);
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.drop_rerun(of_queue text, of_key text) RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    PERFORM {schema}.apply_note(of_queue, of_key);
    UPDATE {schema}.unique_keys SET runs_again = false WHERE queue = of_queue AND key = of_key AND runs_again;
    IF FOUND THEN
        DELETE FROM {schema}.next_runs WHERE queue = of_queue AND key = of_key;
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.sender_lock(kind text, of_queue text, workflow_id bigint) RETURNS bigint
LANGUAGE sql IMMUTABLE AS {quote}
    SELECT hashtextextended({name} || ' ' || kind || ' ' || of_queue COLLATE "C", workflow_id)
{quote};

CREATE OR REPLACE FUNCTION {schema}.announce_sender(of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_sort = off AS {quote}
DECLARE
    counter text := 'alkstore.request_locks';
    held bigint := coalesce(nullif(current_setting(counter, true), ''), '0');
    its_job bigint;
BEGIN
    -- Use one statement, because dying or being requeued moves the job between tables.
    SELECT job INTO its_job FROM coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id) AS job
    WHERE coalesce((SELECT unique_key IS NOT NULL AND has_begun IS NULL FROM {schema}.jobs WHERE id = job), (
        SELECT unique_key IS NOT NULL AND (run_id IS NULL OR (SELECT plain_job FROM {schema}.requeued_runs WHERE id = workflow_id) = job)
        FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1
    ));
    IF NOT FOUND THEN
        RETURN false;
    ELSIF (CASE WHEN held >= 500 THEN {schema}.pin_job(its_job) END) THEN
        RETURN false;
    END IF;
    PERFORM set_config(counter, (held + 1)::text, true), pg_advisory_xact_lock_shared({schema}.sender_lock('request', of_queue, workflow_id));
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.is_shared(lock_id bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN EXISTS (
        SELECT FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ShareLock' AND pid IS DISTINCT FROM pg_backend_pid()
            AND objsubid = 1 AND (classid::bigint << 32 | objid::bigint) = lock_id
    );
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.pin_job(job bigint) RETURNS boolean
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_sort = off AS {quote}
BEGIN
    PERFORM FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1 FOR KEY SHARE SKIP LOCKED;
    RETURN FOUND;
EXCEPTION WHEN serialization_failure THEN
    RETURN false;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.has_sender(of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    lock_id bigint := {schema}.sender_lock('request', of_queue, workflow_id);
BEGIN
    -- Another replacement may be testing the same lock. It holds it exclusively, and only for a moment.
    WHILE NOT pg_try_advisory_xact_lock(lock_id) LOOP
        IF {schema}.is_shared(lock_id) THEN
            RETURN true;
        END IF;
    END LOOP;
    RAISE SQLSTATE 'AK001';
EXCEPTION WHEN SQLSTATE 'AK001' THEN
    RETURN false;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.store_findable_request(now bigint, of_queue text, workflow_id bigint) RETURNS boolean
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    waits boolean;
    lock_id bigint;
BEGIN
    -- One findable request is enough, unless `xmax` shows that a replacement is deleting it.
    IF EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number BETWEEN -8 AND -1 AND xmax = 0) THEN
        RETURN false;
    END IF;
    -- A lock, even a released one, leaves a trace in the row's `xmax`. `replace_job` then searches for a request.
    BEGIN
        PERFORM FROM {schema}.jobs WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id)
        FOR KEY SHARE SKIP LOCKED;
        RAISE SQLSTATE 'AK001';
    EXCEPTION WHEN SQLSTATE 'AK001' OR serialization_failure THEN
        NULL;
    END;
    FOREACH waits IN ARRAY ARRAY[false, true] LOOP
        FOR nth IN 1..8 LOOP
            -- A replacement may be deleting a row that we can see, and the insert would wait for that.
            CONTINUE WHEN EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number = -nth);
            lock_id := {schema}.sender_lock(nth::text, of_queue, workflow_id);
            BEGIN
                CONTINUE WHEN NOT (CASE WHEN waits THEN pg_advisory_xact_lock(lock_id) IS NOT NULL ELSE pg_try_advisory_xact_lock(lock_id) END);
                RETURN {schema}.store_signal(now, of_queue, workflow_id, -nth, 'cancel', 'null');
            EXCEPTION WHEN unique_violation THEN
                NULL;
            END;
        END LOOP;
    END LOOP;
    RETURN false;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.has_later_request(of_queue text, workflow_id bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    -- Keep senders out, or the insert could wait for one.
    IF NOT pg_try_advisory_xact_lock({schema}.sender_lock('request', of_queue, workflow_id)) THEN
        RETURN true;
    END IF;
    INSERT INTO {schema}.signals SELECT workflow_id, -nth, 0, '', 'cancel', 'null' FROM generate_series(1, 8) AS nth;
    RAISE SQLSTATE 'AK001';
EXCEPTION WHEN SQLSTATE 'AK001' THEN
    RETURN false;
WHEN unique_violation OR serialization_failure THEN
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.plan_replacement(of_queue text, job bigint, workflow_id bigint, may_have_request boolean)
RETURNS text LANGUAGE plpgsql AS {quote}
DECLARE
    has_old_snapshot boolean := current_setting('transaction_isolation') <> 'read committed';
    -- Test the lock before reading, so that we can't miss a sender that commits in between.
    has_requester boolean := {schema}.has_sender(of_queue, workflow_id);
BEGIN
    IF NOT has_requester THEN
        IF NOT EXISTS (SELECT FROM {schema}.signals WHERE run_id = workflow_id AND number < 0) THEN
            IF (CASE WHEN has_old_snapshot AND may_have_request THEN {schema}.has_later_request(of_queue, workflow_id) END) IS NOT TRUE THEN
                RETURN 'overwrite';
            END IF;
        END IF;
    END IF;
    IF {schema}.has_signals(job) THEN
        RETURN 'keep';
    END IF;
    RETURN CASE WHEN has_requester OR has_old_snapshot THEN 'delete' ELSE 'overwrite' END;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.delete_replaced(now bigint, of_queue text, of_key text, of_job bigint)
RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM FROM {schema}.jobs WHERE id = of_job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR UPDATE;
    IF (CASE WHEN FOUND THEN {schema}.close_to_signals(ARRAY[of_job]) END) THEN
        PERFORM {schema}.end_cancelled(now, of_job);
        DELETE FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key AND job = of_job;
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.store_signal(now bigint, of_queue text, workflow_id bigint, nth bigint, its_name text, given bytea)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (CASE WHEN nth > 0 THEN NOT {schema}.register_signal(workflow_id, nth) END) THEN
        RETURN false;
    END IF;
    INSERT INTO {schema}.signals VALUES (workflow_id, nth, now, of_queue, its_name, given);
    INSERT INTO {schema}.group_checks VALUES (of_queue, '', (-9223372036854775808)::bigint, now, DEFAULT, NULL, workflow_id);
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.store_cancel_request(now bigint, of_queue text, workflow_id bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM {schema}.require_run_control();
    IF (CASE WHEN {schema}.announce_sender(of_queue, workflow_id) THEN {schema}.store_findable_request(now, of_queue, workflow_id) END) THEN
        RETURN true;
    END IF;
    RETURN {schema}.store_signal(now, of_queue, workflow_id, -nextval({job_ids}), 'cancel', 'null');
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.put_keyed(
    run {schema}.next_runs, policy text, taken_s bigint, may_note boolean, may_wake boolean, longest_s bigint = NULL,
    OUT id bigint, OUT outcome text, OUT wakes boolean
) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
#variable_conflict use_column
DECLARE
    now bigint := run.created_at;
    is_applying_note boolean := policy IN ('noted replace', 'noted run');
    can_defer boolean := may_note AND current_setting('transaction_isolation') = 'read committed' AND current_setting('session_replication_role') <> 'replica';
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
        SELECT * INTO note FROM {schema}.key_notes WHERE writer = pg_current_xact_id_if_assigned() AND queue = run.queue AND key = run.key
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
        IF NOT {schema}.lock_key(run.queue, run.key, false) THEN
            id := coalesce((
                SELECT id FROM {schema}.jobs WHERE (expires_at <= now) IS NOT TRUE
                    AND id = (SELECT job FROM {schema}.unique_keys WHERE queue = run.queue AND key = run.key)
            ), 0);
            outcome := 'kept';
            RETURN;
        END IF;
    ELSIF note.job IS NULL AND policy IN ('replace', 'run_again') THEN
        has_key_lock := {schema}.lock_key(run.queue, run.key, true);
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
            has_key_lock := coalesce(has_key_lock, is_applying_note OR {schema}.lock_key(run.queue, run.key, true));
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
            coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) AS is_replaceable, expires_at <= now AS has_expired, run_at > created_at AS is_delayed,
            attempts + released = key_row.skipped_claims AND run_at <= now AS was_skipped,
            replaced_by = pg_current_xact_id_if_assigned() AS is_own
        INTO live FROM {schema}.jobs WHERE id = key_row.job;
        IF NOT FOUND THEN
            -- The job has just finished, or was deleted by a release that predates unique keys.
            wakes := {schema}.end_key(now, run.queue, run.key, key_row.job) OR wakes;
            CONTINUE;
        ELSIF live.has_expired AND policy <> 'noted replace' THEN
            IF policy = 'try' THEN
                -- Another transaction may have locked the job without holding the advisory lock.
                PERFORM FROM {schema}.jobs WHERE id = key_row.job FOR UPDATE SKIP LOCKED;
                IF NOT FOUND THEN
                    id := 0;
                    RETURN;
                END IF;
            END IF;
            has_key_lock := coalesce(has_key_lock, is_applying_note OR {schema}.lock_key(run.queue, run.key, true));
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
CREATE OR REPLACE FUNCTION {schema}.register_signal(workflow_id bigint, nth bigint) RETURNS boolean
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    IF (
        SELECT has_begun FROM {schema}.jobs
        WHERE id = coalesce((SELECT job FROM {schema}.requeued_runs WHERE id = workflow_id), workflow_id)
    ) THEN
        RETURN true;
    END IF;
    INSERT INTO {schema}.early_signals VALUES (workflow_id, nth) ON CONFLICT DO NOTHING;
    RETURN FOUND;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.close_to_signals(job_ids bigint[]) RETURNS boolean
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET lock_timeout = '5ms' AS {quote}
DECLARE
    workflow_ids bigint[] := ARRAY(SELECT coalesce(run_id, id) FROM {schema}.jobs WHERE id = ANY (job_ids));
BEGIN
    INSERT INTO {schema}.early_signals SELECT unnest(workflow_ids), 0;
    IF current_setting('transaction_isolation') = 'read committed' THEN
        PERFORM {schema}.trim_early_signals() FROM unnest(workflow_ids) AS workflow_id WHERE hashint8(workflow_id) & 63 = 0;
    ELSE
        -- Trimming would conflict with unrelated transactions, so leave it to `follow_run`.
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        SELECT (SELECT queue FROM {schema}.jobs WHERE id = job_ids[1]), '', 1, 0, workflow_id
        FROM unnest(workflow_ids) AS workflow_id WHERE hashint8(workflow_id) & 63 = 0;
    END IF;
    RETURN true;
EXCEPTION WHEN exclusion_violation OR unique_violation OR lock_not_available THEN
    RETURN false;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.has_signals(job bigint) RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    IF (SELECT (SELECT true FROM {schema}.signals WHERE signals.run_id = coalesce(jobs.run_id, jobs.id) AND number > 0 LIMIT 1) IS NULL FROM {schema}.jobs WHERE id = job) IS FALSE THEN
        RETURN true;
    ELSIF NOT {schema}.close_to_signals(ARRAY[job]) THEN
        RETURN true;
    END IF;
    RAISE SQLSTATE 'AK001';
EXCEPTION WHEN SQLSTATE 'AK001' THEN
    RETURN false;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.cancel_claim(now bigint, of_queue text, job bigint, claims bigint)
RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    IF {schema}.hold_run(now, of_queue, job, claims) IS NULL THEN
        RETURN false;
    ELSIF NOT EXISTS (SELECT FROM {schema}.steps WHERE run_id = (SELECT run_id FROM {schema}.jobs WHERE id = job)) THEN
        IF (SELECT CASE WHEN (SELECT true FROM {schema}.signals WHERE signals.run_id = coalesce(jobs.run_id, jobs.id) AND number > 0 LIMIT 1) IS NULL THEN {schema}.close_to_signals(ARRAY[job]) END FROM {schema}.jobs WHERE id = job) IS NOT TRUE THEN
            -- Undo `hold_run`, which has marked the workflow as begun.
            RAISE SQLSTATE 'AK001';
        END IF;
    END IF;
    PERFORM {schema}.end_cancelled(now, job);
    RETURN true;
EXCEPTION WHEN SQLSTATE 'AK001' THEN
    RETURN false;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.close_unsignalled(job_ids bigint[], until timestamptz) RETURNS bigint[] LANGUAGE plpgsql AS {quote}
DECLARE
    half int := cardinality(job_ids) / 2;
BEGIN
    IF {schema}.close_to_signals(job_ids) THEN
        RETURN job_ids;
    END IF;
    until := coalesce(until, clock_timestamp() + interval '1 second');
    IF half = 0 OR clock_timestamp() > until THEN
        RETURN '{}';
    END IF;
    RETURN {schema}.close_unsignalled(job_ids[:half], until) || {schema}.close_unsignalled(job_ids[half + 1:], until);
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.retry_cancel(now bigint, job bigint) RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    failures int := coalesce(nullif(current_setting('alkstore.failed_cancels', true), ''), '0');
    its_queue text;
    is_ready boolean;
BEGIN
    SELECT queue, run_at <= now AND claim_expires_at IS NULL INTO its_queue, is_ready FROM {schema}.jobs
    WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) AND (expires_at <= now) IS NOT TRUE AND (SELECT true FROM {schema}.signals WHERE signals.run_id = coalesce(jobs.run_id, jobs.id) AND number > 0 LIMIT 1) IS NULL AND (CASE WHEN member_of IS NOT NULL AND attempts + released = 0 AND strpos(headers, '"alkstore-compensates":') > 0
            THEN run_at > now OR {schema}.has_member(fan_in) OR {schema}.after_leases(fan_in) > now END IS NOT TRUE)
        AND EXISTS (SELECT FROM {schema}.signals WHERE signals.run_id = coalesce(jobs.run_id, jobs.id) AND number < 0);
    IF NOT FOUND THEN
        RETURN true;
    -- A failure can take 5 ms, during which no other claim runs, so only allow a few.
    ELSIF failures >= 3 THEN
        RETURN is_ready;
    END IF;
    BEGIN
        IF {schema}.cancel_unstarted(now, job) THEN
            PERFORM pg_notify({channel}, '00000000q' || its_queue);
            RETURN true;
        END IF;
    EXCEPTION WHEN lock_not_available THEN
    END;
    PERFORM set_config('alkstore.failed_cancels', (failures + 1)::text, true);
    RETURN is_ready;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.trim_early_signals() RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    DELETE FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.early_signals WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM {schema}.early_signals
            WHERE run_id <= (SELECT max(run_id) FROM (SELECT run_id FROM {schema}.early_signals ORDER BY run_id LIMIT 256) AS oldest)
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
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || of_queue, 0));
    -- Tests encode a stopped clock's time, in microseconds, as a very negative offset.
    now_us := CASE WHEN clock_offset < -4611686018427387904 THEN clock_offset + 9223372036854775807
        ELSE (extract(epoch FROM clock_timestamp()) + clock_offset) * 1000000 END;
    now := div(now_us, 1000000);
    IF clock_offset < -4611686018427387904 THEN
        -- Fragments shared with the engine add the offset to the statement's time, so convert it.
        clock_offset := now - floor(date_part('epoch', statement_timestamp()))::bigint;
    END IF;
    IF NOT coalesce(starts::bigint[] <> '{}' AND starts[1] = coalesce(pg_sequence_last_value({late_jobs}::regclass), 0) AND starts[2] = (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint AND starts[3] <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), false) THEN
        starts := NULL;
        levels := NULL;
    END IF;
    first_check := lpad(to_hex((coalesce(starts[7], 0))::bigint), 32, '0')::uuid;
    SELECT *, xmin INTO policy FROM {schema}.policies WHERE queue = of_queue;
    has_policy := FOUND;
    SELECT * INTO bookmark FROM (SELECT * FROM {schema}.bookmarks WHERE queue = $2 AND group_key = '' ORDER BY number DESC LIMIT 1) AS newest;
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
            SELECT CASE WHEN queue = of_queue AND group_key <> '' THEN ctid END FROM {schema}.group_checks
            WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND (due_at, id) >= ((-9223372036854775808)::bigint, first_check) AND due_at < 1
            ORDER BY due_at, id LIMIT search_limit
        ), (
            SELECT due_at FROM {schema}.group_checks
            WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND (due_at, id) >= (1, first_check) ORDER BY due_at, id LIMIT 1
        ) INTO checks, next_check_at;
        IF next_check_at <= greatest(now, 1) OR cardinality(checks) = search_limit OR array_position(checks, NULL) IS NOT NULL THEN
            checks := NULL;
        END IF;
    END IF;
    IF NOT is_limited AND policy.group_limit IS NULL AND done < 1 AND coalesce(checks, '{}') = '{}' THEN
        IF NOT (EXISTS (SELECT found.* FROM (VALUES ((-9223372036854775808)::bigint, -1), (0, 0), (1, 9223372036854775807)) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT  FROM {schema}.group_checks WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0)
                    AND (due_at, id) >= (first_due, first_check) AND due_at <= least(last_due, NULL)
                ORDER BY due_at, id LIMIT 1
            ) AS found) OR EXISTS (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT  FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, turn LIMIT 1)
                UNION ALL
                (SELECT  FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority = levels.priority AND (turn) >= (levels.turn) ORDER BY turn LIMIT 1)
            ) AS first LIMIT 1)) THEN
            step := 1;
            RETURN NEXT;
            RETURN;
        END IF;
    END IF;
    IF checks IS NULL THEN
        has_other_checks := EXISTS (SELECT found.* FROM (VALUES ((-9223372036854775808)::bigint, -1), (0, 0), (1, 9223372036854775807)) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT  FROM {schema}.group_checks WHERE queue = of_queue AND group_key = ''
                    AND (due_at, id) >= (first_due, first_check) AND due_at <= least(last_due, NULL)
                ORDER BY due_at, id LIMIT 1
            ) AS found);
    END IF;
    IF has_other_checks THEN
        PERFORM set_config('alkstore.jobs_locked_ms', floor(1000 * date_part('epoch', locked_at))::bigint::text, true);
        -- Open no grouped jobs while fan-in checks remain, since they could overtake a follow-up. Use
        -- the statement's time, as the scans below do, so that they find the jobs that become ready
        -- here.
        may_open := NOT {schema}.follow_fan_ins(floor(date_part('epoch', statement_timestamp()))::bigint + clock_offset, of_queue, first_check, has_bookmarks);
        IF NOT coalesce(starts::bigint[] <> '{}' AND starts[1] = coalesce(pg_sequence_last_value({late_jobs}::regclass), 0) AND starts[2] = (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint AND starts[3] <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), false) THEN
        starts := NULL;
        levels := NULL;
    END IF;
    first_check := lpad(to_hex((coalesce(starts[7], 0))::bigint), 32, '0')::uuid;
    END IF;
    SELECT EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = of_queue) AS is_paused,
        EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at < now AND claim_expires_at >= coalesce(starts[5], (-9223372036854775808)::bigint)) AS has_expired_lease,
        (SELECT expires_at FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at >= coalesce(starts[6], (-9223372036854775808)::bigint) ORDER BY expires_at, id LIMIT 1) AS first_expiry,
        ARRAY(SELECT id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8gt(run_at, created_at)) AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) AND run_at >= coalesce(starts[4], (-9223372036854775808)::bigint) ORDER BY run_at, priority, id LIMIT 16) AS delayed
    INTO state;
    IF state.is_paused THEN
        RETURN;
    ELSIF (state.has_expired_lease OR state.first_expiry <= now) AND done < 2 THEN
        step := 2;
        RETURN NEXT;
        RETURN;
    ELSIF state.first_expiry IS NOT NULL THEN
        has_expiring := EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at IS NOT NULL AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)) AND ((SELECT true FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND num_nonnulls(expires_at) = 1 AND (run_at > created_at)::int = 0 ORDER BY priority DESC, run_at, id LIMIT 1) IS NOT NULL OR EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND CASE WHEN expires_at IS NOT NULL THEN run_at > created_at END AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)));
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
        claims := CASE WHEN claims IS NULL
            THEN ARRAY(SELECT id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at < 9223372036854775805 UNION ALL SELECT id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at > 9223372036854775806)
            ELSE ARRAY(SELECT id FROM {schema}.jobs WHERE id = ANY (claims) AND coalesce(claim_expires_at, 9223372036854775806) NOT IN (9223372036854775805, 9223372036854775806)) END;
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
            pending_ids := ARRAY(WITH RECURSIVE ready_priorities AS (
                 (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, run_at, id LIMIT 1)
                UNION ALL
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority = levels.priority AND (run_at, id) >= (levels.run_at, levels.id) ORDER BY run_at, id LIMIT 1)
            ) AS first LIMIT 1)
                 UNION ALL
                 SELECT below.* FROM ready_priorities CROSS JOIN LATERAL (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND priority < ready_priorities.priority AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, run_at, id LIMIT 1)
                UNION ALL
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND priority < ready_priorities.priority AND priority = levels.priority AND (run_at, id) >= (levels.run_at, levels.id) ORDER BY run_at, id LIMIT 1)
            ) AS first LIMIT 1) AS below
             ),
         from_ready AS MATERIALIZED (
             SELECT top.* FROM ready_priorities CROSS JOIN LATERAL (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND queue = $2 AND priority = ready_priorities.priority
                 AND (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL) AND (run_at, id) >= (ready_priorities.run_at, ready_priorities.id) ORDER BY run_at, id LIMIT least(search_limit, 1000000) + 64) AS top
             LIMIT least(search_limit, 1000000) + 64
         ),
         due AS MATERIALIZED (
             SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8gt(run_at, created_at)) AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) AND run_at >= coalesce(starts[4], (-9223372036854775808)::bigint)
             ORDER BY run_at, priority, id LIMIT 256 + 1
         ),
         delayed_priorities AS (
                 (SELECT priority FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8lt(created_at, run_at)) AND (SELECT count(*) FROM due) > 256
             ORDER BY priority DESC, run_at, id LIMIT 1)
                 UNION ALL
                 SELECT below.* FROM delayed_priorities CROSS JOIN LATERAL (SELECT priority FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8lt(created_at, run_at)) AND priority < delayed_priorities.priority
             ORDER BY priority DESC, run_at, id LIMIT 1) AS below
             ),
         first_delayed AS MATERIALIZED (
             SELECT top.* FROM (
                 SELECT priority FROM delayed_priorities LIMIT 256
             ) AS delayed_priorities
             CROSS JOIN LATERAL (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8lt(created_at, run_at)) AND queue = $2 AND priority = delayed_priorities.priority
                 AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) ORDER BY run_at, id LIMIT least(search_limit, 1000000) + 64) AS top LIMIT least(search_limit, 1000000) + 64
         ),
         from_delayed AS MATERIALIZED (
             SELECT priority, run_at, id FROM due WHERE (SELECT count(*) FROM due) <= 256
             UNION ALL
             SELECT priority, run_at, id FROM first_delayed WHERE (SELECT count(*) FROM first_delayed) >= least(search_limit, 1000000) + 64
             UNION ALL
             (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8gt(run_at, created_at)) AND queue = $2 AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint)
                  AND (SELECT count(*) FROM due) > 256
                  AND (SELECT count(*) FROM first_delayed) < least(search_limit, 1000000) + 64
              ORDER BY priority DESC, run_at, id LIMIT least(search_limit, 1000000) + 64)
         ),
         candidates AS MATERIALIZED (
             SELECT * FROM from_ready
             UNION ALL SELECT * FROM from_delayed
             UNION ALL SELECT * FROM {schema}.expiring_candidates((floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), $2, least(search_limit, 1000000) + 64) WHERE EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at IS NOT NULL AND expires_at > (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint))
             ORDER BY priority DESC, run_at, id
         ) SELECT id FROM candidates LIMIT search_limit);
        ELSIF state.delayed <> '{}' THEN
            pending_ids := ARRAY(
                SELECT id FROM (
                    (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, run_at, id LIMIT search_limit)
                UNION ALL
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority = levels.priority AND (run_at, id) >= (levels.run_at, levels.id) ORDER BY run_at, id LIMIT search_limit)
            ) AS first LIMIT search_limit)
                    UNION ALL
                    SELECT priority, run_at, id FROM {schema}.jobs WHERE id = ANY (state.delayed) AND num_nulls(claim_expires_at) = 1
                ) AS pending ORDER BY priority DESC, run_at, id LIMIT search_limit
            );
        ELSIF levels IS NULL THEN
            pending_ids := ARRAY(SELECT id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true ORDER BY priority DESC, run_at, id LIMIT search_limit);
        ELSE
            pending_ids := ARRAY(SELECT id FROM (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, run_at, id LIMIT search_limit)
                UNION ALL
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority = levels.priority AND (run_at, id) >= (levels.run_at, levels.id) ORDER BY run_at, id LIMIT search_limit)
            ) AS first LIMIT search_limit) AS ready);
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
                    (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT id, priority, opened_at, turn FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, turn LIMIT search_limit)
                UNION ALL
                (SELECT id, priority, opened_at, turn FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority = levels.priority AND (turn) >= (levels.turn) ORDER BY turn LIMIT search_limit)
            ) AS first LIMIT search_limit)
                ) AS both_kinds ORDER BY priority DESC, run_at, turn, id
            );
        END IF;
        picked := ARRAY(
            SELECT candidate FROM unnest(merged) AS candidate CROSS JOIN LATERAL (
                SELECT FROM {schema}.jobs
                WHERE jobs.id = candidate AND queue = of_queue AND (expires_at IS NULL OR expires_at > now)
                    AND coalesce(claim_expires_at = 9223372036854775805, (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL))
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
    IF has_other_checks THEN
        -- Workers only look for a request if the job has a `run_id`. The request's check sets that, but may still be in the backlog.
        WITH marked AS (
            UPDATE {schema}.jobs SET run_id = id WHERE id = ANY (picked) AND num_nulls(run_id) = 1
                AND (SELECT true FROM {schema}.signals WHERE signals.run_id = jobs.id AND number < 0 LIMIT 1)
            RETURNING id
        )
        INSERT INTO {schema}.requeued_runs SELECT id, id, id FROM marked ON CONFLICT DO NOTHING;
    END IF;
    IF cardinality(heads) > cardinality(picked) THEN
        PERFORM {schema}.open_group_heads(now, heads[cardinality(picked) + 1:]);
    END IF;
    IF cardinality(picked) = 1 THEN
        RETURN QUERY UPDATE {schema}.jobs SET attempts = attempts + 1, turn = NULL, joins_at = NULL, claimed_at = now,
            claim_expires_at = now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0)), worker_id = workers[1 + width_bucket(0::bigint, totals)]
        WHERE id = picked[1] RETURNING jobs, 0, has_policy, is_limited;
    ELSIF picked <> '{}' THEN
        -- `width_bucket` is a binary search, which finds each job's position in `picked`.
        SELECT array_agg(id) AS ids, array_agg(nth - 1) AS numbers INTO positions
        FROM (SELECT * FROM unnest(picked) WITH ORDINALITY AS pick (id, nth) ORDER BY id) AS sorted;
        RETURN QUERY WITH claimed AS (
            UPDATE {schema}.jobs SET attempts = attempts + 1, turn = NULL, joins_at = NULL, claimed_at = now,
            claim_expires_at = now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0)),
                worker_id = workers[1 + width_bucket(positions.numbers[width_bucket(id, positions.ids)], totals)]
            WHERE id = ANY (positions.ids) RETURNING jobs, positions.numbers[width_bucket(id, positions.ids)] AS nth
        )
        SELECT jobs, 0, has_policy, is_limited FROM claimed ORDER BY nth;
    END IF;
    IF group_rate.claims IS NOT NULL AND (picked <> '{}' OR due_groups IS NOT NULL) THEN
        PERFORM {schema}.charge_groups(now_us, group_rate, picked, due_groups);
        IF cardinality(due_groups) = 4096 THEN
            SELECT next_claim_us INTO first_due_us FROM {schema}.rated_groups
            WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND next_claim_us >= coalesce(bookmark.rated_from, (-9223372036854775808)::bigint) ORDER BY next_claim_us LIMIT 1;
        END IF;
    END IF;
    next_us := CASE WHEN picked <> '{}' OR first_us < policy.next_claim_us THEN first_us + cardinality(picked)::numeric * policy.interval_us END;
    IF is_held AND NOT has_bookmarks OR has_bookmarks AND (
        next_us IS NOT NULL OR group_rate.claims IS NOT NULL
        OR claims IS NOT NULL AND (picked <> '{}' OR bookmark.jobs IS NULL OR bookmark.policy_xmin <> policy.xmin)
    ) THEN
        WITH earlier AS (DELETE FROM {schema}.bookmarks WHERE queue = of_queue AND group_key = '' AND number = bookmark.number)
        INSERT INTO {schema}.bookmarks (queue, group_key, number, policy_xmin, writers, jobs, next_claim_us, rated_from)
        VALUES (of_queue, '', greatest(bookmark.number + 1, (date_part('epoch', clock_timestamp()) * 1000000)::bigint), policy.xmin, writers,
            CASE WHEN writers IS NULL AND cardinality(claims) <= 1000 THEN claims || picked END, coalesce(next_us, policy.next_claim_us),
            -- Later scans start at the first group that is still due, or else at the present.
            least(first_due_us, now_us - group_rate.tolerance_us));
    ELSIF next_us IS NOT NULL THEN
        UPDATE {schema}.policies SET next_claim_us = next_us WHERE queue = of_queue;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.register_signal(bigint, bigint), {schema}.close_to_signals(bigint[]),
    {schema}.has_signals(bigint), {schema}.cancel_claim(bigint, text, bigint, bigint), {schema}.trim_early_signals(),
    {schema}.close_unsignalled(bigint[], timestamptz), {schema}.retry_cancel(bigint, bigint) TO PUBLIC;

GRANT EXECUTE ON FUNCTION {schema}.sender_lock(text, text, bigint), {schema}.announce_sender(text, bigint),
    {schema}.is_shared(bigint), {schema}.pin_job(bigint), {schema}.has_sender(text, bigint), {schema}.store_findable_request(bigint, text, bigint),
    {schema}.has_later_request(text, bigint), {schema}.plan_replacement(text, bigint, bigint, boolean),
    {schema}.delete_replaced(bigint, text, text, bigint) TO PUBLIC;

GRANT EXECUTE ON FUNCTION {schema}.require_sagas(),
    {schema}.save_saga_step(bigint, text, bigint, bigint, bigint, text, text, bytea, text), {schema}.lock_run(text, bigint),
    {schema}.await_members(bigint, bigint), {schema}.roll_back_run(bigint, bigint, text, bigint[], bigint[], bigint[], boolean),
    {schema}.encode_lease(bigint), {schema}.after_leases(bigint), {schema}.begin_if_signalled(bigint, bigint),
    {schema}.lock_if_requested(bigint),
    {schema}.lock_members(bigint), {schema}.has_fan_in(bigint), {schema}.drop_rerun(text, text) TO PUBLIC;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 26;
UPDATE {schema}.schema_version SET revision = DEFAULT;
