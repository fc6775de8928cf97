-- Commit the previous migration before this one. On a busy database, one transaction can't lock the tables of jobs, streams
-- and locks together, because applications use them in any order.

-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('group_checks jobs unique_keys', ' '))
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

-- This migration runs again if the tables are truncated before migration 31.
ALTER TABLE {schema}.jobs ADD COLUMN IF NOT EXISTS stamp bigint;

-- Holds the stamp of the server that last drew an id. A negated stamp means that this server has yet to skip others'
-- reservations. Unlike a row, a sequence isn't copied by logical replication, and can change without a lock. See `skip_used_ids`.
CREATE SEQUENCE IF NOT EXISTS {schema}.last_server_seq MINVALUE -9223372036854775807;
GRANT SELECT ON SEQUENCE {schema}.last_server_seq TO PUBLIC;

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
    claims := CASE WHEN ((claims & 562949953421311) # {schema}.server_stamp()) < 65536 THEN ((claims & 562949953421311) # {schema}.server_stamp()) ELSE {schema}.find_claim_count(job, claims) END;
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

CREATE OR REPLACE FUNCTION {schema}.leave_notice() RETURNS trigger LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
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
    PERFORM {schema}.insert_run(new.died_at, {schema}.next_job_id(), ROW(
        0, new.died_at, notices.max_attempts, new.died_at, NULL, notices.visibility_timeout_s, notices.backoff_base_s,
        notices.backoff_max_s, notices.dead_letter_retention_s, new.queue || ':deaths', NULL, new.headers,
        convert_to(
            format('{"id":%s,"attempts":%s,"error":%s,"payload":', new.id, new.attempts, to_json(coalesce(new.last_error, ''))),
            'UTF8'
        ) || new.payload || convert_to('}', 'UTF8'), NULL, NULL
    ), NULL);
    IF pg_notification_queue_usage() < 0.9 THEN
        PERFORM pg_notify({channel}, '00000000q' || new.queue || ':deaths');
    END IF;
    RETURN NULL;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.ack_all_handled(now bigint, of_queue text, ids bigint[], claims bigint)
RETURNS SETOF bigint LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_tidscan = on AS {quote}
DECLARE
    deleted bigint;
BEGIN
    RETURN QUERY DELETE FROM {schema}.jobs WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.jobs
        WHERE id = ANY (ids) AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = CASE WHEN ((claims & 562949953421311) # {schema}.server_stamp()) < 65536 THEN ((claims & 562949953421311) # {schema}.server_stamp()) ELSE {schema}.find_claim_count(id, claims) END AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
            AND num_nonnulls(unique_key, group_key, member_of, fan_in) = 0
            AND NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue)
        FOR UPDATE SKIP LOCKED
    )) RETURNING id;
    GET DIAGNOSTICS deleted = ROW_COUNT;
    IF deleted < cardinality(ids) THEN
        RETURN QUERY SELECT job FROM unnest(ARRAY(SELECT id FROM {schema}.jobs WHERE id = ANY (ids))) AS job
        WHERE ({schema}.end_job(now, of_queue, job, 'done', CASE WHEN ((claims & 562949953421311) # {schema}.server_stamp()) < 65536 THEN ((claims & 562949953421311) # {schema}.server_stamp()) ELSE {schema}.find_claim_count(job, claims) END, gives_way => true)).has_ended;
    END IF;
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
    IF NOT coalesce(starts::bigint[] <> '{}' AND starts[1] = coalesce(pg_sequence_last_value({late_jobs}::regclass), 0) AND starts[2] IN ({schema}.server_stamp(), (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint) AND starts[3] <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), false) THEN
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
        IF NOT coalesce(starts::bigint[] <> '{}' AND starts[1] = coalesce(pg_sequence_last_value({late_jobs}::regclass), 0) AND starts[2] IN ({schema}.server_stamp(), (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint) AND starts[3] <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), false) THEN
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
        RETURN QUERY UPDATE {schema}.jobs SET attempts = attempts + 1, stamp = {schema}.server_stamp(), turn = NULL, joins_at = NULL, claimed_at = now,
            claim_expires_at = now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0)), worker_id = workers[1 + width_bucket(0::bigint, totals)]
        WHERE id = picked[1] RETURNING jobs, 0, has_policy, is_limited;
    ELSIF picked <> '{}' THEN
        -- `width_bucket` is a binary search, which finds each job's position in `picked`.
        SELECT array_agg(id) AS ids, array_agg(nth - 1) AS numbers INTO positions
        FROM (SELECT * FROM unnest(picked) WITH ORDINALITY AS pick (id, nth) ORDER BY id) AS sorted;
        RETURN QUERY WITH claimed AS (
            UPDATE {schema}.jobs SET attempts = attempts + 1, stamp = {schema}.server_stamp(), turn = NULL, joins_at = NULL, claimed_at = now,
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
        due := ARRAY(SELECT found.* FROM (VALUES ((-9223372036854775808)::bigint, -1), (0, 0), (1, 9223372036854775807)) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT group_key FROM {schema}.group_checks WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND num_nonnulls(fan_in, run_id) = 0
                    AND (due_at, id) >= (first_due, first_check) AND due_at <= least(last_due, now)
                ORDER BY due_at, id LIMIT 128
            ) AS found LIMIT 128);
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
                    WHERE queue = of_queue AND group_key = name AND (due_at, id) >= ((-9223372036854775808)::bigint, first_check) ORDER BY due_at, id OFFSET 0
                ) AS found
            )) RETURNING group_key, coalesce(first_place, (-9223372036854775808)::bigint) AS arrived
        ), groups AS MATERIALIZED (
            SELECT name, marked, listed, least(coalesce(marked, (-9223372036854775808)::bigint), arrived) AS start
            FROM (SELECT group_key AS name, min(arrived) AS arrived FROM taken GROUP BY group_key) AS checked LEFT JOIN LATERAL (
                SELECT place AS marked, jobs AS listed FROM {schema}.bookmarks
                WHERE has_bookmarks AND queue = of_queue AND group_key = name ORDER BY number DESC LIMIT 1
            ) AS newest ON true
        ), rooms AS MATERIALIZED (
            SELECT name, start, least(CASE
                WHEN holds AND (
            SELECT true FROM {schema}.dead_jobs
            WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0)
                AND group_key = name AND queue IS NOT DISTINCT FROM of_queue LIMIT 1
        ) THEN 0
                WHEN most IS NULL THEN 128
                ELSE least(128, greatest(0, most - (SELECT count(*) FROM ((SELECT id, coalesce(place, id) AS place FROM {schema}.jobs
                WHERE queue = of_queue AND group_key = name AND joins_at IS NULL AND coalesce(place, id) >= start LIMIT most)
                UNION ALL
                SELECT id, coalesce(place, id) FROM (SELECT * FROM {schema}.jobs WHERE id = ANY (listed) OFFSET 0) AS passed
                WHERE queue = of_queue AND group_key = name AND joins_at IS NULL AND coalesce(place, id) < start) AS open_jobs)))
            END, CASE WHEN is_rated THEN greatest(0,
                coalesce((
                    -- Rows don't matter once they have been due for 0.1 s; see "Per-group rates".
                    SELECT allowed FROM {schema}.rated_groups
                    WHERE queue = of_queue AND group_key = name AND charged_until_us >= (now - 1) * 1000000::numeric
                    ORDER BY charged_until_us DESC LIMIT 1
                ), 1) - (SELECT count(*) FROM ((SELECT id, coalesce(place, id) AS place FROM {schema}.jobs
                WHERE hashtextextended(coalesce(group_key, ''), hashtextextended(queue, 0))
                    = hashtextextended(name COLLATE "C", hashtextextended(of_queue COLLATE "C", 0))
                    AND num_nonnulls(turn) = 1 AND (queue, group_key) IS NOT DISTINCT FROM (of_queue, name) AND coalesce(place, id) >= start )
                UNION ALL
                SELECT id, coalesce(place, id) FROM (SELECT * FROM {schema}.jobs WHERE id = ANY (listed) OFFSET 0) AS passed
                WHERE hashtextextended(coalesce(group_key, ''), hashtextextended(queue, 0))
                    = hashtextextended(name COLLATE "C", hashtextextended(of_queue COLLATE "C", 0))
                    AND num_nonnulls(turn) = 1 AND (queue, group_key) IS NOT DISTINCT FROM (of_queue, name) AND coalesce(place, id) < start) AS opened_jobs)
            ) END) AS room
            FROM groups
        ), next AS MATERIALIZED (
            SELECT name, first.* FROM rooms CROSS JOIN LATERAL (
                SELECT id, place, joins_at, row_number() OVER (
                    ORDER BY joins_at > now, delayed_first AND joins_at = (-9223372036854775808)::bigint AND joined_at > (-9223372036854775808)::bigint, joined_at, place
                ) AS nth
                FROM (
                    -- The running maximum keeps undelayed jobs in order even if the clock was set back.
                    -- A requeued job sorts before all delayed ones.
                    (SELECT id, coalesce(place, id) AS place, joins_at,
                        max(CASE WHEN place IS NULL THEN created_at ELSE coalesce(joined_at, joins_at) END)
                            OVER (ORDER BY coalesce(place, id) ROWS UNBOUNDED PRECEDING) AS joined_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at = (-9223372036854775808)::bigint
                        AND coalesce(place, id) >= start
                    ORDER BY 2 LIMIT room)
                    UNION ALL
                    (SELECT id, coalesce(place, id), joins_at, joins_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at > (-9223372036854775808)::bigint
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
            SELECT id AS job, {schema}.next_job_id() AS number FROM locked WHERE is_free ORDER BY nth, place
        ), updated AS (
            UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775805, joins_at = NULL, opened_at = now,
                turn = ((SELECT jsonb_object_agg(job, number) FROM turns) -> id::text)::bigint
            WHERE id = ANY (ARRAY(SELECT job FROM turns))
        ), later AS (
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            SELECT of_queue, name, min(joins_at), greatest(min(joins_at), now), 9223372036854775807 FROM next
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
        SELECT of_queue, unnest(blocked), (-9223372036854775808)::bigint, now, 9223372036854775807;
        PERFORM {schema}.mark_skipped(now, skipped, '{}', 1);
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.open_group_heads(now bigint, heads bigint[]) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    -- Both subqueries run once. The second saves copying the array for every row.
    UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775805, joins_at = NULL, opened_at = now,
        turn = (ARRAY(SELECT {schema}.next_job_id() FROM unnest(heads)))[array_position((SELECT heads[:]), id)]
    WHERE id = ANY (heads);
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
        PERFORM {schema}.next_job_id();
    END LOOP;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.inspect_sequences()
RETURNS TABLE (sequence_name text, counter regclass, increment bigint, here text, drawn bigint, taken bigint)
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    server text := '';
BEGIN
    BEGIN
        server := (pg_control_system()).system_identifier;
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR undefined_function THEN
        -- A host may hide the identifier.
        SELECT oid INTO server FROM pg_database WHERE datname = current_database();
    END;
    FOREACH sequence_name IN ARRAY ARRAY['jobs_id_seq', 'locks_token_seq', 'streams_id_seq', 'staged_events_seq'] LOOP
        counter := format('%I.%I', {name}, sequence_name);
        here := format('%s/%s', server, counter::oid);
        SELECT least(coalesce(pg_sequence_last_value(counter)::numeric + seqincrement - 1, 0), seqmax), seqincrement
        INTO drawn, increment FROM pg_sequence WHERE seqrelid = counter;
        SELECT max(reserved) INTO taken FROM {schema}.reserved_ids
        WHERE sequence = sequence_name AND (origin <> here OR reached > drawn);
        RETURN NEXT;
    END LOOP;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.reserve_ids() RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS {quote}
DECLARE
    ids record;
BEGIN
    IF current_setting('transaction_read_only')::boolean THEN
        RETURN;
    END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended({name} COLLATE "C", 9));
    FOR ids IN
        SELECT * FROM (VALUES
            ('jobs_id_seq', greatest((SELECT max(id) FROM {schema}.jobs),
                (SELECT max(id) FROM {schema}.dead_jobs))),
            ('locks_token_seq', (SELECT max(token) FROM {schema}.locks)),
            ('streams_id_seq', (SELECT max(id) FROM {schema}.streams)),
            -- No index has this maximum, so it is read for an unused sequence only.
            ('staged_events_seq', greatest((SELECT (SELECT max(id) FROM {schema}.staged_events)
                FROM {schema}.staged_events_seq WHERE NOT is_called), (SELECT max(staged_mark) FROM {schema}.streams)))
        ) AS stored (sequence_name, last_stored) JOIN {schema}.inspect_sequences() USING (sequence_name)
    LOOP
        ids.taken := greatest(ids.taken, ids.last_stored);
        IF ids.taken > ids.drawn THEN
            ids.drawn := setval(ids.counter, ids.taken);
        END IF;
        INSERT INTO {schema}.reserved_ids
        SELECT ids.drawn, ids.drawn + least(10000000000000, (9223372036854775807 - ids.drawn) / 2), ids.sequence_name, ids.here
        WHERE NOT EXISTS (
            SELECT FROM {schema}.reserved_ids
            WHERE sequence = ids.sequence_name AND origin = ids.here AND ids.drawn - reached < 10000000000000 / 10
        )
        ON CONFLICT (sequence, origin) DO UPDATE SET reached = excluded.reached, reserved = excluded.reserved;
    END LOOP;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.skip_used_ids() RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS {quote}
DECLARE
    server bigint := {schema}.hash_server();
    previous bigint;
    draws bigint;
    ids record;
    target bigint;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended({name} COLLATE "C", 9));
    previous := pg_sequence_last_value({inner_quote}{schema}.last_server_seq{inner_quote});
    IF previous IS DISTINCT FROM server THEN
        FOR ids IN SELECT * FROM {schema}.inspect_sequences() LOOP
            target := greatest(ids.drawn, ids.taken);
            -- The first row is the job ids', and sets the gap for all sequences. Small ids get a small gap, so that one restart
            -- doesn't overflow an application's `integer` column.
            draws := coalesce(draws, CASE WHEN previous = -server THEN 0 WHEN target < 2147483648 THEN 10000 ELSE 10000000 END);
            target := target + least(draws * ids.increment, (9223372036854775807 - target) / 2);
            IF target > ids.drawn THEN
                PERFORM setval(ids.counter, target);
            END IF;
        END LOOP;
        PERFORM setval({inner_quote}{schema}.last_server_seq{inner_quote}, server);
    END IF;
    RAISE SQLSTATE 'AK001';
EXCEPTION WHEN SQLSTATE 'AK001' THEN
    NULL;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.next_job_id() RETURNS bigint LANGUAGE plpgsql AS {quote}
BEGIN
    IF pg_sequence_last_value({inner_quote}{schema}.last_server_seq{inner_quote}) IS DISTINCT FROM {schema}.server_stamp() THEN
        PERFORM {schema}.skip_used_ids();
    END IF;
    RETURN nextval({job_ids});
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.check_before_draw() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    IF pg_sequence_last_value({inner_quote}{schema}.last_server_seq{inner_quote}) IS DISTINCT FROM {schema}.server_stamp() THEN
        IF {schema}.fires_triggers() THEN
            PERFORM {schema}.skip_used_ids();
        END IF;
    END IF;
    -- This is null too, and cheaper than evaluating a literal.
    RETURN new;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.recheck_reservations() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    PERFORM setval({inner_quote}{schema}.last_server_seq{inner_quote}, -server) FROM {schema}.hash_server() AS server WHERE server = pg_sequence_last_value({inner_quote}{schema}.last_server_seq{inner_quote});
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.recheck_reservations() FROM PUBLIC;

CREATE OR REPLACE FUNCTION {schema}.save_saga_step(
    now bigint, of_queue text, job bigint, claims bigint, nth bigint, its_name text, its_kind text, given bytea, new_headers text
) RETURNS text LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    workflow_id bigint := {schema}.hold_run(now, of_queue, job, claims);
BEGIN
    IF workflow_id IS NULL THEN
        RETURN 'lost';
    ELSIF its_kind = 'pivot' AND given IS NOT NULL THEN
        -- The pivot's body has run, so ignore any cancellation request, even if a failover has lost the pivot's row.
        NULL;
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

CREATE OR REPLACE FUNCTION {schema}.encode_lease(lease_end bigint) RETURNS bytea LANGUAGE plpgsql AS {quote}
BEGIN
    -- A saturated lease is capped, so that `after_leases` can add a second.
    RETURN (
        SELECT convert_to(least(lease_end, 9223372036854775805 - 1)::text, 'UTF8') FROM {schema}.schema_version
        WHERE version >= 26 AND lease_end NOT IN (9223372036854775805, 9223372036854775806)
    );
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.mark_settled(job_id bigint, its_run bigint) RETURNS boolean
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    -- Each append copies its setting, so we spread the ids over 64. `leave_run` must use the same mask.
    setting text := 'alkstore.settled_children_' || (job_id & 63);
BEGIN
    PERFORM set_config(setting, format('%s(%I.%s)', current_setting(setting, true), {name}, job_id), true)
    FROM {schema}.ended_members WHERE job + 0 = its_run AND how IN ('dead', 'expired');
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
    -- expires while it runs. See `mark_settled` for how we tell that from an ack.
    IF old.run_id <> old.id AND tg_table_name = 'jobs' THEN
        UPDATE {schema}.ended_members
        SET output = {schema}.encode_lease(greatest(old.claim_expires_at, convert_from(output, 'UTF8')::bigint))
        WHERE job + 0 = old.run_id AND how IN ('dead', 'expired') AND old.member_of IS NULL AND old.worker_id IS NOT NULL
            AND strpos(coalesce(current_setting('alkstore.settled_children_' || (old.id & 63), true), ''), format('(%I.%s)', {name}, old.id)) = 0;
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
        -- Mark the job here, because with immediate constraints `leave_run` fires right after this statement. Deletions
        -- and expiry pass no `claims`, so they aren't marked. Without `id = job`, Postgres could mark other jobs that it scans.
        AND CASE WHEN run_id <> id AND id = job AND attempts + released = claims THEN {schema}.mark_settled(id, run_id) ELSE true END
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

CREATE OR REPLACE FUNCTION {schema}.ack_plain(now bigint, of_queue text, ids bigint[], numbers bigint[])
RETURNS SETOF bigint LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue) THEN
        RETURN QUERY WITH held AS MATERIALIZED (
            SELECT job, min(nth) AS nth FROM unnest(ids, numbers) WITH ORDINALITY AS given (job, claims, nth) CROSS JOIN LATERAL (
                SELECT FROM {schema}.jobs
                WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
                    AND num_nonnulls(unique_key, group_key, member_of, fan_in, nullif(run_id, id)) = 0
                FOR UPDATE SKIP LOCKED
            ) AS locked GROUP BY job
        ), acked AS (DELETE FROM {schema}.jobs WHERE id = ANY (ARRAY(SELECT job FROM held)))
        SELECT nth FROM held;
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.ack_before_claim(
    now bigint, of_queue text, ids bigint[], numbers bigint[], purges bigint, OUT acked bigint[], OUT has_effects boolean,
    OUT first_deadline bigint
) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET lock_timeout = '100ms' AS {quote}
DECLARE
    its_key text;
BEGIN
    -- Take the claim's locks first, because a policy change may hold them and be waiting for these jobs.
    LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || of_queue, 0));
    WITH held AS MATERIALIZED (
        SELECT job, nth FROM unnest(ids, numbers) WITH ORDINALITY AS given (job, claims, nth) CROSS JOIN LATERAL (
            SELECT FROM {schema}.jobs
            WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
                AND num_nonnulls(unique_key, member_of, fan_in, nullif(run_id, id)) = 0
            FOR UPDATE SKIP LOCKED
        ) AS locked WHERE (SELECT keep_done_s FROM {schema}.policies WHERE queue = of_queue) IS NULL
    ), ended AS (
        DELETE FROM {schema}.jobs WHERE id = ANY (ARRAY(SELECT job FROM held)) RETURNING group_key, claim_expires_at
    ), checks AS (
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT of_queue, group_key, (-9223372036854775808)::bigint, now, 9223372036854775807 FROM ended WHERE group_key IS NOT NULL
    )
    SELECT ARRAY(SELECT nth FROM held), (SELECT min(claim_expires_at) FROM ended) INTO acked, first_deadline;
    has_effects := cardinality(acked) < cardinality(ids);
    IF NOT has_effects THEN
        RETURN;
    END IF;
    FOR other IN 1..cardinality(ids) LOOP
        CONTINUE WHEN other = ANY (acked);
        SELECT unique_key INTO its_key FROM {schema}.jobs WHERE id = ids[other] FOR UPDATE SKIP LOCKED;
        IF FOUND AND its_key IS NOT NULL THEN
            PERFORM FROM {schema}.unique_keys WHERE queue = of_queue AND key = its_key FOR UPDATE SKIP LOCKED;
        END IF;
        CONTINUE WHEN NOT FOUND;
        IF ({schema}.end_job(now, of_queue, ids[other], 'done', numbers[other], NULL, purges)).has_ended THEN
            acked := acked || other::bigint;
            purges := 0;
        END IF;
    END LOOP;
