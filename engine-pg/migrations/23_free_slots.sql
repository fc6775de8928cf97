-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('dead_jobs death_notices done_jobs fan_ins group_checks group_rates jobs key_notes offsets policies rated_groups requeued_runs schedules signals steps unique_keys', ' '))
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

DROP INDEX IF EXISTS {schema}.jobs_delayed, {schema}.jobs_due;
CREATE INDEX jobs_delayed
    ON {schema}.jobs (hashtextextended(queue, 0), priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8lt(created_at, run_at));
CREATE INDEX jobs_due
    ON {schema}.jobs (hashtextextended(queue, 0), run_at, priority, id)
    WHERE claim_expires_at IS NULL AND expires_at IS NULL AND (run_at > created_at OR int8gt(run_at, created_at));
CREATE INDEX IF NOT EXISTS jobs_due_expiring ON {schema}.jobs (hashtextextended(queue, 0), run_at, coalesce(expires_at, 0))
    WHERE claim_expires_at IS NULL AND CASE WHEN expires_at IS NOT NULL THEN run_at > created_at END;
CREATE INDEX IF NOT EXISTS jobs_expiring_in_order
    ON {schema}.jobs (hashtextextended(queue, 0), ((run_at > created_at)::int), priority DESC, run_at, id)
    WHERE claim_expires_at IS NULL AND num_nonnulls(expires_at) = 1;
CREATE INDEX IF NOT EXISTS jobs_opened ON {schema}.jobs (hashtextextended(coalesce(group_key, ''), hashtextextended(queue, 0)), coalesce(place, id))
    WHERE num_nonnulls(turn) = 1;
CREATE INDEX IF NOT EXISTS unique_keys_due ON {schema}.unique_keys (hashtextextended(queue, 0), coalesce(free_at, 0))
    WHERE num_nonnulls(free_at) = 1;
CREATE INDEX IF NOT EXISTS offsets_by_key ON {schema}.offsets (consumer) WHERE by_key;
DROP INDEX {schema}.group_checks_due;
CREATE INDEX group_checks_due ON {schema}.group_checks (hashtextextended(queue, 0), due_at, id) INCLUDE (queue)
    WHERE hashtextextended(queue, 0) IS NOT NULL;
ALTER TABLE {schema}.rated_groups ADD COLUMN IF NOT EXISTS charged_until_us numeric NOT NULL DEFAULT 'Infinity',
    DROP CONSTRAINT rated_groups_pkey, ADD PRIMARY KEY (queue, group_key, charged_until_us);

-- Migration 25 needs these. Adding them here means that an upgrade locks the job tables only once.
ALTER TABLE {schema}.done_jobs ADD COLUMN IF NOT EXISTS is_cancelled boolean;
ALTER TABLE {schema}.requeued_runs ADD COLUMN IF NOT EXISTS plain_job bigint;
CREATE INDEX IF NOT EXISTS dead_jobs_keys ON {schema}.dead_jobs (hashtextextended(unique_key, hashtextextended(queue, 0)), (id + 0))
    WHERE num_nonnulls(unique_key) = 1;
CREATE INDEX IF NOT EXISTS done_jobs_cancelled ON {schema}.done_jobs (hashtextextended(queue, 0), kept_until, id) WHERE is_cancelled;
CREATE TABLE IF NOT EXISTS {schema}.workflow_policies (
    queue text COLLATE "C" NOT NULL,
    resume_priority bigint,
    free_group_on_wait boolean NOT NULL,
    PRIMARY KEY (queue)
) WITH (vacuum_truncate = false);

ALTER TABLE {schema}.jobs ADD COLUMN IF NOT EXISTS errors jsonb;
ALTER TABLE {schema}.dead_jobs ADD COLUMN IF NOT EXISTS errors jsonb;
ALTER TABLE {schema}.done_jobs ADD COLUMN IF NOT EXISTS errors jsonb;

CREATE TABLE IF NOT EXISTS {schema}.suspensions (
    run_id bigint NOT NULL,
    job bigint NOT NULL,
    -- The row only applies while the job has this claim count.
    claims bigint NOT NULL,
    -- The wait's number in `steps`.
    step bigint NOT NULL,
    suspended_at bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    name text COLLATE "C" NOT NULL,
    PRIMARY KEY (run_id)
) WITH (vacuum_truncate = false);
CREATE INDEX IF NOT EXISTS suspensions_by_time ON {schema}.suspensions (queue, suspended_at, run_id) WHERE num_nonnulls(queue) = 1;
CREATE INDEX IF NOT EXISTS suspensions_by_name ON {schema}.suspensions (queue, name, suspended_at, run_id) WHERE num_nonnulls(name) = 1;

