-- Groups: deciding which of a group's jobs may be claimed (see docs/decisions/groups.md).
--
-- A grouped job waits until a claim "opens" it by giving it a round-robin position (`turn`). Any
-- transaction that changes a group also inserts a "check", a row that asks the next claim to
-- re-examine the group. A claim only deletes checks that were visible when it read their groups, so
-- a change that it can't see keeps its check.
--
-- While an old snapshot is held, a group may have a bookmark that lets scans skip dead tuples. It
-- stores a position (`place`) and lists the open jobs before it. Every other job that is open, or
-- waiting without a delay, must be at or after either that position or some check's `first_place`.

-- Parks an existing job in a group, and inserts a check.
CREATE OR REPLACE FUNCTION {schema}.join_group(job bigint, name text, first_id bigint)
RETURNS void LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    WITH parked AS (
        UPDATE {schema}.jobs SET group_key = name, place = coalesce(first_id, place),
            claim_expires_at = {waiting}, turn = NULL, joins_at = {joins_at}
        WHERE id = job RETURNING queue, group_key, joins_at, greatest(run_at, created_at), coalesce(place, id)
    )
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    SELECT * FROM parked;
END
{quote};

-- Moves each group's bookmark to its first waiting job, passing at most 100 open jobs. `starts`
-- maps group names to the positions to search from.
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
    SELECT of_queue, name, greatest(number + 1, {microsecond}), ids[:100], least(coalesce(pg_sequence_last_value({job_ids}), start), places[101], (
        SELECT coalesce(place, id) FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at = {immediately}
            AND coalesce(place, id) >= start ORDER BY 1 LIMIT 1
    )) FROM given CROSS JOIN LATERAL (
        SELECT array_agg(id ORDER BY place, id) AS ids, array_agg(place ORDER BY place, id) AS places FROM ((SELECT id, coalesce(place, id) AS place FROM {schema}.jobs
                WHERE {is_open} AND coalesce(place, id) >= start ORDER BY joins_at, 2 LIMIT 101)
                UNION ALL
                SELECT id, coalesce(place, id) FROM (SELECT * FROM {schema}.jobs WHERE id = ANY (listed) OFFSET 0) AS passed
                WHERE {is_open} AND coalesce(place, id) < start) AS open_jobs
    ) AS sorted;
END
{quote};