END
{quote};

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
            job := {schema}.next_job_id();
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

CREATE OR REPLACE FUNCTION {schema}.hash_server() RETURNS bigint LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
DECLARE
    hash bigint := hashfloat8extended(date_part('epoch', pg_postmaster_start_time()), {job_ids}::regclass::oid::bigint);
BEGIN
    BEGIN
        hash := pg_lsn_hash_extended(coalesce(pg_last_wal_replay_lsn(), '0/0'), hash);
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR undefined_function OR object_not_in_prerequisite_state OR internal_error THEN
        -- Some hosts refuse that function.
        NULL;
    END;
    RETURN hash & 562949953421311 | (1::bigint << 48);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.server_stamp() RETURNS bigint LANGUAGE plpgsql IMMUTABLE AS {quote}
BEGIN
    RETURN {schema}.hash_server();
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.find_claim_count(job bigint, claims bigint) RETURNS bigint
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    nth bigint := (claims >> 49) & 16383;
BEGIN
    IF claims >= 0 THEN
        RETURN claims;
    END IF;
    RETURN coalesce((
        SELECT attempts + released FROM {schema}.jobs
        WHERE id = job AND stamp # (attempts + released) = claims & 562949953421311 AND (
            nth = 0 OR stamp = {schema}.server_stamp()
            OR (SELECT ended_at FROM {schema}.steps WHERE steps.run_id = jobs.run_id AND number = nth) IS NOT NULL
        )
    ), -1);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.may_misjudge_children(parent bigint) RETURNS boolean