CREATE TABLE IF NOT EXISTS {schema}.suspension_backfill (
    -- The workflow ids in (after_run, last_run] haven't been visited yet.
    after_run bigint NOT NULL,
    last_run bigint NOT NULL,
    -- Workflows to visit again, because their jobs were locked.
    skipped bigint[] NOT NULL,
    PRIMARY KEY (last_run)
) WITH (vacuum_truncate = false);
INSERT INTO {schema}.suspension_backfill
SELECT 0, run_id, ARRAY[]::bigint[] FROM {schema}.steps WHERE NOT EXISTS (SELECT FROM {schema}.suspension_backfill)
ORDER BY run_id DESC LIMIT 1;
CREATE OR REPLACE FUNCTION {schema}.should_backfill() RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    RETURN NOT current_setting('transaction_read_only')::boolean
        AND has_table_privilege(format('%I.suspension_backfill', {name}), 'UPDATE')
        AND (SELECT max(last_run) FROM {schema}.suspension_backfill) IS NOT NULL;
EXCEPTION WHEN insufficient_privilege THEN
    RETURN false;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.backfill_suspensions() RETURNS text LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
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
-- Run only one batch while the tables are locked. Opening a store runs the rest.
DO {quote}
BEGIN
    PERFORM {schema}.backfill_suspensions();
END
{quote};

-- The new tables get the owner and the grants of `jobs`, even if a superuser runs the migration.
DO {quote}
DECLARE
    jobs record;
    added text;
    granted record;
BEGIN
    SELECT relowner::regrole AS owner, coalesce(relacl, acldefault('r', relowner)) AS acl INTO jobs
    FROM pg_class WHERE oid = format('%I.jobs', {name})::regclass;
    FOREACH added IN ARRAY ARRAY['workflow_policies', 'suspensions', 'suspension_backfill'] LOOP
        BEGIN
            EXECUTE format('ALTER TABLE %I.%I OWNER TO %s', {name}, added, jobs.owner);
        EXCEPTION WHEN insufficient_privilege THEN
            -- The grants below still give that role access.
            NULL;
        END;
        FOR granted IN
            SELECT DISTINCT privilege_type AS privilege,
                CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
            FROM aclexplode(jobs.acl)
        LOOP
            -- Workers insert and delete suspensions, even if they aren't allowed to enqueue jobs.
            EXECUTE format('GRANT %s ON %I.%I TO %s', CASE
                WHEN granted.privilege = 'UPDATE' AND added <> 'workflow_policies' THEN 'SELECT, INSERT, UPDATE, DELETE'
                ELSE granted.privilege
            END, {name}, added, granted.role);
        END LOOP;
    END LOOP;
END
{quote};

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
    SELECT of_queue, name, greatest(number + 1, (date_part('epoch', clock_timestamp()) * 1000000)::bigint), ids[:100], least(coalesce(pg_sequence_last_value({job_ids}), start), places[101], (
        SELECT coalesce(place, id) FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at = (-9223372036854775808)::bigint
            AND coalesce(place, id) >= start ORDER BY 1 LIMIT 1
    )) FROM given CROSS JOIN LATERAL (
        SELECT array_agg(id ORDER BY place, id) AS ids, array_agg(place ORDER BY place, id) AS places FROM ((SELECT id, coalesce(place, id) AS place FROM {schema}.jobs
                WHERE queue = of_queue AND group_key = name AND joins_at IS NULL AND coalesce(place, id) >= start ORDER BY joins_at, 2 LIMIT 101)
                UNION ALL
                SELECT id, coalesce(place, id) FROM (SELECT * FROM {schema}.jobs WHERE id = ANY (listed) OFFSET 0) AS passed
                WHERE queue = of_queue AND group_key = name AND joins_at IS NULL AND coalesce(place, id) < start) AS open_jobs
    ) AS sorted;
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
            SELECT id AS job, nextval({job_ids}) AS number FROM locked WHERE is_free ORDER BY nth, place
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
CREATE OR REPLACE FUNCTION {schema}.take_group_heads(
    now bigint, of_queue text, most bigint, holds boolean, checks tid[], has_future_checks boolean
) RETURNS bigint[] LANGUAGE plpgsql AS {quote}
DECLARE
    heads bigint[];
