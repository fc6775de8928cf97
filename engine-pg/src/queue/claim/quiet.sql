
-- Claims all ready jobs of a quiet queue, as `queue/claim/quiet.rs` explains. The caller provides the
-- planner settings. With a `max_jobs` of 0, this only checks that the queue is quiet and empty.
--
-- Extra result columns would cost a tenth of the claim, so two special rows report the outcome:
--
-- - A row of nulls means that the queue isn't quiet. Nothing was claimed.
-- - A row with only a `queue` means that another transaction had locked or changed a ready job.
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
        {inspect_from_start} INTO policy, ready;
    ELSE
        {validate_starts};
        {inspect_from_watermarks} INTO policy, ready;
    END IF;
    -- Rates have timers of their own, which a poll needn't set. On a read-only server, the regular claim's
    -- error makes the engine reconnect.
    IF ready = '{}' AND (policy IS DISTINCT FROM 'rated' OR max_jobs = 0) AND current_setting('transaction_read_only') = 'off' THEN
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
            WHERE ctid = ANY (ready) AND coalesce(claim_expires_at, expires_at) IS NULL AND {is_ready}
            FOR NO KEY UPDATE SKIP LOCKED
        ) INTO locked WHERE NOT {is_paused};
    END IF;
    IF locked IS NULL THEN
        RETURN NEXT outcome;
    ELSIF cardinality(locked) < cardinality(ready) THEN
        outcome.queue := of_queue;
        RETURN NEXT outcome;
    END IF;
    IF locked <> '{}' THEN
        RETURN QUERY UPDATE {schema}.jobs
        SET attempts = attempts + 1, stamp = {schema}.server_stamp(), worker_id = worker, claimed_at = now, claim_expires_at = {lease_deadline}
        WHERE ctid = ANY (locked) RETURNING *;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.claim_quiet(bigint, text, text, bigint, bigint, boolean, bigint[], bigint[]) TO PUBLIC;
