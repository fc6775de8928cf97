-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('done_jobs ended_members schema_version', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}) ORDER BY relname
    );
    -- Optional limits on the wait for each attempt's first exclusive lock, and on all attempts together.
    wait_ms bigint := coalesce(nullif(current_setting('alkstore.lock_wait_ms', true), '')::bigint, 1000);
    total_ms bigint := nullif(current_setting('alkstore.lock_total_ms', true), '')::bigint;
    end_time timestamptz;
    this_second bigint;
    lease_end bigint;
    altered regclass;
    began timestamptz;
    left_ms bigint;
BEGIN
    -- Autovacuum gives way to a lock after deadlock_timeout. This lock delays no reader or writer.
    PERFORM set_config('lock_timeout', least(deadlock_ms + 2000, 2147483647)::text, true);
    FOREACH altered IN ARRAY tables LOOP
        EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', altered);
    END LOOP;
    end_time := clock_timestamp() + total_ms * interval '1 millisecond';
    -- Heartbeats wait behind the next locks, even for other tables, because they share connections with statements
    -- that do. So wait for half of the shortest remaining lease at most, and leave the rest for the migration.
    -- Deadlines are rounded down to seconds, but any lease that is being renewed can spare 100 ms.
    IF tables <> '{}' AND (
        SELECT count(*) = 2 FROM pg_class WHERE relname IN ('jobs', 'locks')
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    ) THEN
        this_second := floor(date_part('epoch', clock_timestamp()));
        -- The upper bound excludes parked jobs, and leases that never end.
        lease_end := least(
            (SELECT min(claim_expires_at) FROM {schema}.jobs WHERE claim_expires_at BETWEEN this_second AND this_second + 86400),
            (SELECT min(expires_at) FROM {schema}.locks WHERE expires_at BETWEEN this_second AND this_second + 86400)
        );
        IF lease_end IS NOT NULL THEN
            end_time := least(end_time, clock_timestamp() + greatest((to_timestamp(lease_end) - clock_timestamp()) / 2, '100 ms'));
        END IF;
    END IF;
    -- While the migration holds one lock, it gives all of them up before the server would end a business
    -- transaction as a deadlock. The server checks for that once, after a session has waited for deadlock_timeout.
    FOR attempt IN 1..20 LOOP
        began := clock_timestamp();
        left_ms := 1000 * date_part('epoch', end_time - began);
        PERFORM set_config('lock_timeout', greatest(least(wait_ms, left_ms), 1)::text, true);
        BEGIN
            FOREACH altered IN ARRAY tables LOOP
                EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', altered);
                IF attempt = 1 OR total_ms IS NULL THEN
                    -- A transaction may have been queued behind us since this attempt began.
                    left_ms := least(deadlock_ms / 10, 100, deadlock_ms * 0.8 - 1000 * date_part('epoch', clock_timestamp() - began));
                ELSE
                    -- Several tables are busy, so wait until shortly before the next check that could find a deadlock.
                    -- A session that holds no lock can't be part of one.
                    WITH sessions AS (
                        SELECT 1000 * date_part('epoch', clock_timestamp() - min(waitstart)) AS waited_ms FROM pg_locks
                        GROUP BY pid HAVING bool_or(granted AND locktype <> 'virtualxid')
                    )
                    SELECT deadlock_ms * 0.8 - coalesce(max(waited_ms), 0) INTO left_ms
                    FROM sessions WHERE waited_ms < deadlock_ms * 1.2;
                END IF;
                left_ms := least(left_ms, 1000 * date_part('epoch', end_time - clock_timestamp()));
                PERFORM set_config('lock_timeout', greatest(left_ms, 1)::text, true);
            END LOOP;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF altered = tables[1] OR attempt = 20 OR clock_timestamp() >= end_time THEN
                RAISE;
            END IF;
            tables := altered || array_remove(tables, altered);
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', '1s', true);
END
{quote};


CREATE INDEX done_jobs_keys ON {schema}.done_jobs (hashtextextended(unique_key, hashtextextended(queue, 0)), (id + 0))
    WHERE num_nonnulls(unique_key) = 1;