BEGIN
    IF holds OR has_future_checks THEN
        PERFORM FROM (SELECT group_key AS name FROM {schema}.group_checks WHERE ctid = ANY (checks)) AS groups
        WHERE holds AND (
            SELECT true FROM {schema}.dead_jobs
            WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0)
                AND group_key = name AND queue IS NOT DISTINCT FROM of_queue LIMIT 1
        ) OR has_future_checks AND (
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
CREATE OR REPLACE FUNCTION {schema}.open_group_heads(now bigint, heads bigint[]) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    -- Both subqueries run once. The second saves copying the array for every row.
    UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775805, joins_at = NULL, opened_at = now,
        turn = (ARRAY(SELECT nextval({job_ids}) FROM unnest(heads)))[array_position((SELECT heads[:]), id)]
    WHERE id = ANY (heads);
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.opened_candidates(search_limit bigint, of_queue text, levels bigint[])
RETURNS bigint[] LANGUAGE plpgsql AS {quote}
BEGIN
    IF levels IS NULL THEN
        RETURN ARRAY(SELECT id FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true ORDER BY priority DESC, turn LIMIT search_limit);
    END IF;
    RETURN ARRAY(SELECT id FROM (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT id, priority, opened_at, turn FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, turn LIMIT search_limit)
                UNION ALL
                (SELECT id, priority, opened_at, turn FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority = levels.priority AND (turn) >= (levels.turn) ORDER BY turn LIMIT search_limit)
            ) AS first LIMIT search_limit) AS opened);
END
{quote};
GRANT EXECUTE ON FUNCTION {schema}.take_group_heads(bigint, text, bigint, boolean, tid[], boolean),
    {schema}.open_group_heads(bigint, bigint[]), {schema}.opened_candidates(bigint, text, bigint[]) TO PUBLIC;
CREATE OR REPLACE FUNCTION {schema}.expiring_candidates(now bigint, of_queue text, most bigint)
RETURNS TABLE (job_priority bigint, job_run_at bigint, job_id bigint) LANGUAGE plpgsql STABLE ROWS 10
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    budget int;
    best record;
BEGIN
    FOREACH budget IN ARRAY ARRAY[256, 4096] LOOP
            WITH RECURSIVE scanned AS MATERIALIZED (
                SELECT priority, run_at, id, queue = $2 AND expires_at > now AND (run_at <= now OR run_at <= created_at AND last_error IS NULL) AS is_hit
                FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND num_nonnulls(expires_at) = 1 AND (run_at > created_at)::int = 0 ORDER BY priority DESC, run_at, id LIMIT most + budget
            ),
            hits AS (SELECT priority, run_at, id FROM scanned WHERE is_hit LIMIT most)
            SELECT array_agg(priority) AS priorities, array_agg(run_at) AS run_ats, array_agg(id) AS ids,
                count(*) = most OR (SELECT count(*) FROM scanned) < most + budget AS is_complete
            INTO best FROM hits;
            EXIT WHEN best.is_complete;
WITH RECURSIVE pairs AS (
            (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND true
            ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)
            UNION ALL
            SELECT below.* FROM pairs CROSS JOIN LATERAL (
                SELECT * FROM ((SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND priority = pairs.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) < pairs.lifetime
            ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1) UNION ALL (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND priority < pairs.priority
            ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)) AS either ORDER BY priority DESC LIMIT 1
            ) AS below
        ),
        visited AS MATERIALIZED (SELECT * FROM pairs LIMIT budget / 16 + 1),
        hits AS (
            SELECT top.* FROM visited CROSS JOIN LATERAL (
                SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND queue = $2
                    AND priority = visited.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) = visited.lifetime
                    AND run_at >= CASE WHEN (greatest(least(now, 4611686018427387903), -4611686018427387904) - visited.lifetime) < (-2305843009213693952) THEN (-9223372036854775808)::bigint ELSE (greatest(least(now, 4611686018427387903), -4611686018427387904) - visited.lifetime) END
                    AND (run_at <= now OR run_at <= created_at AND last_error IS NULL) AND expires_at > now
                ORDER BY run_at, id LIMIT most
            ) AS top WHERE (SELECT count(*) FROM visited) <= budget / 16
        )
            SELECT array_agg(priority) AS priorities, array_agg(run_at) AS run_ats, array_agg(id) AS ids,
                (SELECT count(*) FROM visited) <= budget / 16 AS is_complete
            INTO best FROM hits;
            EXIT WHEN best.is_complete;
        END LOOP;
        IF best.is_complete THEN
            RETURN QUERY SELECT * FROM unnest(best.priorities, best.run_ats, best.ids);
        ELSE
            RETURN QUERY SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at <= created_at AND expires_at > now AND (run_at <= now OR run_at <= created_at AND last_error IS NULL) AND queue = $2 ORDER BY priority DESC, run_at, id LIMIT most;
        END IF;
    FOREACH budget IN ARRAY ARRAY[256, 4096] LOOP
            WITH RECURSIVE due AS MATERIALIZED (SELECT priority, run_at, id, expires_at FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND CASE WHEN expires_at IS NOT NULL THEN run_at > created_at END AND run_at <= now LIMIT budget + 1),
            hits AS (SELECT priority, run_at, id FROM due WHERE expires_at > now)
            SELECT array_agg(priority) AS priorities, array_agg(run_at) AS run_ats, array_agg(id) AS ids,
                (SELECT count(*) FROM due) <= budget AS is_complete
            INTO best FROM hits;
            EXIT WHEN best.is_complete;
