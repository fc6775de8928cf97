-- Recognizing claims and events that a failover has lost. See docs/decisions/lost-commits.md.

-- Returns a stamp that changes whenever commits may have been lost. Its highest bit is set, so it is never 0. The
-- replay position changes when a backend's crash restarts the others, and the sequence's OID tells copies on one
-- server apart. It is SECURITY DEFINER so that all roles get the same result.
CREATE OR REPLACE FUNCTION {schema}.hash_server() RETURNS bigint LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
DECLARE
    hash bigint := hashfloat8extended(date_part('epoch', pg_postmaster_start_time()), {job_ids}::regclass::oid::bigint);
BEGIN
    BEGIN
        hash := pg_lsn_hash_extended(coalesce(pg_last_wal_replay_lsn(), '0/0'), hash);
    EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR undefined_function OR object_not_in_prerequisite_state OR internal_error THEN
        -- Some hosts refuse that function.
        NULL;
    END;
    RETURN hash & {stamp_mask} | (1::bigint << {highest_stamp_bit});
END
{quote};

-- Declared IMMUTABLE so that a plan holds the hash as a constant. No plan outlives its server. One that was made
-- before a standby's promotion has an outdated value, which only makes the checks take their slow path.
CREATE OR REPLACE FUNCTION {schema}.server_stamp() RETURNS bigint LANGUAGE plpgsql IMMUTABLE AS {quote}
BEGIN
    RETURN {schema}.hash_server();
END
{quote};

-- Returns the count of a claim that is packed as core's `engine/stamp.rs` describes, or -1 if the job's row has another
-- claim or the step was lost. A plain count is returned unchanged.
CREATE OR REPLACE FUNCTION {schema}.find_claim_count(job bigint, claims bigint) RETURNS bigint
LANGUAGE plpgsql STABLE {generic_planner} AS {quote}
DECLARE
    nth bigint := (claims >> {stamp_bits}) & {step_mask};
BEGIN
    IF claims >= 0 THEN
        RETURN claims;
    END IF;
    RETURN coalesce((
        SELECT attempts + released FROM {schema}.jobs
        WHERE id = job AND stamp # (attempts + released) = claims & {stamp_mask} AND (
            nth = 0 OR stamp = {schema}.server_stamp()
            OR (SELECT ended_at FROM {schema}.steps WHERE steps.run_id = jobs.run_id AND number = nth) IS NOT NULL
        )
    ), -1);
END
{quote};

-- Returns whether a workflow was claimed on another server, and has a child that isn't done. Its worker may then
-- have seen that child finish in a commit that was lost.
CREATE OR REPLACE FUNCTION {schema}.may_misjudge_children(parent bigint) RETURNS boolean
LANGUAGE plpgsql STABLE {generic_planner} AS {quote}
BEGIN
    RETURN EXISTS (
        SELECT FROM {schema}.steps
        WHERE run_id = (SELECT run_id FROM {schema}.jobs WHERE id = parent AND stamp <> {schema}.server_stamp()) AND fan_in IS NOT NULL
            AND ({schema}.has_member(fan_in)
                OR (SELECT true FROM {schema}.ended_members WHERE fan_in = steps.fan_in AND how <> 'done' LIMIT 1))
    );
END
{quote};

-- Returns whether the event at offset `nth` still has this stamp, or has been trimmed. On a standby, an event
-- beyond the stream's end isn't lost: the reader may have seen it on a replica that is further ahead.
--
-- It isn't STABLE, for the reason given at `find_run`.
CREATE OR REPLACE FUNCTION {schema}.event_survives(wanted text, nth bigint, its_stamp bigint) RETURNS boolean
LANGUAGE plpgsql {generic_planner} AS {quote}
BEGIN
    RETURN coalesce((
        SELECT coalesce((
            SELECT stamp IS NOT DISTINCT FROM its_stamp FROM {schema}.events WHERE stream = streams.id AND "offset" = nth
        ), CASE WHEN nth <= head THEN true END) FROM {schema}.streams
        WHERE hashtextextended(name, 0) = hashtextextended(wanted COLLATE "C", 0) AND name IS NOT DISTINCT FROM wanted
        ORDER BY generation DESC LIMIT 1
    ), pg_is_in_recovery());
END
{quote};

GRANT EXECUTE ON FUNCTION {schema}.hash_server(), {schema}.server_stamp(), {schema}.find_claim_count(bigint, bigint),
    {schema}.may_misjudge_children(bigint), {schema}.event_survives(text, bigint, bigint) TO PUBLIC;