CREATE INDEX ended_members_dead ON {schema}.ended_members ((job + 0)) WHERE how IN ('dead', 'expired');

CREATE TABLE {schema}.early_signals (
    run_id bigint NOT NULL,
    number bigint NOT NULL,
    PRIMARY KEY (run_id, number),
    CONSTRAINT early_signals_conflicts EXCLUDE USING gist (
        int8range(run_id, run_id, '[]') WITH &&, int8range(nullif(number, 0), nullif(number, 0), '[]') WITH &&
    )
) WITH (vacuum_truncate = false);

-- The table gets the owner and the grants of `jobs`, even if a superuser runs the migration.
DO {quote}
DECLARE
    jobs record;
    granted record;
BEGIN
    SELECT relowner::regrole AS owner, coalesce(relacl, acldefault('r', relowner)) AS acl INTO jobs
    FROM pg_class WHERE oid = format('%I.jobs', {name})::regclass;
    BEGIN
        EXECUTE format('ALTER TABLE %I.early_signals OWNER TO %s', {name}, jobs.owner);
    EXCEPTION WHEN insufficient_privilege THEN
        -- The grants below still give that role access.
        NULL;
    END;
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM aclexplode(jobs.acl)
    LOOP
        EXECUTE format('GRANT %1$s ON %2$I.early_signals TO %3$s',
            granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

{function take_group_heads}

{function end_job}

{function replace_job}

{function follow_fan_ins}

{function hold_run}

{function save_step}

{function wake_run}

{function follow_run}

{function leave_run}

{function link_dead_job}

{function cancel_unstarted}

{function begin_if_signalled}

{function request_cancel}

{function forget_steps}

{function require_sagas}

{function save_saga_step}

{function lock_run}

{function lock_if_requested}

{function lock_members}

{function has_fan_in}

{function encode_lease}

{function after_leases}

{function await_members}

{function roll_back_run}

{function drop_rerun}

{function sender_lock}

{function announce_sender}

{function is_shared}

{function pin_job}

{function has_sender}

{function store_findable_request}

{function has_later_request}

{function plan_replacement}

{function delete_replaced}

{function store_signal}

{function store_cancel_request}

{function put_keyed}
{function register_signal}
{function close_to_signals}
{function has_signals}
{function cancel_claim}
{function close_unsignalled}
{function retry_cancel}
{function trim_early_signals}
{function claim_bounded}

GRANT EXECUTE ON FUNCTION {schema}.register_signal(bigint, bigint), {schema}.close_to_signals(bigint[]),
    {schema}.has_signals(bigint), {schema}.cancel_claim(bigint, text, bigint, bigint), {schema}.trim_early_signals(),
    {schema}.close_unsignalled(bigint[], timestamptz), {schema}.retry_cancel(bigint, bigint) TO PUBLIC;

GRANT EXECUTE ON FUNCTION {schema}.sender_lock(text, text, bigint), {schema}.announce_sender(text, bigint),
    {schema}.is_shared(bigint), {schema}.pin_job(bigint), {schema}.has_sender(text, bigint), {schema}.store_findable_request(bigint, text, bigint),
    {schema}.has_later_request(text, bigint), {schema}.plan_replacement(text, bigint, bigint, boolean),
    {schema}.delete_replaced(bigint, text, text, bigint) TO PUBLIC;

GRANT EXECUTE ON FUNCTION {schema}.require_sagas(),
    {schema}.save_saga_step(bigint, text, bigint, bigint, bigint, text, text, bytea, text), {schema}.lock_run(text, bigint),
    {schema}.await_members(bigint, bigint), {schema}.roll_back_run(bigint, bigint, text, bigint[], bigint[], bigint[], boolean),
    {schema}.encode_lease(bigint), {schema}.after_leases(bigint), {schema}.begin_if_signalled(bigint, bigint),
    {schema}.lock_if_requested(bigint),
    {schema}.lock_members(bigint), {schema}.has_fan_in(bigint), {schema}.drop_rerun(text, text) TO PUBLIC;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 26;
UPDATE {schema}.schema_version SET revision = DEFAULT;
