-- Fan-ins: releasing the follow-up once all members have finished (see docs/decisions/fan-ins.md).
--
-- Members that finish concurrently each see the other as live, so they can't tell when the fan-in
-- is complete. They insert a check instead, and the next claim on the follow-up's queue decides.
-- Checks for fan-ins and workflows have an empty `group_key`.
--
-- A member can skip the check if another is "untouched", meaning live and not being deleted. That
-- member will make the same test later, so the last to finish always inserts a check. If it commits
-- before an earlier member does, the claim finds that member locked and keeps the check.

-- Looks for an untouched member among the eight newest, which usually finish last. `xmax = xmin`
-- counts as untouched because a claim leaves its own transaction id in `xmax`.
CREATE OR REPLACE FUNCTION {schema}.has_untouched_member(of_fan_in bigint) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN EXISTS (
        SELECT FROM (
            SELECT xmax = 0 OR xmax = xmin AS is_untouched FROM {schema}.jobs WHERE member_of = of_fan_in ORDER BY id + 0 DESC LIMIT 8
        ) AS last WHERE is_untouched
    );
END
{quote};

-- Returns the checks that the caller must insert after deleting members of the fan-ins `ids`, and
-- wakes their queues. A serializable transaction never skips a check, because reading the other
-- members could cause a serialization failure.
CREATE OR REPLACE FUNCTION {schema}.check_members(now bigint, ids bigint[])
RETURNS SETOF {schema}.group_checks LANGUAGE plpgsql STRICT {generic_planner} AS {quote}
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
        RETURN NEXT ROW(its_queue, {no_group}, {new_check}, now, NULL, this, NULL, NULL)::{schema}.group_checks;
        IF {has_room} THEN
            PERFORM pg_notify({channel}, {queue_wake} || its_queue);
        END IF;
    END LOOP;
END
{quote};

-- Processes up to 1024 fan-in and workflow checks. Returns true if more follow-ups may be due. The
-- caller must hold the queue's advisory lock.
--
-- Once a fan-in has no live members, its follow-up is allowed to run. If the follow-up is gone, the
-- fan-in is deleted, at most 1000 member results per call. Workflow checks and completed joins are
-- passed to `follow_run`. If a job is locked, we insert its check again instead of waiting.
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
        DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY({other_checks} LIMIT 1024)) RETURNING fan_in, run_id, due_at
    )
    SELECT array_agg(DISTINCT fan_in) FILTER (WHERE fan_in IS NOT NULL), array_agg(DISTINCT run_id) FILTER (WHERE run_id IS NOT NULL),
        count(*) FILTER (WHERE due_at < {blocked_check}) = 1024
    INTO checked, runs, has_more FROM taken;
    FOREACH checked_id IN ARRAY coalesce(checked, '{}') LOOP
        CONTINUE WHEN {schema}.has_untouched_member(checked_id);
        -- Use one statement, because dying or being requeued moves the follow-up between tables.
        SELECT job, run_id, live.waits, live.group_key,
            ARRAY(SELECT id FROM {schema}.jobs WHERE member_of = checked_id ORDER BY id + 0 DESC LIMIT 8) AS members,
            live.waits IS NULL AND NOT EXISTS (SELECT FROM {schema}.dead_jobs WHERE id = job) AS is_gone
        INTO state FROM {schema}.fan_ins LEFT JOIN LATERAL (
            SELECT group_key, ({awaits_members}) IS TRUE AS waits FROM {schema}.jobs WHERE id = job OFFSET 0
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
            VALUES (of_queue, {no_group}, CASE WHEN state.waits OR state.run_id IS NOT NULL THEN {blocked_check} ELSE {cleanup_check} END, now, checked_id);
        END IF;
    END LOOP;
    -- Shuffle, because `retry_cancel` gives up after a few failures, and the same jobs must not always come first.
    IF cardinality(runs) > 3 THEN
        runs := ARRAY(SELECT unnest FROM unnest(runs) ORDER BY random());
    END IF;
    FOREACH checked_id IN ARRAY coalesce(runs, '{}') LOOP
        CONTINUE WHEN {schema}.follow_run(now, checked_id);
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, run_id)
        VALUES (of_queue, {no_group}, {blocked_check}, now, checked_id);
    END LOOP;
    RETURN has_more;
END
{quote};

-- Inserts a check when a dead follow-up is purged or requeued, so that a claim re-examines its fan-in.
CREATE OR REPLACE FUNCTION {schema}.check_fan_in() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
    VALUES (old.queue, {no_group}, {new_check}, floor(date_part('epoch', clock_timestamp())), old.fan_in);
    RETURN NULL;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.has_untouched_member(bigint), {schema}.check_members(bigint, bigint[]),
    {schema}.follow_fan_ins(bigint, text, uuid, boolean) TO PUBLIC;