WITH RECURSIVE heads AS (
            (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND num_nonnulls(expires_at) = 1 AND (run_at > created_at)::int = 1 ORDER BY priority DESC, run_at, id LIMIT 1)
            UNION ALL
            SELECT below.* FROM heads CROSS JOIN LATERAL (
                SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND num_nonnulls(expires_at) = 1 AND (run_at > created_at)::int = 1 AND priority < heads.priority ORDER BY priority DESC, run_at, id LIMIT 1
            ) AS below
        ),
        visited AS MATERIALIZED (SELECT * FROM heads LIMIT budget / 16 + 1),
        scanned AS MATERIALIZED (
            SELECT top.* FROM visited CROSS JOIN LATERAL (
                SELECT priority, run_at, id, queue = $2 AND expires_at > now AS is_hit FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND num_nonnulls(expires_at) = 1 AND (run_at > created_at)::int = 1
                    AND priority = visited.priority AND (run_at, id) >= (visited.run_at, visited.id) AND run_at <= now
                ORDER BY run_at, id LIMIT most + budget
            ) AS top WHERE visited.run_at <= now LIMIT most + budget
        ),
        hits AS (SELECT priority, run_at, id FROM scanned WHERE is_hit LIMIT most)
            SELECT array_agg(priority) AS priorities, array_agg(run_at) AS run_ats, array_agg(id) AS ids,
                count(*) = most
            OR (SELECT count(*) FROM scanned) < most + budget AND (SELECT count(*) FROM visited) <= budget / 16 AS is_complete
            INTO best FROM hits;
            EXIT WHEN best.is_complete;
WITH RECURSIVE pairs AS (
            (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND true
            ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)
            UNION ALL
            SELECT below.* FROM pairs CROSS JOIN LATERAL (
                SELECT * FROM ((SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND priority = pairs.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) < pairs.lifetime
            ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1) UNION ALL (SELECT priority, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) AS lifetime FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND priority < pairs.priority
            ORDER BY priority DESC, (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) DESC, run_at, id LIMIT 1)) AS either ORDER BY priority DESC LIMIT 1
            ) AS below
        ),
        visited AS MATERIALIZED (SELECT * FROM pairs LIMIT budget / 16 + 1),
        hits AS (
            SELECT top.* FROM visited CROSS JOIN LATERAL (
                SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NOT NULL AND run_at > created_at AND queue = $2
                    AND priority = visited.priority AND (least(greatest(expires_at, -2305843009213693952), 2305843009213693952) - least(greatest(run_at, -2305843009213693952), 2305843009213693952)) = visited.lifetime
                    AND run_at >= CASE WHEN (greatest(least(now, 4611686018427387903), -4611686018427387904) - visited.lifetime) < (-2305843009213693952) THEN (-9223372036854775808)::bigint ELSE (greatest(least(now, 4611686018427387903), -4611686018427387904) - visited.lifetime) END
                    AND run_at <= now AND expires_at > now
                ORDER BY run_at, id LIMIT most
            ) AS top WHERE (SELECT count(*) FROM visited) <= budget / 16
        )
            SELECT array_agg(priority) AS priorities, array_agg(run_at) AS run_ats, array_agg(id) AS ids,
                (SELECT count(*) FROM visited) <= budget / 16 AS is_complete
            INTO best FROM hits;
            EXIT WHEN best.is_complete;
        END LOOP;
        IF best.is_complete THEN
            RETURN QUERY SELECT * FROM unnest(best.priorities, best.run_ats, best.ids);
        ELSE
            RETURN QUERY SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND CASE WHEN expires_at IS NOT NULL THEN run_at > created_at END AND coalesce(expires_at, 0) > now AND run_at <= now AND queue = $2 ORDER BY priority DESC, run_at, id LIMIT most;
        END IF;
END
{quote};
GRANT EXECUTE ON FUNCTION {schema}.expiring_candidates(bigint, text, bigint) TO PUBLIC;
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
    RETURN strpos(split_part(call_stack, 'fires_triggers()', 2), {inner_quote}{schema}.{inner_quote}) > 0;