LANGUAGE plpgsql STABLE SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    RETURN EXISTS (
        SELECT FROM {schema}.steps
        WHERE run_id = (SELECT run_id FROM {schema}.jobs WHERE id = parent AND stamp <> {schema}.server_stamp()) AND fan_in IS NOT NULL
            AND ({schema}.has_member(fan_in)
                OR (SELECT true FROM {schema}.ended_members WHERE fan_in = steps.fan_in AND how <> 'done' LIMIT 1))
    );
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.fires_triggers() RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    call_stack text;
BEGIN
    IF current_setting('session_replication_role') <> 'replica' OR strpos(current_query(), '/* alkstore */') > 0 THEN
        RETURN true;
    ELSIF current_query() IS NULL AND pg_trigger_depth() = 0 THEN
        -- This is a logical replication worker.
        RETURN false;
    END IF;
    -- The stack starts with this function, and includes the calling functions' statements.
    GET DIAGNOSTICS call_stack = PG_CONTEXT;
    -- This caller is the trigger itself, not the source of the write.
    call_stack := replace(call_stack, '.check_before_draw()', '');
    RETURN strpos(split_part(call_stack, 'fires_triggers()', 2), {inner_quote}{schema}.{inner_quote}) > 0;
END
{quote};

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
    INSERT INTO {schema}.next_runs SELECT run.* ON CONFLICT (queue, key) DO UPDATE SET queue = excluded.queue, payload = excluded.payload, priority = excluded.priority, run_at = excluded.run_at, created_at = excluded.created_at, expires_at = excluded.expires_at, visibility_timeout_s = excluded.visibility_timeout_s, max_attempts = excluded.max_attempts, backoff_base_s = excluded.backoff_base_s, dead_letter_retention_s = excluded.dead_letter_retention_s, backoff_max_s = excluded.backoff_max_s, headers = excluded.headers, group_key = excluded.group_key, place = excluded.place;
    RETURN true;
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
    RETURN {schema}.store_signal(now, of_queue, target.workflow_id, {schema}.next_job_id(), its_name, given);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.store_cancel_request(now bigint, of_queue text, workflow_id bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM {schema}.require_run_control();
    IF (CASE WHEN {schema}.announce_sender(of_queue, workflow_id) THEN {schema}.store_findable_request(now, of_queue, workflow_id) END) THEN
        RETURN true;
    END IF;
    RETURN {schema}.store_signal(now, of_queue, workflow_id, -{schema}.next_job_id(), 'cancel', 'null');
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
    RETURN {schema}.store_signal(now, of_queue, this, {schema}.next_job_id(), its_name, given);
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
        IF NOT coalesce(starts::bigint[] <> '{}' AND starts[1] = coalesce(pg_sequence_last_value({late_jobs}::regclass), 0) AND starts[2] IN ({schema}.server_stamp(), (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint) AND starts[3] <= now, false) THEN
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
        SET attempts = attempts + 1, stamp = {schema}.server_stamp(), worker_id = worker, claimed_at = now, claim_expires_at = (now + least(visibility_timeout_s, 9223372036854775807 - greatest(now, 0)))
        WHERE ctid = ANY (locked) RETURNING *;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.hash_server(), {schema}.server_stamp(), {schema}.find_claim_count(bigint, bigint),
    {schema}.may_misjudge_children(bigint), {schema}.inspect_sequences(), {schema}.skip_used_ids(), {schema}.next_job_id(),
    {schema}.mark_settled(bigint, bigint) TO PUBLIC;

DO {quote}
BEGIN
    PERFORM setval(format('%I.last_server_seq', {name}), -{schema}.hash_server());
END
{quote};

CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.jobs EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.jobs ENABLE ALWAYS TRIGGER before_draw;
CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.unique_keys EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.unique_keys ENABLE ALWAYS TRIGGER before_draw;
CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.group_checks EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.group_checks ENABLE ALWAYS TRIGGER before_draw;

-- The new objects get the owner of `jobs`, so that they don't depend on the role that runs the migration.
DO {quote}
DECLARE
    owner regrole := (SELECT relowner FROM pg_class WHERE oid = format('%I.jobs', {name})::regclass);
BEGIN
    EXECUTE format('ALTER SEQUENCE %I.last_server_seq OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.hash_server() OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.server_stamp() OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.find_claim_count(bigint, bigint) OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.may_misjudge_children(bigint) OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.mark_settled(bigint, bigint) OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.inspect_sequences() OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.skip_used_ids() OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.next_job_id() OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.check_before_draw() OWNER TO %s', {name}, owner);
    EXECUTE format('ALTER FUNCTION %I.recheck_reservations() OWNER TO %s', {name}, owner);
EXCEPTION WHEN insufficient_privilege THEN
    RAISE WARNING 'alkstore: % could not become the owner of the new functions, so % must keep its privileges', owner, current_user;
END
{quote};

-- Migration 31 updates the column's default, which needs a lock that conflicts with appends.
UPDATE {schema}.schema_version SET revision = 29;
