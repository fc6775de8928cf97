-- Marks an event that SQL has appended while earlier releases could still open the schema.
ALTER TABLE {schema}.staged_events ADD raises_version boolean;