END
{quote};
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
CREATE OR REPLACE FUNCTION {schema}.raise_for_groups() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    -- `require_run_control` passes a higher version in `due_at`.
    PERFORM {schema}.require_version(greatest(10, new.due_at));
    DELETE FROM {schema}.group_checks WHERE queue = '' AND group_key = new.group_key;
    RETURN NULL;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.require_staged_events() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    PERFORM {schema}.require_version(8);
    RETURN NULL;
END
{quote};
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
            RAISE SQLSTATE 'AK001';
        EXCEPTION WHEN SQLSTATE 'AK001' THEN
            NULL;
        END;
    END IF;
    PERFORM set_config(bucket, unlocked || entry, true);
    RETURN NULL;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.put_keyed_serializable(run {schema}.next_runs, taken_s bigint)
RETURNS bigint LANGUAGE plpgsql AS {quote}
DECLARE
    new_job bigint;
BEGIN
    -- Wait for the advisory lock, but only keep it if the insert succeeds.
    BEGIN
        PERFORM {schema}.lock_key(run.queue, run.key, true);
        RAISE SQLSTATE 'AK001';
    EXCEPTION WHEN SQLSTATE 'AK001' THEN
        NULL;
    END;
    INSERT INTO {schema}.unique_keys (queue, key, unique_for_s) VALUES (run.queue, run.key, taken_s)
    ON CONFLICT DO NOTHING RETURNING job INTO new_job;
    IF FOUND THEN
        PERFORM {schema}.lock_key(run.queue, run.key, NULL), {schema}.insert_run(run.created_at, new_job, run, NULL);
    END IF;
    RETURN new_job;
END
{quote};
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
CREATE OR REPLACE FUNCTION {schema}.wait_for_key_row(of_queue text, of_key text) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (SELECT xmax <> 0 FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key) IS NOT TRUE THEN
        RETURN false;
    END IF;
    BEGIN
        PERFORM FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key FOR SHARE;
        RAISE SQLSTATE 'AK001';
    EXCEPTION WHEN SQLSTATE 'AK001' THEN
        RETURN true;
    END;
END
{quote};
GRANT EXECUTE ON FUNCTION {schema}.put_keyed_serializable({schema}.next_runs, bigint),
    {schema}.put_keyed_rerun(bigint, {schema}.next_runs, bigint, bigint),
    {schema}.put_keyed_deferred(bigint, {schema}.next_runs, bigint, bigint, boolean, boolean, bigint),
    {schema}.wait_for_key_row(text, text) TO PUBLIC;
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
CREATE OR REPLACE FUNCTION {schema}.fit_claim(ids bigint[], max_bytes bigint, free_slots bigint)
RETURNS bigint[] LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off AS {quote}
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

CREATE OR REPLACE FUNCTION {schema}.insert_run(now bigint, job bigint, run {schema}.next_runs, joined bigint)
RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.jobs (id, unique_key, queue, payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers, group_key, place, claim_expires_at, joins_at, joined_at)
    OVERRIDING SYSTEM VALUE
    SELECT job, key, queue, payload, priority, run_at, created_at, expires_at, visibility_timeout_s, max_attempts, backoff_base_s, dead_letter_retention_s, backoff_max_s, headers, group_key, place, CASE WHEN group_key IS NOT NULL THEN 9223372036854775806 END,
        CASE WHEN group_key IS NOT NULL THEN CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END END, CASE WHEN group_key IS NOT NULL THEN joined END
    FROM (SELECT run.*) AS given;
    IF run.group_key IS NOT NULL THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT queue, group_key, CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END, greatest(run_at, created_at), coalesce(place, job)
        FROM (SELECT run.*) AS given WHERE {schema}.require_policies();
    END IF;
    -- The job may sort before a watermark, where claims start scanning.
    IF run.group_key IS NULL AND run.run_at < now OR run.expires_at <= now OR floor(date_part('epoch', clock_timestamp() - interval '20 ms')) > floor(date_part('epoch', statement_timestamp())) THEN
        PERFORM nextval({late_jobs});
    END IF;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.apply_note(of_queue text, of_key text) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    note {schema}.key_notes := {schema}.take_note(of_queue, of_key);
    has_changed boolean;
