-- CREATE SCHEMA IF NOT EXISTS needs the right to create schemas even if this one exists.
DO {quote}
BEGIN
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = {name}) THEN
        CREATE SCHEMA {schema};
    END IF;
END
{quote};

