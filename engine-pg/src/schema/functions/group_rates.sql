-- Per-group rates. The grants are in `gated_claims.sql`.
--
-- A group opens only as many jobs as its rate allows. Claiming one stores the group's next allowed
-- time in `rated_groups`. After that time, a claim re-examines the group, and either charges it
-- again or deletes the row. The arithmetic must match `Pace` in core.
--
-- While a snapshot is held, each charge leaves a dead row. To avoid reading those, lookups by group
-- require a recent `charged_until_us`. This can also hide a live row that has been due for longer than
-- `5 * tolerance_us`. That is harmless, because such a group gets one claim, exactly like a group without a row.

-- Computes the allowance of up to 4096 due groups, inserts their checks and returns the groups'
-- `ctid`s. The scan starts at `rated_from`, before which no group is due.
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
                AND next_claim_us >= coalesce(rated_from, {immediately}) AND queue IS NOT DISTINCT FROM rate.queue
            ORDER BY next_claim_us LIMIT 4096
        )) RETURNING group_key, ctid
    ), checks AS (
        INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
        SELECT rate.queue, group_key, {immediately}, div(now_us, 1000000), {no_place} FROM allowed
    )
    SELECT array_agg(ctid::text) INTO due FROM allowed;
    RETURN due;
END
{quote};

-- Parks the ready, grouped jobs among `ids` at their original positions, so that retries obey the
-- group's rate too. Returns whether there were any.
CREATE OR REPLACE FUNCTION {schema}.park_retries(now bigint, ids bigint[]) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    WITH parked AS (
        UPDATE {schema}.jobs SET claim_expires_at = {waiting}, joins_at = {immediately}, run_at = least(run_at, created_at)
        WHERE id = ANY (ARRAY(
            SELECT id FROM unnest(ids) AS candidate CROSS JOIN LATERAL (
                SELECT id FROM {schema}.jobs WHERE id = candidate AND num_nulls(claim_expires_at) > num_nulls(group_key)
                    AND (run_at <= now OR run_at <= created_at AND last_error IS NULL)
                FOR NO KEY UPDATE SKIP LOCKED
            ) AS locked
        )) RETURNING queue, group_key, coalesce(place, id) AS place
    )
    INSERT INTO {schema}.group_checks (queue, group_key, due_at, since, first_place)
    SELECT queue, group_key, {immediately}, now, min(place) FROM parked GROUP BY queue, group_key;
    RETURN FOUND;
END
{quote};

-- Charges the claimed jobs to their groups' rates, and deletes the rows of the other `due` groups.
-- `due` holds `ctid`s from `check_rated_groups`. The caller must hold the queue's advisory lock.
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
