-- Commit the previous migration before this one. Applications enqueue and append in either order, so
-- on a busy database one transaction can't lock both the job tables and the tables that appends use.

-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('schema_version staged_events', ' '))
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

-- Raises the schema version when the first append commits.
DROP TRIGGER IF EXISTS first_append ON {schema}.staged_events;
CREATE CONSTRAINT TRIGGER first_append AFTER INSERT ON {schema}.staged_events INITIALLY DEFERRED
    FOR EACH ROW WHEN (new.raises_version AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.require_staged_events();
ALTER TABLE {schema}.staged_events ENABLE ALWAYS TRIGGER first_append;

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 24;
UPDATE {schema}.schema_version SET revision = DEFAULT;
