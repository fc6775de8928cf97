-- The functions of groups. Each change to a group inserts a check in its own transaction. A claim deletes the
-- checks that it sees, and reads their groups in a later statement, so it misses no change.

-- Raises the version for the first grouped or done job. A check without a queue has a deferred trigger do it, so
-- that the row of the version is locked only during the commit.
CREATE OR REPLACE FUNCTION {schema}.require_policies() RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF EXISTS (SELECT FROM {schema}.schema_version WHERE version < 10) THEN
        INSERT INTO {schema}.group_checks VALUES ('', gen_random_uuid(), 0, 0);
    END IF;
    RETURN true;
END
{quote};
CREATE OR REPLACE FUNCTION {schema}.raise_for_groups() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    UPDATE {schema}.schema_version SET version = 10 WHERE version < 10;
    DELETE FROM {schema}.group_checks WHERE queue = '' AND group_key = new.group_key;
    RETURN NULL;
END
{quote};
REVOKE ALL ON FUNCTION {schema}.raise_for_groups() FROM PUBLIC;
DO {quote}
BEGIN
    CREATE CONSTRAINT TRIGGER first_group AFTER INSERT ON {schema}.group_checks INITIALLY DEFERRED
        FOR EACH ROW WHEN (new.queue = '') EXECUTE FUNCTION {schema}.raise_for_groups();
EXCEPTION WHEN duplicate_object THEN
    NULL;
END
{quote};

-- Makes a stored job wait in a group.
CREATE OR REPLACE FUNCTION {schema}.join_group(job bigint, name text, first_id bigint)
RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS {quote}
BEGIN
    WITH parked AS (
        UPDATE {schema}.jobs SET group_key = name, place = coalesce(first_id, place),
            claim_expires_at = {waiting}, turn = NULL, joins_at = {joins_at}
        WHERE id = job RETURNING queue, group_key, joins_at, greatest(run_at, created_at)
    )
    INSERT INTO {schema}.group_checks SELECT * FROM parked WHERE {schema}.require_policies();
END
{quote};

-- Opens jobs in the groups whose checks are due, oldest first. The caller holds the lock of the queue. A round
-- has up to 128 groups, and opens up to 128 jobs of each.
CREATE OR REPLACE FUNCTION {schema}.open_groups(
    now bigint, of_queue text, most bigint, holds boolean, wanted bigint
) RETURNS void LANGUAGE plpgsql AS {quote}
DECLARE
    due text[];
    blocked text[] := '{}';
    opened bigint;
BEGIN
    FOR round IN 1..40 LOOP
        due := ARRAY(
            SELECT group_key FROM {schema}.group_checks
            WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0) AND due_at <= now
            ORDER BY due_at, since LIMIT 128
        );
        EXIT WHEN due = '{}';
        DELETE FROM {schema}.group_checks WHERE ctid = ANY (ARRAY(
            SELECT found.ctid FROM (SELECT DISTINCT unnest(due) AS name) AS names CROSS JOIN LATERAL (
                SELECT ctid FROM {schema}.group_checks
                WHERE queue = of_queue AND group_key = name AND due_at <= now ORDER BY due_at, id OFFSET 0
            ) AS found
        ));
        WITH rooms AS MATERIALIZED (
            SELECT name, CASE
                WHEN holds AND (
                    SELECT true FROM {schema}.dead_jobs
                    WHERE hashtextextended(queue, 0) = hashtextextended(of_queue COLLATE "C", 0)
                        AND group_key = name AND queue IS NOT DISTINCT FROM of_queue LIMIT 1
                ) THEN 0
                WHEN most IS NULL THEN 128
                ELSE least(128, greatest(0, most - (
                    SELECT count(*) FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at IS NULL
                )))
            END AS room
            FROM (SELECT DISTINCT unnest(due) AS name) AS names
        ), next AS MATERIALIZED (
            SELECT name, first.* FROM rooms CROSS JOIN LATERAL (
                SELECT id, place, joins_at, row_number() OVER (ORDER BY joins_at > now, joined_at, place) AS nth
                FROM (
                    -- Jobs that were not delayed keep their order even if the clock was set back. A requeued job
                    -- has joined before all delayed ones.
                    (SELECT id, coalesce(place, id) AS place, joins_at,
                        max(CASE WHEN place IS NULL THEN created_at ELSE joins_at END)
                            OVER (ORDER BY coalesce(place, id) ROWS UNBOUNDED PRECEDING) AS joined_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at = {at_once}
                    ORDER BY 2 LIMIT room)
                    UNION ALL
                    (SELECT id, coalesce(place, id), joins_at, joins_at
                    FROM {schema}.jobs WHERE queue = of_queue AND group_key = name AND joins_at > {at_once}
                    ORDER BY 3, 2 LIMIT room)
                ) AS lines
            ) AS first
            WHERE nth <= room
        ), locked AS MATERIALIZED (
            -- A job that a transaction is changing is neither waited for nor overtaken.
            SELECT *, bool_and((
                SELECT (jobs.group_key, jobs.joins_at) = (name, next.joins_at) FROM {schema}.jobs
                WHERE jobs.id = next.id FOR NO KEY UPDATE SKIP LOCKED
            ) IS TRUE) OVER (PARTITION BY name ORDER BY nth) AS is_free
            FROM next WHERE joins_at <= now
        ), turns AS MATERIALIZED (
            -- The first jobs of all groups come before the second ones.
            SELECT id AS job, nextval({job_ids}) AS number FROM locked WHERE is_free ORDER BY nth, place
        ), updated AS (
            UPDATE {schema}.jobs SET claim_expires_at = {opened}, joins_at = NULL, opened_at = now,
                turn = ((SELECT jsonb_object_agg(job, number) FROM turns) -> id::text)::bigint
            WHERE id = ANY (ARRAY(SELECT job FROM turns))
        ), later AS (
            -- A clock that was ahead may have used up the check of a delayed job.
            INSERT INTO {schema}.group_checks
            SELECT of_queue, name, joins_at, greatest(joins_at, now) FROM next
            WHERE (joins_at > now OR nth = 128 AND id IN (SELECT job FROM turns)) AND (
                SELECT true FROM {schema}.group_checks
                WHERE queue = of_queue AND group_key = name AND due_at = joins_at ORDER BY id LIMIT 1
            ) IS NULL
        )
        SELECT count(*) FILTER (WHERE is_free), blocked || array_agg(DISTINCT name) FILTER (WHERE NOT is_free)
        INTO opened, blocked FROM locked;
        wanted := wanted - opened;
        EXIT WHEN wanted <= -128 OR greatest(cardinality(due), opened) < 128;
    END LOOP;
    IF blocked <> '{}' THEN
        INSERT INTO {schema}.group_checks SELECT of_queue, unnest(blocked), {at_once}, now;
    END IF;
END
{quote};

-- Has a group checked that a dead job may have held up.
CREATE OR REPLACE FUNCTION {schema}.free_group() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    INSERT INTO {schema}.group_checks
    VALUES (old.queue, old.group_key, {at_once}, floor(date_part('epoch', clock_timestamp())));
    RETURN NULL;
END
{quote};
CREATE OR REPLACE TRIGGER grouped_dead_job_gone AFTER DELETE ON {schema}.dead_jobs
    FOR EACH ROW WHEN (old.group_key IS NOT NULL) EXECUTE FUNCTION {schema}.free_group();

GRANT EXECUTE ON FUNCTION {schema}.require_policies(), {schema}.join_group(bigint, text, bigint),
    {schema}.open_groups(bigint, text, bigint, boolean, bigint) TO PUBLIC;

