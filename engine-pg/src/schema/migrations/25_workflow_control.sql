-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('schema_version', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name}) ORDER BY relname
    );
    altered regclass;
    began timestamptz;
    left_ms bigint;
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
        began := clock_timestamp();
        BEGIN
            FOREACH altered IN ARRAY tables LOOP
                EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', altered);
                -- A transaction may have been queued behind us since this attempt began.
                left_ms := deadlock_ms * 0.8 - 1000 * date_part('epoch', clock_timestamp() - began);
                PERFORM set_config('lock_timeout', greatest(least(deadlock_ms / 10, 100, left_ms), 1)::text, true);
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

{function require_run_control}
{function release_joins}
{function store_signal}
{function store_cancel_request}
{function find_run}
{function find_run_by_key}
{function link_dead_job}
{function signal_live_or_dead}
{function end_cancelled}
{function cancel_unstarted}
{function request_cancel}
{function continue_run}
{function set_workflow_policy}
GRANT EXECUTE ON FUNCTION {schema}.require_run_control(), {schema}.release_joins(bigint, bigint[]),
    {schema}.store_signal(bigint, text, bigint, bigint, text, bytea), {schema}.store_cancel_request(bigint, text, bigint),
    {schema}.find_run(bigint, text, bigint), {schema}.find_run_by_key(text, text), {schema}.link_dead_job(bigint),
    {schema}.signal_live_or_dead(bigint, text, bigint, text, bytea, boolean), {schema}.end_cancelled(bigint, bigint),
    {schema}.cancel_unstarted(bigint, bigint), {schema}.request_cancel(bigint, text, bigint, boolean),
    {schema}.continue_run(bigint, bigint, bigint, bytea, text), {schema}.set_workflow_policy(text, bigint, boolean) TO PUBLIC;

{function record_failed_try}
{function run_job_now}
{function forget_steps}
{function find_queue_of}
GRANT EXECUTE ON FUNCTION {schema}.run_job_now(bigint, text, bigint), {schema}.forget_steps(bigint, text, bigint, bigint, boolean),
    {schema}.record_failed_try(bigint, text, bigint, bigint, bigint, bytea, text), {schema}.find_queue_of(bigint, bigint) TO PUBLIC;

{function hold_run}
{function save_step}
{function suspend_run}
{function send_signal}
{function forget_run}
{function follow_run}
{function set_queue_policy}

{function claim_quiet}
GRANT EXECUTE ON FUNCTION {schema}.claim_quiet(bigint, text, text, bigint, bigint, boolean, bigint[], bigint[]) TO PUBLIC;

{function ack_handled}
GRANT EXECUTE ON FUNCTION {schema}.ack_handled(bigint, text, bigint, bigint) TO PUBLIC;
{function ack_all_handled}
GRANT EXECUTE ON FUNCTION {schema}.ack_all_handled(bigint, text, bigint[], bigint) TO PUBLIC;

{function apply_step}
{function apply}
REVOKE ALL ON FUNCTION {schema}.apply(text) FROM PUBLIC;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 25;
UPDATE {schema}.schema_version SET revision = DEFAULT;
