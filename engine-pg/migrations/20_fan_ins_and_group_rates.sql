-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('dead_jobs group_checks jobs schema_version', ' '))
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

-- The fan-in of which a job is a member, and the one of which it is the follow-up. That is parked as waiting until its members
-- have ended. If it has a group, its joins_at is the greatest number meanwhile.
ALTER TABLE {schema}.jobs ADD member_of bigint, ADD fan_in bigint;
ALTER TABLE {schema}.dead_jobs ADD fan_in bigint;
-- With the plain id, the primary key would fit its order too.
CREATE INDEX jobs_members ON {schema}.jobs (member_of, (id + 0)) WHERE member_of IS NOT NULL;

-- A check for a fan-in has an empty group_key. New ones come first, then those that wait for a transaction and are
-- due at 0, then those that can only delete it and are due at 1.
ALTER TABLE {schema}.group_checks ADD fan_in bigint;

CREATE TABLE {schema}.fan_ins (
    id bigint PRIMARY KEY,
    job bigint NOT NULL UNIQUE,
    members bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    member_queue text COLLATE "C" NOT NULL
) WITH (vacuum_truncate = false);
-- In the commit, so that no transaction holds the row of the version for long.
CREATE CONSTRAINT TRIGGER fan_in_added AFTER INSERT ON {schema}.fan_ins INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION {schema}.raise_version(20);

CREATE TABLE {schema}.ended_members (
    fan_in bigint NOT NULL,
    job bigint NOT NULL,
    how text COLLATE "C" NOT NULL,
    error text COLLATE "C",
    output bytea,
    payload bytea,
    PRIMARY KEY (fan_in, job)
) WITH (vacuum_truncate = false);

-- The rate of each group of a queue, with its spacing in microseconds.
CREATE TABLE {schema}.group_rates (
    queue text COLLATE "C" PRIMARY KEY,
    claims bigint NOT NULL,
    period_ms bigint NOT NULL,
    interval_us bigint NOT NULL,
    tolerance_us bigint NOT NULL
) WITH (vacuum_truncate = false);
CREATE TRIGGER group_rate_added AFTER INSERT ON {schema}.group_rates FOR EACH ROW EXECUTE FUNCTION {schema}.raise_version(20);

-- The groups that must wait for their rate. Only within a claim, one whose time has come is allowed any jobs.
CREATE TABLE {schema}.rated_groups (
    allowed bigint NOT NULL DEFAULT 0,
    next_claim_us numeric NOT NULL,
    queue text COLLATE "C" NOT NULL,
    group_key text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue, group_key)
) WITH (fillfactor = 50, vacuum_truncate = false);
CREATE INDEX rated_groups_due ON {schema}.rated_groups (hashtextextended(queue, 0), next_claim_us);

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
        EXECUTE format('GRANT %1$s ON %2$I.fan_ins, %2$I.ended_members, %2$I.group_rates, %2$I.rated_groups TO %3$s',
            granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

-- The functions of fan-ins. A check without a group is for a fan-in, and the next claim of the follow-up's queue works it off.
--
-- An end needs no check while a member is *untouched*: live, and not being deleted. That member ends later, and then looks for
-- itself. So the end that comes last leaves a check. It may commit before an earlier one, and then its check stays.

-- Looks at the members that were sent last, which mostly end last. A claim leaves the id of its transaction in `xmax`.
CREATE OR REPLACE FUNCTION {schema}.has_untouched_member(of_fan_in bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN EXISTS (
        SELECT FROM (
            SELECT xmax = 0 OR xmax = xmin AS is_untouched FROM {schema}.jobs WHERE member_of = of_fan_in ORDER BY id + 0 DESC LIMIT 8
        ) AS last WHERE is_untouched
    );
END
{quote};

-- Returns the checks to insert for fan-ins of which the caller has deleted members. A serializable transaction does not look
-- at the other members, because that could make it fail.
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
        RETURN NEXT ROW(its_queue, '', (-9223372036854775808)::bigint, now, gen_random_uuid(), this)::{schema}.group_checks;
        IF pg_notification_queue_usage() < 0.9 THEN
            PERFORM pg_notify({channel}, '00000000q' || its_queue);
        END IF;
    END LOOP;
END
{quote};

-- Works off checks of fan-ins: if no member is live, it lets the follow-up run, or deletes a fan-in whose follow-up is gone.
-- It waits for no transaction, and deletes up to 1000 ended members. The caller holds the lock of the queue.
-- Returns whether more follow-ups may be due than it has looked at.
CREATE OR REPLACE FUNCTION {schema}.follow_fan_ins(now bigint, of_queue text) RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    checked bigint[];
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
        )) RETURNING fan_in, due_at
    )
    SELECT array_agg(DISTINCT fan_in), count(*) FILTER (WHERE due_at < 0) = 1024 INTO checked, is_behind FROM taken;
    FOREACH this IN ARRAY coalesce(checked, '{}') LOOP
        CONTINUE WHEN {schema}.has_untouched_member(this);
        -- In one snapshot, because a death and a requeue move the follow-up.
        SELECT job, live.waits, live.group_key,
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
            INSERT INTO {schema}.group_checks VALUES (of_queue, '', CASE WHEN state.waits THEN 0 ELSE 1 END, now, DEFAULT, this);
        END IF;
    END LOOP;
    RETURN is_behind;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.check_fan_in() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks
    VALUES (old.queue, '', (-9223372036854775808)::bigint, floor(date_part('epoch', clock_timestamp())), DEFAULT, old.fan_in);
    RETURN NULL;
