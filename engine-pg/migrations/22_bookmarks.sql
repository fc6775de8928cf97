-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('group_checks jobs schema_version', ' '))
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

-- Checks are numbered, so that a claim can begin at a watermark. `first_place` is the least place of the jobs whose arrival a
-- check follows; null stands for any.
ALTER TABLE {schema}.group_checks ALTER id SET DEFAULT lpad(to_hex(nextval({job_ids})), 32, '0')::uuid, ADD first_place bigint;
DROP INDEX {schema}.group_checks_due;
CREATE INDEX group_checks_due ON {schema}.group_checks (hashtextextended(queue, 0), due_at, id);

-- What claims know beside an old snapshot: of a group its first place, and with an empty group_key the rest, of the queue. A change
-- replaces the row by one with a greater number, so that a reader passes no earlier one.
CREATE TABLE {schema}.bookmarks (
    number bigint NOT NULL,
    place bigint,
    policy_xmin xid,
    queue text COLLATE "C" NOT NULL,
    group_key text COLLATE "C" NOT NULL,
    next_claim_us numeric,
    rated_from numeric,
    jobs bigint[],
    writers text[],
    PRIMARY KEY (queue, group_key, number)
) WITH (vacuum_truncate = false);

-- A delayed job that becomes due in this second is not before any watermark, whose time lags by more than 20 ms. A claim tells since when
-- it holds watermarks back.
CREATE OR REPLACE TRIGGER late_job AFTER UPDATE OF run_at, released ON {schema}.jobs FOR EACH ROW
    WHEN (new.claim_expires_at IS NULL AND least(new.run_at, new.expires_at) <= (coalesce(
        nullif(current_setting('alkstore.jobs_locked_ms', true), '')::bigint, floor(1000 * date_part('epoch', clock_timestamp()))::bigint
    ) - 20) / 1000 - (new.run_at > new.created_at)::int)
    EXECUTE FUNCTION {schema}.count_late_job();

-- A role that may use the jobs may use this table too.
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
        EXECUTE format('GRANT %1$s ON %2$I.bookmarks TO %3$s',
            granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

DROP FUNCTION IF EXISTS {schema}.open_groups(bigint, text, bigint, boolean, bigint), {schema}.follow_fan_ins(bigint, text),
    {schema}.check_rated_groups(numeric, {schema}.group_rates), {schema}.claim_bounded(bigint, text, text[], bigint[], bigint, int);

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
    -- The job may be before a position from which claims scan.
    IF run.group_key IS NULL AND run.run_at < now OR run.expires_at <= now OR floor(date_part('epoch', clock_timestamp() - interval '20 ms')) > floor(date_part('epoch', statement_timestamp())) THEN
        PERFORM nextval({late_jobs});
    END IF;
END
{quote};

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
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        VALUES (run.queue, its_group, (-9223372036854775808)::bigint, run.created_at, 9223372036854775807);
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
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
        SELECT queue, group_key, due_at, since, fan_in FROM {schema}.check_members(now, ARRAY[ended.member_of]);
    ELSIF ended.fan_in IS NOT NULL THEN
        INSERT INTO {schema}.group_checks VALUES (of_queue, '', 1, now, DEFAULT, ended.fan_in);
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
                    AND num_nonnulls(unique_key, group_key, member_of, fan_in) = 0
                FOR UPDATE SKIP LOCKED
            ) AS locked GROUP BY job
        ), acked AS (DELETE FROM {schema}.jobs WHERE id = ANY (ARRAY(SELECT job FROM held)))
        SELECT nth FROM held;
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.join_group(job bigint, name text, first_id bigint)
RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
BEGIN
    WITH parked AS (
        UPDATE {schema}.jobs SET group_key = name, place = coalesce(first_id, place),
            claim_expires_at = 9223372036854775806, turn = NULL, joins_at = CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END
        WHERE id = job RETURNING queue, group_key, joins_at, greatest(run_at, created_at), coalesce(place, id)
    )
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    SELECT * FROM parked WHERE {schema}.require_policies();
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
        SELECT array_agg(id ORDER BY place, id) AS ids, array_agg(place ORDER BY place, id) AS places FROM (SELECT id, turn, coalesce(place, id) AS place FROM {schema}.jobs
                WHERE queue = of_queue AND group_key = name AND joins_at IS NULL AND coalesce(place, id) >= start
                UNION ALL
                SELECT id, turn, place FROM (
                    SELECT id, turn, coalesce(place, id) AS place, group_key, joins_at FROM {schema}.jobs WHERE id = ANY (listed) OFFSET 0
                ) AS passed WHERE group_key = name AND joins_at IS NULL AND place < start) AS open_jobs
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
    to_mark jsonb;