-- Opens jobs in the groups with due checks, oldest check first. Each round covers up to 128 groups
-- and 128 jobs per group. `most` is the policy's `group_limit`, and `holds` is its `hold_on_dead`.
-- The caller must hold the queue's advisory lock.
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
        due := ARRAY({due_checks} LIMIT 128);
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
                    WHERE queue = of_queue AND group_key = name AND (due_at, id) >= ({immediately}, first_check) ORDER BY due_at, id OFFSET 0
                ) AS found
            )) RETURNING group_key, coalesce(first_place, {immediately}) AS arrived
        ), groups AS MATERIALIZED (
            SELECT name, marked, listed, least(coalesce(marked, {immediately}), arrived) AS start
            FROM (SELECT group_key AS name, min(arrived) AS arrived FROM taken GROUP BY group_key) AS checked LEFT JOIN LATERAL (
                SELECT place AS marked, jobs AS listed FROM {schema}.bookmarks
                WHERE has_bookmarks AND queue = of_queue AND group_key = name ORDER BY number DESC LIMIT 1
            ) AS newest ON true
        ), rooms AS MATERIALIZED (
            SELECT name, start, least(CASE
                WHEN holds AND {has_dead_job} THEN 0
                WHEN most IS NULL THEN 128
                ELSE least(128, greatest(0, most - (SELECT count(*) FROM ((SELECT id, coalesce(place, id) AS place FROM {schema}.jobs
                WHERE {is_open} AND coalesce(place, id) >= start LIMIT most)
                UNION ALL
                SELECT id, coalesce(place, id) FROM (SELECT * FROM {schema}.jobs WHERE id = ANY (listed) OFFSET 0) AS passed
                WHERE {is_open} AND coalesce(place, id) < start) AS open_jobs)))
            END, CASE WHEN is_rated THEN greatest(0,
                coalesce((
                    -- Rows don't matter once they have been due for 0.1 s; see "Per-group rates".
                    SELECT allowed FROM {schema}.rated_groups
                    WHERE queue = of_queue AND group_key = name AND charged_until_us >= (now - 1) * 1000000::numeric
                    ORDER BY charged_until_us DESC LIMIT 1
                ), 1) - (SELECT count(*) FROM ((SELECT id, coalesce(place, id) AS place FROM {schema}.jobs
                WHERE {is_opened} AND coalesce(place, id) >= start )
                UNION ALL
                SELECT id, coalesce(place, id) FROM (SELECT * FROM {schema}.jobs WHERE id = ANY (listed) OFFSET 0) AS passed
                WHERE {is_opened} AND coalesce(place, id) < start) AS opened_jobs)
            ) END) AS room
            FROM groups
        ), next AS MATERIALIZED (
            SELECT name, first.* FROM rooms CROSS JOIN LATERAL (
                SELECT id, place, joins_at, row_number() OVER (
                    ORDER BY joins_at > now, delayed_first AND joins_at = {immediately} AND joined_at > {immediately}, joined_at, place
                ) AS nth
                FROM (
                    -- The running maximum keeps undelayed jobs in order even if the clock was set back.
                    -- A requeued job sorts before all delayed ones.
                    (SELECT id, coalesce(place, id) AS place, joins_at,
                        max(CASE WHEN place IS NULL THEN created_at ELSE coalesce(joined_at, joins_at) END)
                            OVER (ORDER BY coalesce(place, id) ROWS UNBOUNDED PRECEDING) AS joined_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at = {immediately}
                        AND coalesce(place, id) >= start
                    ORDER BY 2 LIMIT room)
                    UNION ALL
                    (SELECT id, coalesce(place, id), joins_at, joins_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at > {immediately}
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
            UPDATE {schema}.jobs SET claim_expires_at = {opened}, joins_at = NULL, opened_at = now,
                turn = ((SELECT jsonb_object_agg(job, number) FROM turns) -> id::text)::bigint
            WHERE id = ANY (ARRAY(SELECT job FROM turns))
        ), later AS (
            INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
            SELECT of_queue, name, min(joins_at), greatest(min(joins_at), now), {no_place} FROM next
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
        SELECT of_queue, unnest(blocked), {immediately}, now, {no_place};
        PERFORM {schema}.mark_skipped(now, skipped, '{}', 1);
    END IF;
END
{quote};

-- The fast path for `open_groups`, for groups that each admit at most one undelayed job. Deletes the
-- `checks`, and locks and returns those jobs in claim order. The caller must claim or open all of
-- them. If any of the groups needs `open_groups`, this changes nothing and returns NULL.
--
-- `checks` must be all of the queue's due checks. The queue must have no per-group rate or bookmarks.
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
        SELECT CASE WHEN tail.joins_at = {immediately} AND (most = 1 OR head.ctid = tail.ctid) AND (expires_at <= now) IS NOT TRUE
            -- In a separate statement, this would miss a job that dies or is requeued in between.
            AND (holds AND {has_dead_job}) IS NOT TRUE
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

-- Opens jobs that `take_group_heads` returned, in the given order.
CREATE OR REPLACE FUNCTION {schema}.open_group_heads(now bigint, heads bigint[]) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    -- Both subqueries run once. The second saves copying the array for every row.
    UPDATE {schema}.jobs SET claim_expires_at = {opened}, joins_at = NULL, opened_at = now,
        turn = (ARRAY(SELECT {schema}.next_job_id() FROM unnest(heads)))[array_position((SELECT heads[:]), id)]
    WHERE id = ANY (heads);
END
{quote};

-- Returns a queue's first opened jobs in claim order. `levels` are valid watermarks, or NULL.
CREATE OR REPLACE FUNCTION {schema}.opened_candidates(search_limit bigint, of_queue text, levels bigint[])
RETURNS bigint[] LANGUAGE plpgsql AS {quote}
BEGIN
    IF levels IS NULL THEN
        RETURN ARRAY({first_opened_from_start});
    END IF;
    RETURN ARRAY(SELECT id FROM ({first_opened}) AS opened);
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.take_group_heads(bigint, text, bigint, boolean, tid[], boolean),
    {schema}.open_group_heads(bigint, bigint[]), {schema}.opened_candidates(bigint, text, bigint[]) TO PUBLIC;

-- Inserts a check when a dead job is deleted, since the job may have been blocking its group.
CREATE OR REPLACE FUNCTION {schema}.free_group() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    VALUES (old.queue, old.group_key, {immediately}, floor(date_part('epoch', clock_timestamp())), {no_place});
    RETURN NULL;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.join_group(bigint, text, bigint), {schema}.mark_groups(text, jsonb),
    {schema}.open_groups(bigint, text, bigint, boolean, bigint, uuid, boolean) TO PUBLIC;
