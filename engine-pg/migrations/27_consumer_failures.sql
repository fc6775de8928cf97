-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('schema_version', ' '))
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


-- Each consumer's latest failing event. A row counts only while `after_offset` is the saved offset,
-- so a save need not delete it.
CREATE TABLE {schema}.consumer_failures (
    after_offset bigint NOT NULL,
    event bigint NOT NULL,
    attempts bigint NOT NULL,
    since bigint NOT NULL,
    stream text COLLATE "C" NOT NULL,
    consumer text COLLATE "C" NOT NULL,
    error text COLLATE "C" NOT NULL,
    PRIMARY KEY (stream, consumer)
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
        EXECUTE format('ALTER TABLE %I.consumer_failures OWNER TO %s', {name}, jobs.owner);
    EXCEPTION WHEN insufficient_privilege THEN
        -- The grants below still give that role access.
        NULL;
    END;
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM aclexplode(jobs.acl)
    LOOP
        EXECUTE format('GRANT %1$s ON %2$I.consumer_failures TO %3$s',
            granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.forget_failure(of_stream text, of_consumer text)
RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    DELETE FROM {schema}.consumer_failures WHERE stream = of_stream AND consumer = of_consumer;
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.has_failed_step(workflow_id bigint) RETURNS boolean LANGUAGE plpgsql STRICT SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
BEGIN
    RETURN EXISTS (SELECT FROM {schema}.steps WHERE run_id = workflow_id AND kind = 'failed');
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.end_dead_key(now bigint, of_queue text, of_key text, of_job bigint, workflow_id bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    has_rerun boolean := {schema}.end_key(now, of_queue, of_key, of_job);
BEGIN
    IF {schema}.has_failed_step(workflow_id) THEN
        INSERT INTO {schema}.unique_keys (queue, key, job, unique_for_s, free_at) VALUES (of_queue, of_key, of_job, 0, (-9223372036854775808)::bigint)
        ON CONFLICT DO NOTHING;
    END IF;
    RETURN has_rerun;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.remembers_key(of_job bigint) RETURNS boolean
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET enable_sort = off AS {quote}
BEGIN
    RETURN {schema}.has_failed_step((SELECT run_id FROM {schema}.dead_jobs WHERE id BETWEEN of_job AND of_job ORDER BY id LIMIT 1)) IS TRUE;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.last_with_key(of_queue text, ids bigint[], locks boolean)
RETURNS SETOF bigint LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    dead record;
BEGIN
    FOR dead IN
        SELECT keyed.* FROM unnest(ids) AS job CROSS JOIN LATERAL (
            SELECT id, queue, unique_key FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1
        ) AS keyed WHERE queue = of_queue AND unique_key IS NOT NULL ORDER BY unique_key
    LOOP
        IF locks THEN
            PERFORM {schema}.lock_key(of_queue, dead.unique_key, true);
        END IF;
        IF (SELECT job FROM {schema}.unique_keys WHERE queue = of_queue AND key = dead.unique_key) = dead.id THEN
            RETURN NEXT dead.id;
        END IF;
    END LOOP;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.forget_failure(text, text), {schema}.has_failed_step(bigint),
    {schema}.end_dead_key(bigint, text, text, bigint, bigint), {schema}.remembers_key(bigint),
    {schema}.last_with_key(text, bigint[], boolean) TO PUBLIC;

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
                AND num_nonnulls(unique_key, member_of, fan_in) = 0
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

GRANT EXECUTE ON FUNCTION {schema}.ack_before_claim(bigint, text, bigint[], bigint[], bigint) TO PUBLIC;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 27;
UPDATE {schema}.schema_version SET revision = DEFAULT;
