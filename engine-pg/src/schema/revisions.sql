-- The last migration that was applied. The version is the last one that a release must know.
ALTER TABLE {schema}.schema_version ADD revision bigint;

-- Raises the version to the argument of the trigger. It locks no row once the version is that high.
CREATE FUNCTION {schema}.raise_version() RETURNS trigger LANGUAGE plpgsql AS {quote}
BEGIN
    EXECUTE format('UPDATE %I.schema_version SET version = $1 WHERE version < $1', tg_table_schema)
        USING tg_argv[0]::bigint;
    RETURN NULL;
END
{quote};

