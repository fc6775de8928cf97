-- Parts of a claim that the claim statements share: finding jobs with an expiry, and applying the
-- prefetch limits. The grant for `fit_jobs` is in `gated_claims.sql`.

-- Returns claimable jobs with an expiry, unsorted. They include the first `most` in claim order.
--
-- This isn't part of the claim query, because Postgres would then set up all of these searches for
-- every claim, even in queues without such jobs. `queue/claim/expiring.rs` explains them.
CREATE OR REPLACE FUNCTION {schema}.expiring_candidates(now bigint, of_queue text, most bigint)
RETURNS TABLE (job_priority bigint, job_run_at bigint, job_id bigint) LANGUAGE plpgsql STABLE ROWS 10
{generic_planner} AS {quote}
DECLARE
    budget int;
    best record;
BEGIN
    {search_ready_expiring};
    {search_delayed_expiring};
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.expiring_candidates(bigint, text, bigint) TO PUBLIC;

-- Returns the prefix of `ids` that a claim may take. It ends with the job whose payload reaches
-- `max_bytes` in total, or before the first job beyond `free_slots` that would be on its last
-- attempt. Either bound may be NULL.
CREATE OR REPLACE FUNCTION {schema}.fit_claim(ids bigint[], max_bytes bigint, free_slots bigint)
RETURNS bigint[] LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan {planner} AS {quote}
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

-- Called by `claim_bounded`. `free_slots` arrives in a transaction-local setting, because a new parameter
-- would change the signature that the previous release calls during a rolling deploy.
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
