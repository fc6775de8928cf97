-- Cron schedules, and paused schedules. Their rows are masked: `next_at` and `interval_s` are the greatest
-- integer, which no runner of an earlier release fires or resets. The real values are in `masked_…`.
-- The constraint stops such a release from replacing a masked row.
ALTER TABLE {schema}.schedules
    ADD zone text,
    ADD catch_up text,
    ADD planned_at bigint,
    ADD is_paused boolean NOT NULL DEFAULT false,
    ADD masked_interval_s bigint,
    ADD masked_next_at bigint,
    ADD CONSTRAINT schedule_needs_a_later_release
        CHECK (masked_next_at IS NULL OR (next_at = 9223372036854775807 AND interval_s = 9223372036854775807));

CREATE INDEX schedules_cron_next ON {schema}.schedules (masked_next_at, name)
    WHERE zone IS NOT NULL AND NOT is_paused;
CREATE INDEX schedules_cron_planned ON {schema}.schedules (planned_at)
    WHERE zone IS NOT NULL AND NOT is_paused;

CREATE TRIGGER schedule_masked AFTER INSERT OR UPDATE OF masked_next_at ON {schema}.schedules
    FOR EACH ROW WHEN (new.masked_next_at IS NOT NULL) {raise_version};
