-- Autovacuum gives way to a lock after deadlock_timeout. This lock delays no reader or writer. They do
-- wait behind the locks of the migration, so those have a short timeout.
DO {quote}
DECLARE
    altered regclass;
BEGIN
    PERFORM set_config('lock_timeout', least(setting::bigint + 2000, 2147483647)::text, true)
    FROM pg_settings WHERE name = 'deadlock_timeout';
    FOR altered IN
        SELECT oid FROM pg_class
        WHERE relkind = 'r' AND relname = ANY (string_to_array('{tables}', ' '))
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
        ORDER BY relname
    LOOP
        EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', altered);
    END LOOP;
    PERFORM set_config('lock_timeout', '1s', true);
END
{quote};

