-- Each of these tables has a column whose default draws from a sequence. See `functions/reserved_ids.sql`.
CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.jobs EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.jobs ENABLE ALWAYS TRIGGER before_draw;
CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.unique_keys EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.unique_keys ENABLE ALWAYS TRIGGER before_draw;
CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.group_checks EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.group_checks ENABLE ALWAYS TRIGGER before_draw;
CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.streams EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.streams ENABLE ALWAYS TRIGGER before_draw;
CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.staged_events EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.staged_events ENABLE ALWAYS TRIGGER before_draw;
CREATE OR REPLACE TRIGGER before_draw BEFORE INSERT ON {schema}.locks EXECUTE FUNCTION {schema}.check_before_draw();
ALTER TABLE {schema}.locks ENABLE ALWAYS TRIGGER before_draw;

-- This must act on replicated rows too, so it doesn't ask `fires_triggers`.
CREATE OR REPLACE TRIGGER reservation_added AFTER INSERT OR UPDATE ON {schema}.reserved_ids
    FOR EACH ROW EXECUTE FUNCTION {schema}.recheck_reservations();
ALTER TABLE {schema}.reserved_ids ENABLE ALWAYS TRIGGER reservation_added;
