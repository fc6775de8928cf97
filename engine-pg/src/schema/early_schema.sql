-- Completes a schema of the earliest releases, as an open does.
DO {quote}
DECLARE
    outdated text;
BEGIN
    SELECT string_agg(format('%I.%I', schemaname, indexname), ', ') INTO outdated FROM pg_indexes
    WHERE schemaname = {name} AND tablename = 'jobs' AND indexname IN ('jobs_pending', 'jobs_lifetime');
    IF outdated IS NOT NULL THEN
        EXECUTE 'DROP INDEX ' || outdated;
        EXECUTE {pending_indexes};
    END IF;
    IF to_regclass(format('%I.locks_token_seq', {name})) IS NULL THEN
        EXECUTE {lock_tokens};
    END IF;
END
{quote};

