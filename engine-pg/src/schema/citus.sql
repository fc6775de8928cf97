-- The empty table and the trigger function that make Citus commit in two phases; see `citus.rs`.
-- This file can be run repeatedly.

-- Without a primary key, `DELETE` fails if the table is published for logical replication.
CREATE TABLE IF NOT EXISTS {schema}.two_phase_commit (id int PRIMARY KEY);

DO {quote}
DECLARE
    marker regclass := format('%I.two_phase_commit', {name});
BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = marker) THEN
        PERFORM pg_catalog.citus_add_local_table_to_metadata(marker);
    END IF;
END
{quote};

-- Our planner settings inflate the cost of the scan, which could trigger JIT compilation.
CREATE OR REPLACE FUNCTION {schema}.force_two_phase_commit() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS {quote}
BEGIN
    -- After a schema rename, the table name below is stale, and opening writes before it updates this function.
    IF TG_TABLE_SCHEMA = {name} THEN
        DELETE FROM {schema}.two_phase_commit;
        PERFORM set_config('alkstore.two_phase_commit', 'on', true);
    END IF;
    RETURN NULL;
END
{quote};
