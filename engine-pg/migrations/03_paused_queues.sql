-- Queues whose jobs are not claimed.
CREATE TABLE {schema}.paused_queues (
    queue text COLLATE "C" PRIMARY KEY
);
-- Lists the dead jobs of a queue.
CREATE INDEX dead_jobs_queue ON {schema}.dead_jobs (queue, id);
-- Last boundary that has fired.
ALTER TABLE {schema}.schedules ADD fired_at bigint;

-- A role that may use the jobs may use the new table too.
DO {quote}
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(relacl)
        WHERE relname = 'jobs'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    LOOP
        EXECUTE format('GRANT %s ON %I.paused_queues TO %s',
            granted.privilege_type, {name}, granted.role);
    END LOOP;
END
{quote};

UPDATE {schema}.schema_version SET version = 3;
