-- Looking up jobs in a transaction that may have deferred changes to unique jobs.

-- Reads a job inside a transaction, first applying any replacement that the transaction deferred.
CREATE OR REPLACE FUNCTION {schema}.find_job(
    job bigint, OUT live {schema}.jobs, OUT dead {schema}.dead_jobs, OUT done {schema}.done_jobs
) LANGUAGE plpgsql {planner} AS {quote}
BEGIN
    -- Read the live table first, so that we don't miss a job that finishes meanwhile.
    SELECT * INTO live FROM {schema}.jobs WHERE id = job;
    IF live.replaced_by = pg_current_xact_id_if_assigned() THEN
        PERFORM {schema}.apply_note(live.queue, live.unique_key);
        SELECT * INTO live FROM {schema}.jobs WHERE id = job;
    ELSIF live.id IS NULL THEN
        SELECT * INTO dead FROM {schema}.dead_jobs WHERE id = job;
        SELECT * INTO done FROM {schema}.done_jobs WHERE id = job;
    END IF;
END
{quote};

-- Returns a key's live job. If this transaction deferred a rerun and the original job has since
-- finished, the rerun is enqueued now and its id is returned.
CREATE OR REPLACE FUNCTION {schema}.find_key(of_queue text, of_key text) RETURNS bigint LANGUAGE plpgsql
{planner} AS {quote}
DECLARE
    live bigint;
BEGIN
    LOOP
        live := (SELECT job FROM {schema}.unique_keys WHERE queue = of_queue AND key = of_key AND free_at IS NULL);
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RETURN live;
        END IF;
        PERFORM FROM {schema}.key_notes WHERE {is_own_note} AND queue = of_queue AND key = of_key LIMIT 1;
        IF NOT FOUND OR EXISTS (SELECT FROM {schema}.jobs WHERE id = live) THEN
            RETURN live;
        END IF;
        PERFORM {schema}.apply_note(of_queue, of_key);
    END LOOP;
END
{quote};

-- Grant explicitly, because the database's default privileges may exclude other roles. These grants
-- also cover `unique_jobs.sql` and `end_jobs.sql`.
GRANT EXECUTE ON FUNCTION {schema}.lock_key(text, text, boolean), {schema}.debounce({schema}.next_runs, bigint, bigint),
    {schema}.insert_run(bigint, bigint, {schema}.next_runs, bigint),
    {schema}.set_next_run(bigint, {schema}.next_runs, bigint, bigint), {schema}.take_note(text, text),
    {schema}.apply_note(text, text), {schema}.apply_notes(boolean), {schema}.end_key(bigint, text, text, bigint),
    {schema}.replace_job(bigint, text, {schema}.next_runs, bigint, bigint), {schema}.hold_job(bigint, text, text),
    {schema}.mark_skipped(bigint, bigint[], bigint[], bigint),
    {schema}.put_keyed({schema}.next_runs, text, bigint, boolean, boolean, bigint),
    {schema}.end_job(bigint, text, bigint, text, bigint, bytea, bigint, boolean, boolean),
    {schema}.ack_plain(bigint, text, bigint[], bigint[]), {schema}.find_job(bigint), {schema}.find_key(text, text) TO PUBLIC;
GRANT EXECUTE ON FUNCTION {schema}.put_keyed_serializable({schema}.next_runs, bigint),
    {schema}.put_keyed_rerun(bigint, {schema}.next_runs, bigint, bigint),
    {schema}.put_keyed_deferred(bigint, {schema}.next_runs, bigint, bigint, boolean, boolean, bigint),
    {schema}.wait_for_key_row(text, text) TO PUBLIC;
