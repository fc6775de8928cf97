-- The `APPLY` statement, which stores a command's jobs, events and step in any driver's transaction.

-- Stores a command's step, or fails the caller's transaction. Unlike `save_step`, it refuses a step
-- that is already stored, because the caller's other writes would then happen twice.
CREATE OR REPLACE FUNCTION {schema}.apply_step(step jsonb) RETURNS void LANGUAGE plpgsql {generic_planner} AS {quote}
DECLARE
    job bigint := step ->> 'job';
    claims bigint := step ->> 'claims';
    nth bigint := step ->> 'number';
    workflow_id bigint;
    now bigint;
BEGIN
    IF (step - '{queue, job, claims, worker, number, name, value}'::text[] = '{}'
        AND step @@ '$.queue.type() == "string" && $.worker.type() == "string" && $.name.type() == "string" && $.value.type() == "string"
            && $.job.type() == "number" && $.claims.type() == "number" && $.number > 0'
        AND octet_length(step ->> 'name') BETWEEN 1 AND 255) IS NOT TRUE
    THEN
        PERFORM {schema}.refuse_argument('command', 'have a step with a valid queue, job, claims, worker, number, name and value');
    END IF;
    claims := {claim_count};
    -- An expired lease is accepted, because the caller may have been blocking heartbeats. The lock
    -- keeps other workers from taking the job over before the commit.
    SELECT coalesce(run_id, id) INTO workflow_id FROM {schema}.jobs
    WHERE id = job AND queue IS NOT DISTINCT FROM step ->> 'queue' AND attempts + released = claims
        AND worker_id = step ->> 'worker' AND {leased_until} IS NOT NULL
    FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'alkstore: the claim is lost: the job was cancelled, has finished or has gone to another attempt';
    END IF;
    now := floor(date_part('epoch', clock_timestamp()));
    -- A step that is being retried already has a row.
    INSERT INTO {schema}.steps AS stored (run_id, number, ended_at, name, kind, value)
    VALUES (workflow_id, nth, now, step ->> 'name', 'step', convert_to((step ->> 'value')::json::text, 'UTF8'))
    ON CONFLICT (run_id, number) DO UPDATE SET ended_at = excluded.ended_at, name = excluded.name, kind = excluded.kind,
        value = excluded.value, deadline = NULL, suspended_by = NULL
    WHERE stored.ended_at IS NULL;
    IF NOT FOUND THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = 'alkstore: the step is already stored';
    END IF;
    UPDATE {schema}.jobs SET run_id = workflow_id, has_begun = true, released = released + attempts - 1, attempts = 1, last_error = NULL,
        claim_expires_at = CASE WHEN {lease_is_fresh} THEN claim_expires_at
            ELSE now + least(visibility_timeout_s, 9223372036854775807 - now) END
    WHERE id = job AND (has_begun IS NULL OR attempts > 1 OR last_error IS NOT NULL OR NOT ({lease_is_fresh}));
END
{quote};

-- Applies a command, as specified by `Queues::apply_statement`.
--
-- Jobs are read with expressions and assignments only, which PL/pgSQL evaluates without starting
-- the executor.
CREATE OR REPLACE FUNCTION {schema}.apply(command text) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS {quote}
DECLARE
    parsed jsonb := command::jsonb;
    items jsonb := parsed -> 'jobs';
    item jsonb;
    job bigint;
BEGIN
    -- As in `enqueue`, this detects a restore without grants.
    IF has_function_privilege('public', {inner_quote}{schema}.apply(text){inner_quote}::regprocedure, 'EXECUTE') THEN
        PERFORM {schema}.check_producer('apply');
    END IF;
    IF parsed -> 'version' IS DISTINCT FROM '1' THEN
        PERFORM {schema}.refuse_argument('command', 'have version 1; if it is from a newer release, migrate the database');
    ELSIF jsonb_typeof(items) = 'array' AND parsed - 'jobs' = '{"version": 1}' THEN
        -- Lock unique keys in the same order as the engine's own batches, so that they can't
        -- deadlock. Grouped jobs keep the caller's order.
        IF items -> 1 ->> 'unique_key' IS NOT NULL THEN
            SELECT jsonb_agg(value ORDER BY CASE WHEN value ->> 'group_key' IS NOT NULL THEN ordinality END,
                (value ->> 'queue') COLLATE "C", (value ->> 'unique_key') COLLATE "C", ordinality)
            INTO items FROM jsonb_array_elements(items) WITH ORDINALITY;
        END IF;
        FOR nth IN 0..jsonb_array_length(items) - 1 LOOP
            item := items -> nth;
            IF (CASE WHEN item @@ 'strict $.queue.type() == "string" && $.payload.type() == "string"' THEN
                item - '{queue, payload, delay_s, run_at, priority, expires_s, max_attempts, visibility_timeout_s, backoff_base_s,
                    backoff_max_s, dead_letter_retention_s, headers, unique_key, on_conflict, unique_for_s, wake, group_key}'::text[] <> '{}'
                ELSE true END)
            THEN
                PERFORM {schema}.refuse_argument('command', 'have jobs with the arguments of enqueue');
            END IF;
            job := {schema}.enqueue(
                queue => item ->> 'queue', payload => item ->> 'payload', headers => (item ->> 'headers')::jsonb,
                delay_s => (item ->> 'delay_s')::bigint, run_at => (item ->> 'run_at')::bigint,
                priority => (item ->> 'priority')::bigint, expires_s => (item ->> 'expires_s')::bigint,
                max_attempts => (item ->> 'max_attempts')::bigint, visibility_timeout_s => (item ->> 'visibility_timeout_s')::bigint,
                backoff_base_s => (item ->> 'backoff_base_s')::bigint, backoff_max_s => (item ->> 'backoff_max_s')::bigint,
                dead_letter_retention_s => (item ->> 'dead_letter_retention_s')::bigint,
                unique_key => item ->> 'unique_key', on_conflict => item ->> 'on_conflict', unique_for_s => (item ->> 'unique_for_s')::bigint,
                wake => (item ->> 'wake')::boolean, group_key => item ->> 'group_key');
        END LOOP;
    ELSIF jsonb_typeof(parsed -> 'events') = 'array' AND parsed - 'events' = '{"version": 1}' THEN
        items := parsed -> 'events';
        FOR nth IN 0..jsonb_array_length(items) - 1 LOOP
            item := items -> nth;
            IF (CASE WHEN item @@ 'strict $.stream.type() == "string" && $.payload.type() == "string"'
                THEN item - '{stream, payload, key, headers, wake}'::text[] <> '{}' ELSE true END)
            THEN
                PERFORM {schema}.refuse_argument('command', 'have events with the arguments of append');
            END IF;
            PERFORM {schema}.append(stream => item ->> 'stream', payload => item ->> 'payload', key => item ->> 'key',
                headers => (item ->> 'headers')::jsonb, wake => (item ->> 'wake')::boolean);
        END LOOP;
    ELSIF jsonb_typeof(parsed -> 'step') = 'object' AND parsed - 'step' = '{"version": 1}' THEN
        PERFORM {schema}.apply_step(parsed -> 'step');
    ELSE
        PERFORM {schema}.refuse_argument('command', 'have exactly one of jobs, events and step');
    END IF;
END
{quote};

REVOKE ALL ON FUNCTION {schema}.apply(text) FROM PUBLIC;
