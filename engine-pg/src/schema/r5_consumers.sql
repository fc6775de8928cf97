-- Attempts at the event after the offset `attempts_after`. They count only while that is the saved
-- offset, so a save need not reset them.
ALTER TABLE {schema}.offsets ADD attempts bigint, ADD attempts_after bigint;
-- The consumer is listed even at offset 0. Other rows at 0 are left by transactions that read an offset.
ALTER TABLE {schema}.offsets ADD registered boolean NOT NULL DEFAULT false;
