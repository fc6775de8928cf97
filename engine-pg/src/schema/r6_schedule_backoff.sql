ALTER TABLE {schema}.schedules ADD backoff_max_s bigint;

-- Earlier releases would fire and export a schedule without the maximum of its retry delay.
CREATE TRIGGER schedule_backoff AFTER INSERT OR UPDATE OF backoff_max_s ON {schema}.schedules
    FOR EACH ROW WHEN (new.backoff_max_s IS NOT NULL) {raise_version};