BEGIN
    IF note.job IS NULL THEN
        RETURN;
    END IF;
    SELECT wakes INTO has_changed FROM {schema}.put_keyed(
        note.run, CASE WHEN note.replaces THEN 'noted replace' ELSE 'noted run' END, note.unique_for_s,
        may_note => false, may_wake => false, longest_s => note.longest_s);
    -- A replacement already sent its wake when it was requested.
    IF has_changed AND note.may_wake AND NOT note.replaces AND pg_notification_queue_usage() < 0.9 THEN
        PERFORM pg_notify({channel}, '00000000q' || of_queue);
    END IF;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.hold_job(job bigint, of_queue text, of_key text) RETURNS boolean
LANGUAGE plpgsql AS {quote}
DECLARE
    has_key_lock boolean := CASE WHEN current_setting('transaction_isolation') = 'read committed' AND current_setting('session_replication_role') <> 'replica' THEN {schema}.lock_key(of_queue, of_key, false) ELSE false END;
    deadline timestamptz := clock_timestamp() + interval '250 ms';
    is_pending boolean;
BEGIN
    WHILE has_key_lock IS NOT FALSE LOOP
        PERFORM FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR NO KEY UPDATE SKIP LOCKED;
        IF FOUND THEN
            RETURN true;
        END IF;
        EXIT WHEN current_setting('alkstore.met_held_job', true) = 'yes'
            OR NOT EXISTS (SELECT FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true));
        IF clock_timestamp() > deadline THEN
            PERFORM set_config('alkstore.met_held_job', 'yes', true);
        END IF;
        PERFORM pg_sleep(0.002);
    END LOOP;
    -- Wait for any cancel in progress, then release the lock.
    BEGIN
        PERFORM FROM {schema}.jobs WHERE id = job AND coalesce(NOT has_begun, claim_expires_at IN (9223372036854775805, 9223372036854775806), true) FOR KEY SHARE;
        is_pending := FOUND;
        RAISE SQLSTATE 'AK001';
    EXCEPTION WHEN SQLSTATE 'AK001' THEN
        RETURN is_pending;
    END;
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
        INSERT INTO {schema}.dead_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, errors, progress, fan_in, last_error, died_at, purge_at)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, errors, progress, fan_in, 'expired', now,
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
CREATE OR REPLACE FUNCTION {schema}.end_gated(now bigint, job {schema}.jobs, is_done boolean)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    IF job.group_key IS NOT NULL THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        VALUES (job.queue, job.group_key, (-9223372036854775808)::bigint, now, 9223372036854775807);
    END IF;
    IF is_done THEN
        INSERT INTO {schema}.done_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, errors, last_error, done_at, kept_until)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, errors, last_error, now, now + least(keep_done_s, 9223372036854775807 - greatest(now, 0))
        FROM (SELECT job.*) AS done JOIN {schema}.policies USING (queue) WHERE keep_done_s IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.ack_gated(
    now bigint, of_queue text, job bigint, claims bigint, purges bigint, OUT has_ended boolean, OUT wakes boolean
) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    name text;
    was_opened boolean;
BEGIN
    DELETE FROM {schema}.jobs WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND coalesce(claim_expires_at, (-9223372036854775808)::bigint) >= now AND worker_id IS NOT NULL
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
        IF (CASE WHEN NOT EXISTS (SELECT FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at IS NOT NULL) THEN pg_try_advisory_xact_lock_shared(hashtextextended({name} || ' queue ' || of_queue, 0)) END) THEN
            wakes := EXISTS (SELECT FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at IS NOT NULL);
        END IF;
    END IF;
    IF wakes THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        VALUES (of_queue, name, (-9223372036854775808)::bigint, now, 9223372036854775807);
    END IF;
END
{quote};
GRANT EXECUTE ON FUNCTION {schema}.ack_gated(bigint, text, bigint, bigint, bigint) TO PUBLIC;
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
    SELECT number, name, kind, fan_in, (SELECT CASE WHEN steps.kind <> 'retry' AND (
                SELECT true FROM {schema}.steps AS other WHERE other.run_id = request.run_id AND other.kind = 'cancelled' LIMIT 1
            ) IS NULL THEN sent_at END
            FROM {schema}.signals AS request WHERE request.run_id = steps.run_id AND request.number < 0
            ORDER BY request.number DESC LIMIT 1) IS NOT NULL AS must_cancel
    INTO wait FROM {schema}.steps WHERE run_id = this AND suspended_by = live.claims
    ORDER BY number DESC LIMIT 1;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    INSERT INTO {schema}.suspensions AS stored VALUES (this, job, live.claims, wait.number, now, live.queue, wait.name)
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
CREATE OR REPLACE FUNCTION {schema}.find_job(
    job bigint, OUT live {schema}.jobs, OUT dead {schema}.dead_jobs, OUT done {schema}.done_jobs
) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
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
            VALUES (of_queue, '', CASE WHEN state.waits OR state.run_id IS NOT NULL THEN 0 ELSE 1 END, now, checked_id);
        END IF;
    END LOOP;
    FOREACH checked_id IN ARRAY coalesce(runs, '{}') LOOP
        CONTINUE WHEN {schema}.follow_run(now, checked_id);
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        VALUES (of_queue, '', 0, now, checked_id);
    END LOOP;
    RETURN has_more;
