-- Knowing whether a dead job's key has been used again, at no cost to the job that uses it.
--
-- A job that dies keeps its row in `unique_keys`, as an already expired reservation. The next job with that key
-- takes the row, as it would any such reservation. Sweeps leave the row alone, and it is deleted with the dead job.

-- Like `end_key`, for a job that dies.
CREATE OR REPLACE FUNCTION {schema}.end_dead_key(now bigint, of_queue text, of_key text, of_job bigint, workflow_id bigint)
RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    has_rerun boolean := {schema}.end_key(now, of_queue, of_key, of_job);
BEGIN
    INSERT INTO {schema}.unique_keys (queue, key, job, unique_for_s, free_at) VALUES (of_queue, of_key, of_job, 0, {immediately})
    ON CONFLICT DO NOTHING;
    RETURN has_rerun;
END
{quote};

-- Returns whether a sweep must keep the row of a key whose reservation is over.
CREATE OR REPLACE FUNCTION {schema}.remembers_key(of_job bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} SET enable_sort = off AS {quote}
BEGIN
    RETURN (SELECT id FROM {schema}.dead_jobs WHERE id BETWEEN of_job AND of_job ORDER BY id LIMIT 1) IS NOT NULL;
END
{quote};

-- Returns the dead jobs among `ids` that still have their key's row. With `locks`, it first takes
-- their keys' advisory locks, in the same order as a requeue.
CREATE OR REPLACE FUNCTION {schema}.last_with_key(of_queue text, ids bigint[], locks boolean)
RETURNS SETOF bigint LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    dead record;
BEGIN
    FOR dead IN
        SELECT keyed.* FROM unnest(ids) AS job CROSS JOIN LATERAL (
            SELECT id, queue, unique_key FROM {schema}.dead_jobs WHERE id BETWEEN job AND job ORDER BY id LIMIT 1
        ) AS keyed WHERE queue = of_queue AND unique_key IS NOT NULL ORDER BY unique_key
    LOOP
        IF locks THEN
            PERFORM {schema}.lock_key(of_queue, dead.unique_key, {wait});
        END IF;
        IF (SELECT job FROM {schema}.unique_keys WHERE queue = of_queue AND key = dead.unique_key) = dead.id THEN
            RETURN NEXT dead.id;
        END IF;
    END LOOP;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.end_dead_key(bigint, text, text, bigint, bigint),
    {schema}.remembers_key(bigint), {schema}.last_with_key(text, bigint[], boolean) TO PUBLIC;