BEGIN
    FOR round IN 1..40 LOOP
        due := ARRAY(SELECT found.* FROM (VALUES ((-9223372036854775808)::bigint, -1), (0, 0), (1, 9223372036854775807)) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT group_key FROM {schema}.group_checks WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND num_nonnulls(fan_in, run_id) = 0
                    AND (due_at, id) >= (first_due, first_check) AND due_at <= least(last_due, now)
                ORDER BY due_at, id LIMIT 128
            ) AS found LIMIT 128);
        EXIT WHEN due = '{}';
        is_rated := EXISTS (SELECT FROM {schema}.group_rates WHERE queue = of_queue);
        WITH taken AS (
            -- Also the checks for later times, whose jobs may have gone. The one that is needed is inserted again.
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
                ELSE least(128, greatest(0, most - counted.open_jobs))
            END, CASE WHEN is_rated THEN greatest(0,
                coalesce((SELECT allowed FROM {schema}.rated_groups WHERE queue = of_queue AND group_key = name), 1) - counted.turns
            ) END) AS room
            FROM groups CROSS JOIN LATERAL (
                SELECT count(*) AS open_jobs, count(turn) AS turns FROM (SELECT id, turn, coalesce(place, id) AS place FROM {schema}.jobs
                WHERE queue = of_queue AND group_key = name AND joins_at IS NULL AND coalesce(place, id) >= start
                UNION ALL
                SELECT id, turn, place FROM (
                    SELECT id, turn, coalesce(place, id) AS place, group_key, joins_at FROM {schema}.jobs WHERE id = ANY (listed) OFFSET 0
                ) AS passed WHERE group_key = name AND joins_at IS NULL AND place < start) AS open_jobs WHERE most IS NOT NULL OR is_rated
            ) AS counted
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
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            SELECT of_queue, name, min(joins_at), greatest(min(joins_at), now), 9223372036854775807 FROM next
            WHERE joins_at > now OR nth = 128 AND id IN (SELECT job FROM turns) GROUP BY name
        )
        SELECT count(*) FILTER (WHERE is_free), blocked || array_agg(DISTINCT name) FILTER (WHERE NOT is_free),
            skipped || array_agg(id) FILTER (WHERE NOT is_locked), (
                -- A bookmark must go back for an earlier job. It may go forward, which one job in sixteen pays for.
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

CREATE OR REPLACE FUNCTION {schema}.free_group() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    VALUES (old.queue, old.group_key, (-9223372036854775808)::bigint, floor(date_part('epoch', clock_timestamp())), 9223372036854775807);
    RETURN NULL;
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
        RETURN NEXT ROW(its_queue, '', (-9223372036854775808)::bigint, now, NULL, this, NULL, NULL)::{schema}.group_checks;
        IF pg_notification_queue_usage() < 0.9 THEN
            PERFORM pg_notify({channel}, '00000000q' || its_queue);
        END IF;
    END LOOP;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.follow_fan_ins(now bigint, of_queue text, first_check uuid, is_held boolean) RETURNS boolean
LANGUAGE plpgsql AS {quote}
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
        DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY(SELECT found.* FROM (VALUES ((-9223372036854775808)::bigint, -1), (0, 0), (1, 9223372036854775807)) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT ctid FROM {schema}.group_checks WHERE queue = of_queue AND group_key = ''
                    AND (due_at, id) >= (first_due, first_check) AND due_at <= least(last_due, NULL)
                ORDER BY due_at, id LIMIT 1024
            ) AS found LIMIT 1024)) RETURNING fan_in, run_id, due_at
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
            -- One with a place has joined its group before: it was requeued, or copied. Beside an old snapshot one without a group
            -- counts as delayed, as in `wake_run`.
            UPDATE {schema}.jobs SET claim_expires_at = NULL, run_at = CASE WHEN place IS NULL THEN greatest(run_at, now) ELSE run_at END,
                created_at = CASE WHEN is_held AND group_key IS NULL THEN least(created_at, now - 1) ELSE created_at END,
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
    IF NOT FOUND THEN
        UPDATE {schema}.bookmarks SET next_claim_us = NULL WHERE queue = given.queue AND group_key = '';
    END IF;
    given.next_claim_us := coalesce(stored.next_claim_us, 0);
    INSERT INTO {schema}.policies SELECT given.*
    WHERE num_nonnulls(given.keep_done_s, given.claim_limit, given.interval_us, given.group_limit) > 0;
    IF (given.group_limit, given.hold_on_dead) IS DISTINCT FROM (stored.group_limit, stored.hold_on_dead IS TRUE) THEN
        PERFORM {schema}.check_groups(now, given.queue);
    END IF;
    IF given.interval_us IS NULL THEN
        PERFORM {schema}.set_group_rate(now, ROW(given.queue, NULL, NULL, NULL, NULL));
    END IF;
    RETURN true;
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
        INSERT INTO {schema}.done_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, last_error, done_at, kept_until)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, run_id, last_error, now, now + least(keep_done_s, 9223372036854775807 - greatest(now, 0))
        FROM (SELECT job.*) AS done JOIN {schema}.policies USING (queue) WHERE keep_done_s IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.check_rated_groups(now_us numeric, rate {schema}.group_rates, rated_from numeric)