END
{quote};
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
                AND next_claim_us >= coalesce(rated_from, (-9223372036854775808)::bigint) AND queue IS NOT DISTINCT FROM rate.queue
            ORDER BY next_claim_us LIMIT 4096
        )) RETURNING group_key, ctid
    ), checks AS (
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT rate.queue, group_key, (-9223372036854775808)::bigint, div(now_us, 1000000), 9223372036854775807 FROM allowed
    )
    SELECT array_agg(ctid::text) INTO due FROM allowed;
    RETURN due;
END
{quote};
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

-- Recreate the other trigger functions, which `pg_dump --table` omits.
CREATE OR REPLACE FUNCTION {schema}.count_late_job() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM nextval(format('%I.late_jobs_seq', tg_table_schema)::regclass);
    RETURN NULL;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.commit_notes() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    PERFORM {schema}.apply_notes(false) FROM {schema}.key_notes
    WHERE writer = new.writer AND queue = new.queue AND key = new.key AND number = new.number;
    RETURN NULL;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.leave_run() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS {quote}
DECLARE
    now bigint := floor(date_part('epoch', clock_timestamp()));
BEGIN
    DELETE FROM {schema}.suspensions WHERE run_id = old.run_id AND job = old.id;
    IF current_setting('transaction_isolation') = 'read committed' THEN
        PERFORM {schema}.forget_run(now, old.run_id);
    ELSE
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        VALUES (old.queue, '', 1, now, old.run_id);
    END IF;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.commit_notes(), {schema}.leave_run(), {schema}.raise_for_groups(),
    {schema}.require_staged_events() FROM PUBLIC;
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
    PERFORM {schema}.insert_run(new.died_at, nextval({job_ids}), ROW(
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
CREATE OR REPLACE FUNCTION {schema}.free_group() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    VALUES (old.queue, old.group_key, (-9223372036854775808)::bigint, floor(date_part('epoch', clock_timestamp())), 9223372036854775807);
    RETURN NULL;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.check_fan_in() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
    VALUES (old.queue, '', (-9223372036854775808)::bigint, floor(date_part('epoch', clock_timestamp())), old.fan_in);
    RETURN NULL;
END
{quote};

-- The schema's other triggers. This file can be run repeatedly.
--
-- A deferred trigger's function must be SECURITY DEFINER with a fixed `search_path`, because the
-- transaction may have switched to an unprivileged role by the time it commits.

-- Constraint triggers don't support OR REPLACE.
DO {quote}
DECLARE
    existing record;
BEGIN
    FOR existing IN
        SELECT tgname, relname FROM pg_trigger JOIN pg_class ON pg_class.oid = tgrelid
        WHERE relnamespace = quote_ident({name})::regnamespace AND (relname, tgname) IN (
            ('key_notes', 'note_commits'), ('jobs', 'live_run_gone'), ('dead_jobs', 'dead_run_gone'),
            ('done_jobs', 'done_run_gone'), ('group_checks', 'first_group'),
            ('fan_ins', 'fan_in_added'), ('steps', 'step_added'), ('signals', 'signal_added')
        )
    LOOP
        EXECUTE format('DROP TRIGGER %I ON %I.%I', existing.tgname, {name}, existing.relname);
    END LOOP;
END
{quote};

-- Applies deferred changes to unique jobs. A session in the replica role never defers any.
CREATE CONSTRAINT TRIGGER note_commits AFTER INSERT ON {schema}.key_notes INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION {schema}.commit_notes();

-- Detects jobs that become pending before a watermark. Watermarks lag the clock by over 20 ms, and
-- don't advance while a claim holds the table lock that it took at `alkstore.jobs_locked_ms`.
CREATE OR REPLACE TRIGGER late_job AFTER UPDATE OF run_at, released ON {schema}.jobs
    FOR EACH ROW WHEN (new.claim_expires_at IS NULL AND least(new.run_at, new.expires_at) <= (coalesce(
        nullif(current_setting('alkstore.jobs_locked_ms', true), '')::bigint, floor(1000 * date_part('epoch', clock_timestamp()))::bigint
    ) - 20) / 1000 - (new.run_at > new.created_at)::int AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.count_late_job();

-- A dead job may need a notice. Deleting it may unblock its group or finish its fan-in.
CREATE OR REPLACE TRIGGER death_leaves_notice AFTER INSERT ON {schema}.dead_jobs
    FOR EACH ROW WHEN ({schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.leave_notice();
CREATE OR REPLACE TRIGGER grouped_dead_job_gone AFTER DELETE ON {schema}.dead_jobs
    FOR EACH ROW WHEN (old.group_key IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.free_group();
CREATE OR REPLACE TRIGGER dead_follow_up_gone AFTER DELETE ON {schema}.dead_jobs
    FOR EACH ROW WHEN (old.fan_in IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.check_fan_in();

-- These delete a workflow's steps and signals with its job.
CREATE CONSTRAINT TRIGGER live_run_gone AFTER DELETE ON {schema}.jobs INITIALLY DEFERRED
    FOR EACH ROW WHEN (old.run_id IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.leave_run();
CREATE CONSTRAINT TRIGGER dead_run_gone AFTER DELETE ON {schema}.dead_jobs INITIALLY DEFERRED
    FOR EACH ROW WHEN (old.run_id IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.leave_run();
CREATE CONSTRAINT TRIGGER done_run_gone AFTER DELETE ON {schema}.done_jobs INITIALLY DEFERRED
    FOR EACH ROW WHEN (old.run_id IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.leave_run();

-- These raise the schema version when a feature is first configured.
CREATE OR REPLACE TRIGGER schedule_backoff AFTER INSERT OR UPDATE OF backoff_max_s ON {schema}.schedules
    FOR EACH ROW WHEN (new.backoff_max_s IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(6);
CREATE OR REPLACE TRIGGER policy_added AFTER INSERT ON {schema}.policies
    FOR EACH ROW WHEN ({schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(10);
CREATE OR REPLACE TRIGGER schedule_masked AFTER INSERT OR UPDATE OF masked_next_at ON {schema}.schedules
    FOR EACH ROW WHEN (new.masked_next_at IS NOT NULL AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(11);
CREATE OR REPLACE TRIGGER schedule_rules AFTER INSERT OR UPDATE OF catch_up, skips_while_live ON {schema}.schedules
    FOR EACH ROW WHEN ((new.skips_while_live OR new.zone IS NULL AND new.catch_up IS NOT NULL) AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(18);
CREATE OR REPLACE TRIGGER death_notices_added AFTER INSERT ON {schema}.death_notices
    FOR EACH ROW WHEN ({schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(19);
CREATE OR REPLACE TRIGGER group_rate_added AFTER INSERT ON {schema}.group_rates
    FOR EACH ROW WHEN ({schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(20);
CREATE OR REPLACE TRIGGER workflow_policy_added AFTER INSERT ON {schema}.workflow_policies
    FOR EACH ROW WHEN ({schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(25);

-- These raise it in the application's transactions, so they only lock the version row at commit.
CREATE CONSTRAINT TRIGGER first_group AFTER INSERT ON {schema}.group_checks INITIALLY DEFERRED
    FOR EACH ROW WHEN (new.queue = '' AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_for_groups();
CREATE CONSTRAINT TRIGGER fan_in_added AFTER INSERT ON {schema}.fan_ins INITIALLY DEFERRED
    FOR EACH ROW WHEN ({schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(20);
CREATE CONSTRAINT TRIGGER step_added AFTER INSERT ON {schema}.steps INITIALLY DEFERRED
    FOR EACH ROW WHEN (new.number = 1 AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(21);
CREATE CONSTRAINT TRIGGER signal_added AFTER INSERT ON {schema}.signals INITIALLY DEFERRED
    FOR EACH ROW WHEN ({schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.raise_version(21);

-- By default, `session_replication_role = replica` disables a trigger. Let `fires_triggers` decide
-- instead. That has to happen in WHEN, because a replication worker may not be allowed to queue a
-- deferred trigger.
DO {quote}
DECLARE
    guarded record;
BEGIN
    FOR guarded IN
        SELECT tgname, tgrelid FROM pg_trigger JOIN pg_depend ON classid = 'pg_trigger'::regclass AND objid = pg_trigger.oid
        WHERE refclassid = 'pg_proc'::regclass AND refobjid = format('%I.fires_triggers()', {name})::regprocedure
            AND (SELECT relnamespace FROM pg_class WHERE oid = tgrelid) = quote_ident({name})::regnamespace
    LOOP
        EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I', guarded.tgrelid::regclass, guarded.tgname);
    END LOOP;
END
{quote};

-- The next migration updates the column's default, which needs a lock on this table.
UPDATE {schema}.schema_version SET revision = 23;
