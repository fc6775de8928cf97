-- Storing queue policies (see docs/decisions/groups.md). Most grants are in `gated_claims.sql`.
--
-- An advisory lock serializes a gated queue's claims. Under READ COMMITTED, every statement after
-- taking the lock sees all earlier claims.

-- Parks all opened jobs again and inserts a check for every group, so that a new policy applies.
CREATE OR REPLACE FUNCTION {schema}.check_groups(now bigint, of_queue text) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    UPDATE {schema}.jobs SET claim_expires_at = {waiting}, turn = NULL, joins_at = {joins_at}
    WHERE queue = of_queue AND turn IS NOT NULL;
    INSERT INTO {schema}.group_checks SELECT DISTINCT queue, group_key, {immediately}, now FROM {schema}.jobs
    WHERE queue = of_queue AND group_key IS NOT NULL;
END
{quote};

-- Stores a queue's per-group rate, or deletes it if `claims` is null. Call `set_queue_policy`
-- first, with `interval_us` set if the queue has either kind of rate. The two are separate because
-- processes pass a whole row of `policies`, so a new column would break them during a rolling deploy.
CREATE OR REPLACE FUNCTION {schema}.set_group_rate(now bigint, given {schema}.group_rates)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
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

-- Stores a policy, or deletes it if it is empty. A `by_key` consumer's queue always stays ordered.
CREATE OR REPLACE FUNCTION {schema}.set_queue_policy(now bigint, given {schema}.policies)
RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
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
        UPDATE {schema}.bookmarks SET next_claim_us = NULL WHERE queue = given.queue AND group_key = {no_group};
    END IF;
    given.next_claim_us := coalesce(stored.next_claim_us, 0);
    INSERT INTO {schema}.policies SELECT given.*
    WHERE num_nonnulls(given.keep_done_s, given.claim_limit, given.interval_us, given.group_limit) > 0
        OR EXISTS (SELECT FROM {schema}.workflow_policies WHERE queue = given.queue);
    IF (given.group_limit, given.hold_on_dead) IS DISTINCT FROM (stored.group_limit, stored.hold_on_dead IS TRUE) THEN
        PERFORM {schema}.check_groups(now, given.queue);
    END IF;
    IF given.interval_us IS NULL THEN
        PERFORM {schema}.set_group_rate(now, ROW(given.queue, NULL, NULL, NULL, NULL));
    END IF;
    RETURN true;
END
{quote};

-- Registers a `by_key` consumer and enables group ordering on the queue with the same name. Returns
-- whether the policy changed.
CREATE OR REPLACE FUNCTION {schema}.register_by_key(now bigint, of_stream text, name text)
RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    policy {schema}.policies;
BEGIN
    -- Skip the upsert if the consumer is registered, so that we don't wait for its transaction.
    INSERT INTO {schema}.offsets (stream, consumer, "offset", registered, by_key)
    SELECT of_stream, name, 0, true, true
    WHERE NOT EXISTS (SELECT FROM {schema}.offsets WHERE stream = of_stream AND consumer = name AND by_key)
    ON CONFLICT (stream, consumer) DO UPDATE SET registered = true, by_key = true;
    PERFORM pg_advisory_xact_lock(hashtextextended({name} || ' queue ' || name COLLATE "C", 0));
    SELECT * INTO policy FROM {schema}.policies WHERE queue = name;
    IF policy.group_limit = 1 AND policy.hold_on_dead THEN
        RETURN false;
    END IF;
    policy.queue := name;
    RETURN {schema}.set_queue_policy(now, policy);
END
{quote};

-- Stores `free_group_on_retry`. Call it between `set_workflow_policy`, which clears the option, and `set_queue_policy`.
CREATE OR REPLACE FUNCTION {schema}.set_retry_policy(of_queue text, frees_group boolean) RETURNS boolean LANGUAGE plpgsql AS {quote}
BEGIN
    IF frees_group THEN
        INSERT INTO {schema}.workflow_policies VALUES (of_queue, NULL, false, true) ON CONFLICT (queue) DO UPDATE SET free_group_on_retry = true;
    END IF;
    RETURN true;
END
{quote};

-- Returns whether `free_group_on_retry` applies. A `by_key` consumer overrides it by setting `hold_on_dead`.
-- It isn't STABLE, for the reason given at `find_run`.
CREATE OR REPLACE FUNCTION {schema}.frees_group_on_retry(of_queue text) RETURNS boolean LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    RETURN EXISTS (SELECT FROM {schema}.workflow_policies WHERE queue = of_queue AND free_group_on_retry)
        AND EXISTS (SELECT FROM {schema}.policies WHERE queue = of_queue AND NOT hold_on_dead);
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.register_by_key(bigint, text, text), {schema}.set_retry_policy(text, boolean),
    {schema}.frees_group_on_retry(text) TO PUBLIC;
