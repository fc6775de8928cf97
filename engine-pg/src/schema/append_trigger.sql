-- Raises the schema version when the first append commits.
DROP TRIGGER IF EXISTS first_append ON {schema}.staged_events;
CREATE CONSTRAINT TRIGGER first_append AFTER INSERT ON {schema}.staged_events INITIALLY DEFERRED
    FOR EACH ROW WHEN (new.raises_version AND {schema}.fires_triggers())
    EXECUTE FUNCTION {schema}.require_staged_events();
ALTER TABLE {schema}.staged_events ENABLE ALWAYS TRIGGER first_append;
