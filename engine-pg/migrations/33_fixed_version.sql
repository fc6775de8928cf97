-- Stop all processes older than 0.1.9 before this migration. It sets the schema version to 32, which 0.1.9 accepts, and
-- using a feature no longer raises it.
--
-- Commit it by itself: it locks no existing table, but a 0.1.9 transaction that uses a feature for the first time waits for it.
-- It can be run repeatedly.
--
-- It drops nothing: 0.1.9 refuses a schema that lacks one of its functions, and dropping a trigger or an index takes an
-- exclusive lock.

-- The triggers that raised the version now do nothing. Each body must still name the schema, or 0.1.9 concludes that
-- the schema was renamed, and refuses it.
CREATE OR REPLACE FUNCTION {schema}.require_version(needed bigint) RETURNS void LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN;
    PERFORM {schema}.latest_migration();
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.raise_version() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    RETURN NULL;
    PERFORM {schema}.latest_migration();
END
{quote};

-- A transaction that still sees the previous version inserts a dummy check to fire this trigger.
CREATE OR REPLACE FUNCTION {schema}.raise_for_groups() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
BEGIN
    -- Nothing updates this function if the schema is renamed.
    IF tg_table_schema = {name} THEN
        DELETE FROM {schema}.group_checks WHERE queue = '' AND group_key = new.group_key;
    END IF;
    RETURN NULL;
END
{quote};

REVOKE ALL ON FUNCTION {schema}.raise_version(), {schema}.raise_for_groups() FROM PUBLIC;

-- This table stays empty, so that step keys don't change. Only a new schema has a salt.
DO {quote}
DECLARE
    jobs regclass := format('%I.jobs', {name});
    owner regrole := (SELECT relowner FROM pg_class WHERE oid = jobs);
    granted record;
BEGIN
    IF EXISTS (
        SELECT FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid
        WHERE relname = 'step_key_salt' AND attname = 'drawn_at'
            AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = {name})
    ) THEN
        RETURN;
    END IF;
    CREATE TABLE {schema}.step_key_salt (
        salt bigint,
        drawn_at timestamptz PRIMARY KEY DEFAULT clock_timestamp()
    );
    -- It gets the grants and the owner of `jobs`, so that it doesn't depend on the role that runs the migration.
    FOR granted IN
        SELECT DISTINCT privilege_type AS privilege, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_class CROSS JOIN LATERAL aclexplode(coalesce(relacl, acldefault('r', relowner))) WHERE oid = jobs
    LOOP
        EXECUTE format('GRANT %s ON %I.step_key_salt TO %s', granted.privilege, {name}, granted.role);
    END LOOP;
    BEGIN
        EXECUTE format('ALTER TABLE %I.step_key_salt OWNER TO %s', {name}, owner);
    EXCEPTION WHEN insufficient_privilege THEN
        RAISE WARNING 'alkstore: % could not become the owner of step_key_salt, so % must not be dropped', owner, current_user;
    END;
END
{quote};

{function require_staged_events}

{function append}

{function apply}

{function claim_bounded}

{function claim_quiet}

{function continue_run}

{function encode_lease}

{function end_cancelled}

{function end_dead_key}

{function forget_steps}

{function insert_run}

{function join_group}

{function leave_notice}

{function remembers_key}

{function roll_back_run}

{function save_saga_step}

{function save_step}

{function set_retry_policy}

{function store_cancel_request}

{function latest_migration}

-- These come last, because a transaction that is already raising the version waits for the row. Such transactions can
-- also have left several rows, of which the highest counts. There is none if the table was truncated.
UPDATE {schema}.schema_version SET version = greatest(version, 32), revision = {schema}.latest_migration()
WHERE version >= (SELECT max(version) FROM {schema}.schema_version);
DELETE FROM {schema}.schema_version WHERE version < 32;
INSERT INTO {schema}.schema_version (version, revision) SELECT 32, {schema}.latest_migration()
WHERE NOT EXISTS (SELECT FROM {schema}.schema_version WHERE version >= 32);