RETURNS text[] LANGUAGE plpgsql AS {quote}
DECLARE
    latest numeric := now_us + rate.interval_us + rate.tolerance_us;
    due text[];
BEGIN
    -- The clock was set back, or the rate was raised.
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
        )) RETURNING group_key
    ), checks AS (
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT rate.queue, group_key, (-9223372036854775808)::bigint, div(now_us, 1000000), 9223372036854775807 FROM allowed
    )
    SELECT array_agg(group_key) INTO due FROM allowed;
    RETURN due;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.park_retries(now bigint, ids bigint[]) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    WITH parked AS (
        UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775806, joins_at = (-9223372036854775808)::bigint, run_at = least(run_at, created_at)
        WHERE id = ANY (ARRAY(
            SELECT id FROM unnest(ids) AS candidate CROSS JOIN LATERAL (
                SELECT id FROM {schema}.jobs WHERE id = candidate AND num_nulls(claim_expires_at) > num_nulls(group_key)
                    AND (run_at <= now OR run_at <= created_at AND last_error IS NULL)
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS locked
        )) RETURNING queue, group_key, coalesce(place, id) AS place
    )
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    SELECT queue, group_key, (-9223372036854775808)::bigint, now, min(place) FROM parked GROUP BY queue, group_key;
    RETURN FOUND;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.drop_bookmarks(bookmark {schema}.bookmarks) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF (SELECT coalesce(max(age), 0)::bigint FROM (
         SELECT pid, greatest(age(backend_xmin), age(backend_xid)), xact_start FROM pg_stat_activity
         WHERE coalesce(datname = current_database(), true)
             AND coalesce(backend_xmin, backend_xid) IS NOT NULL
             AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
         UNION ALL
         SELECT NULL, age(xmin), NULL FROM pg_replication_slots
         UNION ALL
         SELECT NULL, age(transaction), prepared FROM pg_prepared_xacts WHERE database = current_database()
     ) AS holders (pid, age, since)) >= 100 THEN
        RETURN false;
    END IF;
    DELETE FROM {schema}.bookmarks WHERE queue = bookmark.queue;
    UPDATE {schema}.policies SET next_claim_us = bookmark.next_claim_us WHERE queue = bookmark.queue AND next_claim_us <> bookmark.next_claim_us;
    RETURN true;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.claim_bounded(
    clock_offset bigint, of_queue text, workers text[], totals bigint[], max_bytes bigint, done int,
    starts bigint[], levels bigint[], is_held boolean
) RETURNS TABLE (job {schema}.jobs, step int, has_policy boolean, is_limited boolean) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET lock_timeout = '100ms' AS {quote}
DECLARE
    policy record;
    bookmark {schema}.bookmarks;
    has_bookmarks boolean;
    claims bigint[];
    writers text[];
    first_check uuid;
    group_rate {schema}.group_rates;
    due text[];
    may_open boolean := true;
    state record;
    now bigint;
    now_us numeric;
    first_us numeric;
    next_us numeric;
    allowed bigint := least(totals[cardinality(totals)], 1000000);
    reach bigint;
    others bigint[];
    merged bigint[];
    picked bigint[] := '{}';
    locked_at timestamptz;
BEGIN
    -- Watermarks from now on wait for this transaction. So the jobs that it makes due are not late, however long that takes.
    LOCK TABLE {schema}.jobs IN ROW EXCLUSIVE MODE;
    locked_at := clock_timestamp();
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || of_queue, 0));
    -- So low an offset holds the microsecond of a test's stopped clock.
    now_us := CASE WHEN clock_offset < -4611686018427387904 THEN clock_offset + 9223372036854775807
        ELSE (extract(epoch FROM clock_timestamp()) + clock_offset) * 1000000 END;
    now := div(now_us, 1000000);
    IF clock_offset < -4611686018427387904 THEN
        -- The parts that it shares with the engine's statements add the offset to the time of the statement.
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
    IF NOT is_limited AND policy.group_limit IS NULL AND done < 1 THEN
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
    IF EXISTS (SELECT found.* FROM (VALUES ((-9223372036854775808)::bigint, -1), (0, 0), (1, 9223372036854775807)) AS ranges (first_due, last_due) CROSS JOIN LATERAL (
                SELECT  FROM {schema}.group_checks WHERE queue = of_queue AND group_key = ''
                    AND (due_at, id) >= (first_due, first_check) AND due_at <= least(last_due, NULL)
                ORDER BY due_at, id LIMIT 1
            ) AS found) THEN
        PERFORM set_config('alkstore.jobs_locked_ms', floor(1000 * date_part('epoch', locked_at))::bigint::text, true);
        -- Until it has caught up no group opens a job, which might pass a follow-up. The second of the statement is the one
        -- by which the jobs are picked below, so that a job which becomes ready here is among them.
        may_open := NOT {schema}.follow_fan_ins(floor(date_part('epoch', statement_timestamp()))::bigint + clock_offset, of_queue, first_check, has_bookmarks);
        IF NOT coalesce(starts::bigint[] <> '{}' AND starts[1] = coalesce(pg_sequence_last_value({late_jobs}::regclass), 0) AND starts[2] = (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint AND starts[3] <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint), false) THEN
        starts := NULL;
        levels := NULL;
    END IF;
    first_check := lpad(to_hex((coalesce(starts[7], 0))::bigint), 32, '0')::uuid;
    END IF;
    SELECT EXISTS (SELECT FROM {schema}.paused_queues WHERE queue = of_queue) AS is_paused,
        EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at < now AND claim_expires_at >= coalesce(starts[5], (-9223372036854775808)::bigint))
            OR EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at <= now AND expires_at >= coalesce(starts[6], (-9223372036854775808)::bigint)) AS is_overdue,
        EXISTS (SELECT FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND expires_at IS NOT NULL AND expires_at > now) AS has_expiring,
        ARRAY(SELECT id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) AND run_at >= coalesce(starts[4], (-9223372036854775808)::bigint) ORDER BY run_at, priority, id LIMIT 16) AS delayed
    INTO state;
    IF state.is_paused THEN
        RETURN;
    ELSIF state.is_overdue AND done < 2 THEN
        step := 2;
        RETURN NEXT;
        RETURN;
    END IF;

    IF policy.claim_limit IS NOT NULL THEN
        claims := CASE WHEN bookmark.policy_xmin = policy.xmin THEN bookmark.jobs END;
        IF claims IS NULL AND (is_held OR has_bookmarks) THEN
            -- A plain claim may have missed the policy. So the list waits for the transactions that were open at its first count.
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
            due := {schema}.check_rated_groups(now_us, group_rate, bookmark.rated_from);
        END IF;
    END IF;
    -- Under a rate of groups, retries return to their places first.
    IF may_open AND (group_rate.claims IS NULL OR allowed < 1) THEN
        PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed, first_check, has_bookmarks);
    END IF;

    -- Each further round looks past jobs that transactions have locked.
    reach := allowed + 2;
    WHILE cardinality(picked) < allowed AND reach < 8 * allowed + 100000 LOOP
        -- The search of all indexes takes long to start, so a few delayed jobs are sorted in without it.
        IF state.has_expiring OR cardinality(state.delayed) = 16 THEN
            others := ARRAY(WITH RECURSIVE ready_priorities AS (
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
                 AND (run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) OR run_at <= created_at AND last_error IS NULL) AND (run_at, id) >= (ready_priorities.run_at, ready_priorities.id) ORDER BY run_at, id LIMIT least(reach, 1000000) + 64) AS top
             LIMIT least(reach, 1000000) + 64
         ),
         due AS MATERIALIZED (
             SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at > created_at AND run_at <= (floor(date_part('epoch', statement_timestamp()))::bigint + $1::bigint) AND run_at >= coalesce(starts[4], (-9223372036854775808)::bigint)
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
                    (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, run_at, id LIMIT reach)
                UNION ALL
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority = levels.priority AND (run_at, id) >= (levels.run_at, levels.id) ORDER BY run_at, id LIMIT reach)
            ) AS first LIMIT reach)
                    UNION ALL
                    SELECT priority, run_at, id FROM {schema}.jobs WHERE id = ANY (state.delayed) AND num_nulls(claim_expires_at) = 1
                ) AS pending ORDER BY priority DESC, run_at, id LIMIT reach
            );
        ELSE
            others := ARRAY(SELECT id FROM (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, run_at, id LIMIT reach)
                UNION ALL
                (SELECT priority, run_at, id FROM {schema}.jobs WHERE hashtextextended(queue, 0) = hashtextextended($2::text COLLATE "C", 0) AND claim_expires_at IS NULL AND expires_at IS NULL AND run_at <= created_at AND true AND priority = levels.priority AND (run_at, id) >= (levels.run_at, levels.id) ORDER BY run_at, id LIMIT reach)
            ) AS first LIMIT reach) AS ready);
        END IF;
        IF may_open AND group_rate.claims IS NOT NULL THEN
            IF (CASE WHEN others <> '{}' THEN {schema}.park_retries(now, others) END) OR reach = allowed + 2 THEN
                PERFORM {schema}.open_groups(now, of_queue, policy.group_limit, policy.hold_on_dead IS TRUE, allowed, first_check, has_bookmarks);
            END IF;
        END IF;
        merged := ARRAY(
            SELECT id FROM (
                SELECT id, priority, run_at, 0 AS turn FROM {schema}.jobs
                WHERE id = ANY (others) AND (group_rate.claims IS NULL OR group_key IS NULL)
                UNION ALL
                (SELECT first.* FROM (SELECT numbers[at + 1] AS lowest, numbers[at + 2] AS highest, numbers[at + 3] AS priority, numbers[at + 4] AS run_at, numbers[at + 5] AS id, numbers[at + 6] AS turn FROM coalesce(levels, ARRAY[(-9223372036854775808)::bigint, 9223372036854775807]) AS numbers, generate_series(0, cardinality(numbers) - 1, 6) AS at) AS levels CROSS JOIN LATERAL (
                (SELECT id, priority, opened_at, turn FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority >= levels.lowest AND priority <= levels.highest ORDER BY priority DESC, turn LIMIT reach)
                UNION ALL
                (SELECT id, priority, opened_at, turn FROM {schema}.jobs WHERE queue = $2 AND turn IS NOT NULL AND true AND priority = levels.priority AND (turn) >= (levels.turn) ORDER BY turn LIMIT reach)
            ) AS first LIMIT reach)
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
        EXIT WHEN greatest(cardinality(others), cardinality(merged)) < reach;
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
    next_us := CASE WHEN picked <> '{}' OR first_us < policy.next_claim_us THEN first_us + cardinality(picked)::numeric * policy.interval_us END;
    IF is_held AND NOT has_bookmarks OR has_bookmarks AND (
        next_us IS NOT NULL OR group_rate.claims IS NOT NULL
        OR claims IS NOT NULL AND (picked <> '{}' OR bookmark.jobs IS NULL OR bookmark.policy_xmin <> policy.xmin)
    ) THEN
        WITH earlier AS (DELETE FROM {schema}.bookmarks WHERE queue = of_queue AND group_key = '' AND number = bookmark.number)
        INSERT INTO {schema}.bookmarks (queue, group_key, number, policy_xmin, writers, jobs, next_claim_us, rated_from)
        VALUES (of_queue, '', greatest(bookmark.number + 1, (date_part('epoch', clock_timestamp()) * 1000000)::bigint), policy.xmin, writers,
            CASE WHEN writers IS NULL AND cardinality(claims) <= 1000 THEN claims || picked END, coalesce(next_us, policy.next_claim_us),
            -- Each group that was due has been charged or forgotten.
            CASE WHEN coalesce(cardinality(due), 0) < 4096 THEN now_us - group_rate.tolerance_us END);
    ELSIF next_us IS NOT NULL THEN
        UPDATE {schema}.policies SET next_claim_us = next_us WHERE queue = of_queue;
    END IF;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.claim_gated(
    clock_offset bigint, of_queue text, workers text[], totals bigint[], done int
) RETURNS TABLE (job {schema}.jobs, step int, has_policy boolean, is_limited boolean) LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN QUERY SELECT * FROM {schema}.claim_bounded(clock_offset, of_queue, workers, totals, NULL, done, NULL, NULL, false);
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
        -- After an update here, the caller's statement could not change the row.
        INSERT INTO {schema}.offsets (stream, consumer, "offset") VALUES (of_stream, name, 0) ON CONFLICT DO NOTHING;
    END LOOP;
    RETURN held;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.mark_groups(text, jsonb),
    {schema}.open_groups(bigint, text, bigint, boolean, bigint, uuid, boolean),
    {schema}.follow_fan_ins(bigint, text, uuid, boolean), {schema}.check_rated_groups(numeric, {schema}.group_rates, numeric),
    {schema}.drop_bookmarks({schema}.bookmarks),
    {schema}.claim_bounded(bigint, text, text[], bigint[], bigint, int, bigint[], bigint[], boolean),
    {schema}.ack_plain(bigint, text, bigint[], bigint[]) TO PUBLIC;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 22;
UPDATE {schema}.schema_version SET revision = DEFAULT;
