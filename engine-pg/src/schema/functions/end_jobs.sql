-- Finishing a single job, and acking jobs in a handler's transaction. The grants for `end_job` and
-- `ack_plain` are in `find_jobs.sql`.

-- Finishes one job, where `how` is `done`, `cancelled` or `expired`. Returns whether the job was removed and
-- whether to wake its queue. An ack passes the claim count in `claims`, and also deletes up to `purges` done jobs
-- past their retention. A cancel skips a saga with outstanding compensations. The function must leave the same
-- rows as `end` in queue/end.rs, which tests/postgres/queue/end_job.rs checks. But it doesn't remember an expired
-- job's key (see `dead_keys.sql`), because its caller takes that key.
--
-- A handler's ack sets `gives_way`, which polls a locked job for 500 ms and then fails. If it
-- waited for the lock instead, Postgres could detect a deadlock and abort the application's
-- transaction. Other acks and cancels in a transaction set `takes_turn`, to take the key's advisory
-- lock first.
CREATE OR REPLACE FUNCTION {schema}.end_job(
    now bigint, of_queue text, job bigint, how text, claims bigint = NULL, result bytea = NULL, purges bigint = 0,
    gives_way boolean = false, takes_turn boolean = false, OUT has_ended boolean, OUT wakes boolean
) LANGUAGE plpgsql {planner} AS {quote}
DECLARE
    ended {schema}.jobs;
    -- Null without a policy.
    keeps_done boolean;
BEGIN
    IF takes_turn THEN
        PERFORM {schema}.lock_key(of_queue, unique_key, {wait}) FROM {schema}.jobs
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
        WHEN 'done' THEN attempts + released = claims AND {lease_is_valid} WHEN 'expired' THEN expires_at <= now
        ELSE {owes_nothing} AND {may_be_skipped} END
        -- Mark the job here, because with immediate constraints `leave_run` fires right after this statement. Deletions
        -- and expiry pass no `claims`, so they aren't marked. Without `id = job`, Postgres could mark other jobs that it scans.
        AND CASE WHEN run_id <> id AND id = job AND attempts + released = claims THEN {schema}.mark_settled(id, run_id) ELSE true END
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
        INSERT INTO {schema}.dead_jobs ({kept}, progress, fan_in, last_error, died_at, purge_at)
        SELECT {kept}, progress, fan_in, 'expired', now,
            now + CASE WHEN dead_letter_retention_s IS NOT NULL THEN least(dead_letter_retention_s, 9223372036854775807 - greatest(now, 0)) END
        FROM (SELECT ended.*) AS dead;
    END IF;
    IF ended.member_of IS NOT NULL THEN
        INSERT INTO {schema}.ended_members
        SELECT id, end_job.job, how, CASE how WHEN 'expired' THEN how END,
            CASE WHEN claims IS NULL AND ended.worker_id IS NOT NULL THEN {schema}.encode_lease(ended.claim_expires_at) ELSE result END,
            CASE WHEN how <> 'done' THEN ended.payload END
        FROM {schema}.fan_ins WHERE id = ended.member_of;
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
        SELECT queue, group_key, due_at, since, fan_in FROM {schema}.check_members(now, ARRAY[ended.member_of]);
    END IF;
    IF ended.fan_in IS NOT NULL THEN
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, fan_in)
        VALUES (of_queue, {no_group}, {cleanup_check}, now, ended.fan_in);
    END IF;
    IF ended.group_key IS NOT NULL OR keeps_done IS NOT NULL THEN
        wakes := {schema}.end_gated(now, ended, how = 'done' AND keeps_done IS TRUE);
        IF result IS NOT NULL THEN
            UPDATE {schema}.done_jobs SET output = result WHERE id = job;
        END IF;
        IF purges > 0 THEN
            {purge_done};
        END IF;
    END IF;
END
{quote};

-- Acks a job in its handler's transaction, and returns whether the claim was still valid. This is a
-- fast path in front of `end_job`, for an unlocked job without a key, group, fan-in or policy.
--
-- If a heartbeat commits during the statement, the DELETE can't see the row version that was locked,
-- and `end_job` deletes it instead.
CREATE OR REPLACE FUNCTION {schema}.ack_handled(now bigint, of_queue text, job bigint, claims bigint)
RETURNS boolean LANGUAGE plpgsql {planner} SET enable_tidscan = on AS {quote}
BEGIN
    DELETE FROM {schema}.jobs WHERE ctid = (
        SELECT ctid FROM {schema}.jobs
        WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
            AND num_nonnulls(unique_key, group_key, member_of, fan_in) = 0
            AND NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue)
        FOR UPDATE SKIP LOCKED
    );
    IF FOUND THEN
        RETURN true;
    END IF;
    RETURN ({schema}.end_job(now, of_queue, job, 'done', claims, gives_way => true)).has_ended;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.ack_handled(bigint, text, bigint, bigint) TO PUBLIC;

-- Like `ack_handled`, for several jobs with the same `claims`, which may be packed. Returns the acked jobs' ids.
CREATE OR REPLACE FUNCTION {schema}.ack_all_handled(now bigint, of_queue text, ids bigint[], claims bigint)
RETURNS SETOF bigint LANGUAGE plpgsql {generic_planner} SET enable_tidscan = on AS {quote}
DECLARE
    deleted bigint;
BEGIN
    RETURN QUERY DELETE FROM {schema}.jobs WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {schema}.jobs
        WHERE id = ANY (ids) AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = {claim_count_of_row} AND {lease_is_valid}
            AND num_nonnulls(unique_key, group_key, member_of, fan_in) = 0
            AND NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue)
        FOR UPDATE SKIP LOCKED
    )) RETURNING id;
    GET DIAGNOSTICS deleted = ROW_COUNT;
    IF deleted < cardinality(ids) THEN
        RETURN QUERY SELECT job FROM unnest(ARRAY(SELECT id FROM {schema}.jobs WHERE id = ANY (ids))) AS job
        WHERE ({schema}.end_job(now, of_queue, job, 'done', {claim_count}, gives_way => true)).has_ended;
    END IF;
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.ack_all_handled(bigint, text, bigint[], bigint) TO PUBLIC;

-- Acks the unlocked jobs that need only a DELETE: those that have no key, group, fan-in or policy, and weren't
-- requeued. Returns positions in `ids` rather than ids, because a batch can contain two claims of one job.
CREATE OR REPLACE FUNCTION {schema}.ack_plain(now bigint, of_queue text, ids bigint[], numbers bigint[])
RETURNS SETOF bigint LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    IF NOT EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue) THEN
        RETURN QUERY WITH held AS MATERIALIZED (
            SELECT job, min(nth) AS nth FROM unnest(ids, numbers) WITH ORDINALITY AS given (job, claims, nth) CROSS JOIN LATERAL (
                SELECT FROM {schema}.jobs
                WHERE id = job AND queue IS NOT DISTINCT FROM of_queue AND attempts + released = claims AND {lease_is_valid}
                    AND num_nonnulls(unique_key, group_key, member_of, fan_in, nullif(run_id, id)) = 0
                FOR UPDATE SKIP LOCKED
            ) AS locked GROUP BY job
        ), acked AS (DELETE FROM {schema}.jobs WHERE id = ANY (ARRAY(SELECT job FROM held)))
        SELECT nth FROM held;
    END IF;
END
{quote};
