-- Locks all tables that the migration alters, before it alters any.
DO {quote}
DECLARE
    deadlock_ms bigint := (SELECT setting FROM pg_settings WHERE name = 'deadlock_timeout');
    tables regclass[] := ARRAY(
        SELECT oid FROM pg_class WHERE relkind = 'r' AND relname = ANY (string_to_array('dead_jobs schema_version', ' '))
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

-- The queues whose deaths leave notices, with the settings of those. An export by an earlier release would lack them.
CREATE TABLE {schema}.death_notices (
    visibility_timeout_s bigint NOT NULL,
    max_attempts bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    backoff_max_s bigint,
    dead_letter_retention_s bigint,
    queue text COLLATE "C" PRIMARY KEY
) WITH (vacuum_truncate = false);

CREATE TRIGGER death_notices_added AFTER INSERT ON {schema}.death_notices
    FOR EACH ROW EXECUTE FUNCTION {schema}.raise_version(19);

-- A role that may use the jobs may use death_notices too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT %s ON %I.death_notices TO %s', granted.privilege, {name}, granted.role);
    END LOOP;
END
{quote};

-- Enqueues the notice of a death. A trigger also serves earlier releases.
CREATE OR REPLACE FUNCTION {schema}.leave_notice() RETURNS trigger LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS {quote}
DECLARE
    notices record;
BEGIN
    -- After a rename of the schema, an earlier release does not renew this function. No queue has notices then, or that
    -- release could not have opened it.
    IF TG_TABLE_SCHEMA <> {name} OR current_setting('alkstore.imports', true) = 'yes' THEN
        RETURN NULL;
    END IF;
    SELECT * INTO notices FROM {schema}.death_notices WHERE queue = new.queue;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    PERFORM {schema}.insert_run(new.died_at, nextval({job_ids}), ROW(
        0, new.died_at, notices.max_attempts, new.died_at, NULL, notices.visibility_timeout_s, notices.backoff_base_s,
        notices.backoff_max_s, notices.dead_letter_retention_s, new.queue || ':deaths', NULL, new.headers,
        convert_to(
            format('{"id":%s,"attempts":%s,"error":%s,"payload":', new.id, new.attempts, to_json(coalesce(new.last_error, ''))),
            'UTF8'
        ) || new.payload || convert_to('}', 'UTF8'), NULL, NULL
    ), NULL);
    IF pg_notification_queue_usage() < 0.9 THEN
        PERFORM pg_notify({channel}, '00000000q' || new.queue || ':deaths');
    END IF;
    RETURN NULL;
END
{quote};

CREATE OR REPLACE TRIGGER death_leaves_notice AFTER INSERT ON {schema}.dead_jobs
    FOR EACH ROW EXECUTE FUNCTION {schema}.leave_notice();

ALTER TABLE {schema}.schema_version ALTER revision SET DEFAULT 19;
UPDATE {schema}.schema_version SET revision = DEFAULT;
