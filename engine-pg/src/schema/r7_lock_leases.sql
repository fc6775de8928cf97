-- The lease that led to the deadline `lease_end`. It is known only while that equals `expires_at`:
-- earlier releases renew a lock without these columns.
ALTER TABLE {schema}.locks ADD lease_s bigint, ADD lease_end bigint;
