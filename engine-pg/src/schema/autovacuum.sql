-- Autovacuum's defaults can't keep up with a busy queue: its tables grow to gigabytes, and its rate halves. So the tables
-- whose rows come and go are vacuumed sooner, and with ten times the cost limit. Removing the cost delay would also work,
-- but an unthrottled vacuum can use up a cloud disk's burst credits.
--
-- A table keeps any value that it already has. It gets no scale factor above the server's, and no cost limit below it.
DO {quote}
DECLARE
    -- -1 makes autovacuum use `vacuum_cost_limit`. If this role or session overrides that, we can't see the server's value,
    -- and assume the default.
    server_cost_limit int := coalesce(nullif(current_setting('autovacuum_vacuum_cost_limit')::int, -1), (
        SELECT CASE WHEN source IN ('user', 'database user', 'client', 'session') THEN boot_val ELSE setting END::int
        FROM pg_settings WHERE name = 'vacuum_cost_limit'
    ));
    server_scale_factor float8 := current_setting('autovacuum_vacuum_scale_factor');
    target regclass;
    own_settings text[];
BEGIN
    FOR target IN
        SELECT format('%I.%I', {name}, table_name) FROM unnest(ARRAY[
            'jobs', 'dead_jobs', 'done_jobs', 'unique_keys', 'next_runs', 'key_notes', 'rated_groups', 'group_checks',
            'bookmarks', 'fan_ins', 'ended_members', 'steps', 'suspensions', 'signals', 'early_signals', 'requeued_runs',
            'events', 'staged_events'
        ]) AS table_name
    LOOP
        -- Waits for an operator who is changing the settings. This lock delays no reader or writer.
        EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', target);
        own_settings := ARRAY(SELECT option_name FROM pg_class, pg_options_to_table(reloptions) WHERE oid = target);
        IF server_scale_factor > 0.01 AND NOT own_settings && ARRAY['autovacuum_vacuum_scale_factor'] THEN
            EXECUTE format('ALTER TABLE %s SET (autovacuum_vacuum_scale_factor = 0.01)', target);
        END IF;
        -- The limit and the delay set the pace together, so we leave the limit alone if the operator has set a delay.
        IF server_cost_limit < 2000 AND NOT own_settings && ARRAY['autovacuum_vacuum_cost_limit', 'autovacuum_vacuum_cost_delay'] THEN
            EXECUTE format('ALTER TABLE %s SET (autovacuum_vacuum_cost_limit = 2000)', target);
        END IF;
    END LOOP;
END
{quote};
