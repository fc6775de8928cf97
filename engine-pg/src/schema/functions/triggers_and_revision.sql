-- Whether triggers should fire, the schema's revision, and counting late jobs.

-- Returns whether triggers should fire for the current write.
--
-- With `session_replication_role = replica`, it may be a copy of another database's write, whose
-- effects are being copied too. Triggers then fire only for the engine's statements, which carry a
-- tag, and for writes made by this schema's functions.
CREATE OR REPLACE FUNCTION {schema}.fires_triggers() RETURNS boolean LANGUAGE plpgsql AS {quote}
DECLARE
    call_stack text;
BEGIN
    IF current_setting('session_replication_role') <> 'replica' OR strpos(current_query(), '{statement_tag}') > 0 THEN
        RETURN true;
    ELSIF current_query() IS NULL AND pg_trigger_depth() = 0 THEN
        -- This is a logical replication worker.
        RETURN false;
    END IF;
    -- The stack starts with this function, and includes the calling functions' statements.
    GET DIAGNOSTICS call_stack = PG_CONTEXT;
    -- This caller is the trigger itself, not the source of the write.
    call_stack := replace(call_stack, '.check_before_draw()', '');
    RETURN strpos(split_part(call_stack, 'fires_triggers()', 2), {inner_quote}{schema}.{inner_quote}) > 0;
END
{quote};

-- Returns the schema's revision, even after a TRUNCATE or to a snapshot from before the migration. Every migration
-- replaces this function, which locks no table. `inspect.rs` reads the number from its body.
CREATE OR REPLACE FUNCTION {schema}.latest_migration() RETURNS bigint LANGUAGE plpgsql AS {quote}
BEGIN
    RETURN {revision};
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.fires_triggers(), {schema}.latest_migration() TO PUBLIC;

-- Invalidates the workers' watermarks when an update makes a job pending at an earlier position
-- than a new job's. Inserts do this themselves, because a trigger would slow all of them down. See
-- docs/decisions/postgres-watermarks.md.
CREATE OR REPLACE FUNCTION {schema}.count_late_job() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    PERFORM nextval(format('%I.late_jobs_seq', tg_table_schema)::regclass);
    RETURN NULL;
END
{quote};