END
{quote};
CREATE OR REPLACE TRIGGER dead_follow_up_gone AFTER DELETE ON {schema}.dead_jobs
    FOR EACH ROW WHEN (old.fan_in IS NOT NULL) EXECUTE FUNCTION {schema}.check_fan_in();

GRANT EXECUTE ON FUNCTION {schema}.has_untouched_member(bigint), {schema}.check_members(bigint, bigint[]),
    {schema}.follow_fan_ins(bigint, text) TO PUBLIC;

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
        INSERT INTO {schema}.dead_jobs (id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, progress, fan_in, last_error, died_at, purge_at)
        SELECT id, queue, payload, priority, run_at, attempts, released, max_attempts, worker_id, claimed_at, created_at, expires_at, visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, group_key, place, progress, fan_in, 'expired', now,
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
            WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0) AND due_at <= now AND fan_in IS NULL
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

CREATE OR REPLACE FUNCTION {schema}.check_groups(now bigint, of_queue text) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775806, turn = NULL, joins_at = CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END
    WHERE queue = of_queue AND turn IS NOT NULL;
    INSERT INTO {schema}.group_checks SELECT DISTINCT queue, group_key, (-9223372036854775808)::bigint, now FROM {schema}.jobs
    WHERE queue = of_queue AND group_key IS NOT NULL;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.set_group_rate(now bigint, given {schema}.group_rates)
RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
DECLARE
    stored {schema}.group_rates;
BEGIN
    DELETE FROM {schema}.group_rates WHERE queue = given.queue RETURNING * INTO stored;
    INSERT INTO {schema}.group_rates SELECT given.* WHERE given.claims IS NOT NULL;
    IF (given.claims, given.period_ms) IS DISTINCT FROM (stored.claims, stored.period_ms) THEN
        DELETE FROM {schema}.rated_groups WHERE given.claims IS NULL AND queue = given.queue;
        PERFORM {schema}.check_groups(now, given.queue);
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

CREATE OR REPLACE FUNCTION {schema}.check_rated_groups(now_us numeric, rate {schema}.group_rates)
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
                AND queue IS NOT DISTINCT FROM rate.queue
            ORDER BY next_claim_us LIMIT 4096
        )) RETURNING group_key
    ), checks AS (
        INSERT INTO {schema}.group_checks SELECT rate.queue, group_key, (-9223372036854775808)::bigint, div(now_us, 1000000) FROM allowed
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
        )) RETURNING queue, group_key
    )
    INSERT INTO {schema}.group_checks SELECT DISTINCT queue, group_key, (-9223372036854775808)::bigint, now FROM parked;
    RETURN FOUND;
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.charge_groups(now_us numeric, rate {schema}.group_rates, claimed bigint[], due text[])
RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.rated_groups AS known (queue, group_key, next_claim_us)
    SELECT rate.queue, group_key, now_us + count(group_key) * rate.interval_us
    FROM (SELECT group_key FROM {schema}.jobs WHERE id = ANY (claimed) OFFSET 0) AS groups WHERE group_key IS NOT NULL GROUP BY group_key
    ON CONFLICT (queue, group_key) DO UPDATE SET allowed = 0, next_claim_us = excluded.next_claim_us - now_us + greatest(
        known.next_claim_us, now_us - CASE WHEN now_us - known.next_claim_us > 5 * rate.tolerance_us THEN 0 ELSE rate.tolerance_us END
    );
    DELETE FROM {schema}.rated_groups WHERE ctid = ANY (ARRAY(
        SELECT (SELECT ctid FROM {schema}.rated_groups WHERE queue = rate.queue AND group_key = name AND allowed > 0)
        FROM unnest(due) AS name
    ));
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
        -- Until it has caught up no group opens a job, which might pass a follow-up.
        may_open := NOT {schema}.follow_fan_ins(now, of_queue);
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

GRANT EXECUTE ON FUNCTION {schema}.check_groups(bigint, text), {schema}.set_group_rate(bigint, {schema}.group_rates),
    {schema}.park_retries(bigint, bigint[]), {schema}.check_rated_groups(numeric, {schema}.group_rates),
    {schema}.charge_groups(numeric, {schema}.group_rates, bigint[], text[]) TO PUBLIC;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 20;
UPDATE {schema}.schema_version SET revision = DEFAULT;
