-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('offsets schema_version', ' '))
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

-- A consumer by key keeps the queue of its name in order.
ALTER TABLE {schema}.offsets ADD by_key boolean NOT NULL DEFAULT false;

-- Stores a policy, or deletes it if it has no rule. A consumer by key adds its order.
CREATE OR REPLACE FUNCTION {schema}.set_queue_policy(now bigint, given {schema}.policies)
RETURNS boolean LANGUAGE plpgsql AS {quote}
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
    WHERE num_nonnulls(given.keep_done_s, given.claim_limit, given.rate, given.group_limit) > 0;
    IF (given.group_limit, given.hold_on_dead) IS DISTINCT FROM (stored.group_limit, stored.hold_on_dead IS TRUE) THEN
        -- The next claims decide again about all jobs that no claim has taken.
        UPDATE {schema}.jobs SET claim_expires_at = 9223372036854775806, turn = NULL, joins_at = CASE WHEN run_at > created_at THEN run_at ELSE (-9223372036854775808)::bigint END
        WHERE queue = given.queue AND turn IS NOT NULL;
        INSERT INTO {schema}.group_checks SELECT DISTINCT queue, group_key, (-9223372036854775808)::bigint, now FROM {schema}.jobs
        WHERE queue = given.queue AND group_key IS NOT NULL;
    END IF;
    RETURN true;
END
{quote};

-- Registers a consumer by key, and orders the queue of its name. Returns whether that has changed the policy.
CREATE OR REPLACE FUNCTION {schema}.register_by_key(now bigint, of_stream text, name text)
RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    policy {schema}.policies;
BEGIN
    -- It does not wait for the transaction of a consumer that is registered.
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

GRANT EXECUTE ON FUNCTION {schema}.register_by_key(bigint, text, text) TO PUBLIC;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 14;
UPDATE {schema}.schema_version SET revision = DEFAULT;
