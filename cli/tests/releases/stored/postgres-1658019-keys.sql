--
-- PostgreSQL database dump
--


-- Dumped from database version 15.18 (Debian 15.18-0+deb12u1)
-- Dumped by pg_dump version 15.18 (Debian 15.18-0+deb12u1)

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

--
-- Name: alkstore; Type: SCHEMA; Schema: -; Owner: -
--

CREATE SCHEMA alkstore;


--
-- Name: count_late_job(); Type: FUNCTION; Schema: alkstore; Owner: -
--

CREATE FUNCTION alkstore.count_late_job() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM nextval(format('%I.late_jobs_seq', tg_table_schema)::regclass);
    RETURN NULL;
END
$$;


--
-- Name: end_unique(bigint, text, text, bigint); Type: FUNCTION; Schema: alkstore; Owner: -
--

CREATE FUNCTION alkstore.end_unique(now bigint, queue text, key text, job bigint) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
#variable_conflict use_column
DECLARE
    next_job bigint;
    next_run_at bigint;
BEGIN
    DELETE FROM "alkstore".unique_keys
    WHERE queue = end_unique.queue AND key = end_unique.key AND job = end_unique.job
        AND free_at IS NULL AND unique_for_s = 0 AND NOT runs_again;
    IF FOUND THEN
        RETURN false;
    END IF;
    UPDATE "alkstore".unique_keys
    SET free_at = now + least(unique_for_s, 9223372036854775807 - greatest(now, 0))
    WHERE queue = end_unique.queue AND key = end_unique.key AND job = end_unique.job
        AND free_at IS NULL AND NOT runs_again;
    IF FOUND THEN
        RETURN false;
    END IF;
    UPDATE "alkstore".unique_keys SET job = DEFAULT, runs_again = false
    WHERE queue = end_unique.queue AND key = end_unique.key AND job = end_unique.job AND runs_again
    RETURNING job INTO next_job;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    WITH run AS (
        DELETE FROM "alkstore".next_runs
        WHERE queue = end_unique.queue AND key = end_unique.key
        RETURNING *
    )
    INSERT INTO "alkstore".jobs (id, unique_key, queue, payload, priority, run_at, created_at,
        expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
        dead_letter_retention_s, headers)
    OVERRIDING SYSTEM VALUE
    SELECT next_job, key, queue, payload, priority, run_at, created_at,
        expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
        dead_letter_retention_s, headers
    FROM run
    RETURNING run_at INTO next_run_at;
    IF next_run_at < now THEN
        PERFORM nextval('"alkstore".late_jobs_seq');
    END IF;
    RETURN true;
END
$$;


--
-- Name: insert_unique(bigint, text, text, text, bigint, bytea, bigint, bigint, bigint, bigint, bigint, bigint, bigint, bigint, text); Type: FUNCTION; Schema: alkstore; Owner: -
--

CREATE FUNCTION alkstore.insert_unique(now bigint, policy text, queue text, key text, unique_for_s bigint, payload bytea, run_at bigint, priority bigint, expires_at bigint, visibility_timeout_s bigint, max_attempts bigint, backoff_base_s bigint, dead_letter_retention_s bigint, backoff_max_s bigint, headers text, OUT id bigint, OUT outcome text, OUT wakes boolean) RETURNS record
    LANGUAGE plpgsql
    AS $$
#variable_conflict use_column
DECLARE
    taken "alkstore".unique_keys;
    live record;
BEGIN
    wakes := false;
    -- Before an id is drawn: a claim counts on it that writers of jobs hold this lock.
    LOCK TABLE "alkstore".jobs IN ROW EXCLUSIVE MODE;
    -- Each further round follows a change by another transaction.
    LOOP
        SELECT * INTO taken FROM "alkstore".unique_keys
        WHERE queue = insert_unique.queue AND key = insert_unique.key;
        IF taken.job IS NULL OR taken.free_at <= now THEN
            IF taken.free_at <= now THEN
                DELETE FROM "alkstore".unique_keys
                WHERE queue = insert_unique.queue AND key = insert_unique.key AND free_at <= now;
            END IF;
            -- Waits for a transaction that has inserted the key.
            INSERT INTO "alkstore".unique_keys (queue, key, unique_for_s)
            VALUES (queue, key, unique_for_s)
            ON CONFLICT DO NOTHING RETURNING job INTO id;
            CONTINUE WHEN NOT FOUND;
            INSERT INTO "alkstore".jobs (id, unique_key, queue, payload, priority, run_at, created_at,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers)
            OVERRIDING SYSTEM VALUE
            VALUES (id, key, queue, payload, priority, run_at, now,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers);
            IF run_at < now OR expires_at <= now OR floor(date_part('epoch', clock_timestamp() - interval '20 ms')) > floor(date_part('epoch', statement_timestamp())) THEN
                PERFORM nextval('"alkstore".late_jobs_seq');
            END IF;
            outcome := 'new';
            wakes := true;
            RETURN;
        END IF;

        id := taken.job;
        outcome := 'kept';
        IF taken.free_at > now THEN
            RETURN;
        END IF;
        SELECT claim_expires_at IS NULL AS is_pending, expires_at <= now AS has_expired INTO live
        FROM "alkstore".jobs WHERE id = taken.job;
        IF NOT FOUND THEN
            -- It has just ended, or was ended by a release that knows no keys.
            wakes := "alkstore".end_unique(now, queue, key, taken.job) OR wakes;
            CONTINUE;
        END IF;
        IF live.has_expired THEN
            WITH expired AS (
                DELETE FROM "alkstore".jobs WHERE id = taken.job AND expires_at <= now RETURNING *
            )
            INSERT INTO "alkstore".dead_jobs (id, unique_key, queue, payload, priority, run_at,
                created_at, expires_at, attempts, released, max_attempts, worker_id, claimed_at,
                visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers,
                last_error, died_at, purge_at)
            SELECT id, unique_key, queue, payload, priority, run_at,
                created_at, expires_at, attempts, released, max_attempts, worker_id, claimed_at,
                visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers,
                'expired', now, CASE WHEN dead_letter_retention_s IS NOT NULL THEN
                    now + least(dead_letter_retention_s, 9223372036854775807 - greatest(now, 0)) END
            FROM expired;
            IF FOUND THEN
                wakes := "alkstore".end_unique(now, queue, key, taken.job) OR wakes;
            END IF;
            CONTINUE;
        END IF;

        IF live.is_pending AND policy IN ('replace', 'run_again') THEN
            UPDATE "alkstore".jobs
            SET payload = insert_unique.payload, priority = insert_unique.priority,
                run_at = insert_unique.run_at, created_at = now,
                expires_at = insert_unique.expires_at, max_attempts = insert_unique.max_attempts,
                visibility_timeout_s = insert_unique.visibility_timeout_s,
                backoff_base_s = insert_unique.backoff_base_s,
                backoff_max_s = insert_unique.backoff_max_s,
                dead_letter_retention_s = insert_unique.dead_letter_retention_s,
                headers = insert_unique.headers,
                attempts = 0, released = released + attempts, last_error = NULL,
                claimed_at = NULL
            WHERE id = taken.job AND claim_expires_at IS NULL;
            CONTINUE WHEN NOT FOUND;
            UPDATE "alkstore".unique_keys
            SET unique_for_s = insert_unique.unique_for_s, runs_again = false
            WHERE queue = insert_unique.queue AND key = insert_unique.key;
            DELETE FROM "alkstore".next_runs
            WHERE queue = insert_unique.queue AND key = insert_unique.key;
            outcome := 'replaced';
            wakes := true;
        ELSIF live.is_pending AND policy = 'hold' THEN
            PERFORM FROM "alkstore".jobs WHERE id = taken.job AND claim_expires_at IS NULL
            FOR SHARE;
            CONTINUE WHEN NOT FOUND;
            wakes := true;
        ELSIF policy = 'run_again' THEN
            -- The job cannot end before the commit, but its claim can be extended.
            PERFORM FROM "alkstore".jobs WHERE id = taken.job AND claim_expires_at IS NOT NULL
            FOR KEY SHARE;
            CONTINUE WHEN NOT FOUND;
            UPDATE "alkstore".unique_keys
            SET unique_for_s = insert_unique.unique_for_s, runs_again = true
            WHERE queue = insert_unique.queue AND key = insert_unique.key;
            DELETE FROM "alkstore".next_runs
            WHERE queue = insert_unique.queue AND key = insert_unique.key;
            INSERT INTO "alkstore".next_runs (queue, key, payload, priority, run_at, created_at,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers)
            VALUES (queue, key, payload, priority, run_at, now,
                expires_at, max_attempts, visibility_timeout_s, backoff_base_s, backoff_max_s,
                dead_letter_retention_s, headers);
            outcome := 'will_run_again';
        END IF;
        RETURN;
    END LOOP;
END
$$;


SET default_tablespace = '';

SET default_table_access_method = heap;

--
-- Name: dead_jobs; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.dead_jobs (
    id bigint NOT NULL,
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    attempts bigint NOT NULL,
    max_attempts bigint NOT NULL,
    claimed_at bigint,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    dead_letter_retention_s bigint,
    died_at bigint NOT NULL,
    purge_at bigint,
    queue text NOT NULL COLLATE pg_catalog."C",
    worker_id text COLLATE pg_catalog."C",
    last_error text COLLATE pg_catalog."C",
    payload bytea NOT NULL,
    released bigint DEFAULT 0 NOT NULL,
    backoff_max_s bigint,
    unique_key text COLLATE pg_catalog."C",
    headers text COLLATE pg_catalog."C"
);


--
-- Name: events; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.events (
    stream bigint NOT NULL,
    "offset" bigint NOT NULL,
    created_at bigint NOT NULL,
    key text COLLATE pg_catalog."C",
    payload bytea NOT NULL,
    headers text COLLATE pg_catalog."C"
);


--
-- Name: jobs; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.jobs (
    id bigint NOT NULL,
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    attempts bigint DEFAULT 0 NOT NULL,
    max_attempts bigint NOT NULL,
    claimed_at bigint,
    claim_expires_at bigint,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    dead_letter_retention_s bigint,
    queue text NOT NULL COLLATE pg_catalog."C",
    worker_id text COLLATE pg_catalog."C",
    last_error text COLLATE pg_catalog."C",
    payload bytea NOT NULL,
    released bigint DEFAULT 0 NOT NULL,
    backoff_max_s bigint,
    unique_key text COLLATE pg_catalog."C",
    headers text COLLATE pg_catalog."C"
);


--
-- Name: jobs_id_seq; Type: SEQUENCE; Schema: alkstore; Owner: -
--

ALTER TABLE alkstore.jobs ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME alkstore.jobs_id_seq
    START WITH 1
    INCREMENT BY 1000
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: late_jobs_seq; Type: SEQUENCE; Schema: alkstore; Owner: -
--

CREATE SEQUENCE alkstore.late_jobs_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;


--
-- Name: locks; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.locks (
    name text NOT NULL COLLATE pg_catalog."C",
    owner text NOT NULL COLLATE pg_catalog."C",
    token bigint NOT NULL,
    expires_at bigint
)
WITH (fillfactor='50');


--
-- Name: locks_token_seq; Type: SEQUENCE; Schema: alkstore; Owner: -
--

ALTER TABLE alkstore.locks ALTER COLUMN token ADD GENERATED BY DEFAULT AS IDENTITY (
    SEQUENCE NAME alkstore.locks_token_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: next_runs; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.next_runs (
    priority bigint NOT NULL,
    run_at bigint NOT NULL,
    max_attempts bigint NOT NULL,
    created_at bigint NOT NULL,
    expires_at bigint,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    backoff_max_s bigint,
    dead_letter_retention_s bigint,
    queue text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    headers text COLLATE pg_catalog."C",
    payload bytea NOT NULL
);


--
-- Name: offsets; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.offsets (
    "offset" bigint NOT NULL,
    stream text NOT NULL COLLATE pg_catalog."C",
    consumer text NOT NULL COLLATE pg_catalog."C"
)
WITH (fillfactor='50');


--
-- Name: paused_queues; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.paused_queues (
    queue text NOT NULL COLLATE pg_catalog."C"
);


--
-- Name: schedules; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.schedules (
    name text NOT NULL COLLATE pg_catalog."C",
    spec text NOT NULL COLLATE pg_catalog."C",
    interval_s bigint NOT NULL,
    next_at bigint NOT NULL,
    queue text NOT NULL COLLATE pg_catalog."C",
    priority bigint NOT NULL,
    expires bigint,
    max_attempts bigint NOT NULL,
    visibility_timeout_s bigint NOT NULL,
    backoff_base_s bigint NOT NULL,
    dead_letter_retention_s bigint,
    payload bytea NOT NULL,
    fired_at bigint
);


--
-- Name: schema_version; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.schema_version (
    version bigint NOT NULL
);


--
-- Name: TABLE schema_version; Type: COMMENT; Schema: alkstore; Owner: -
--

COMMENT ON TABLE alkstore.schema_version IS 'alkstore';


--
-- Name: streams; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.streams (
    id bigint NOT NULL,
    head bigint NOT NULL,
    name text NOT NULL COLLATE pg_catalog."C",
    generation bigint DEFAULT 0 NOT NULL
)
WITH (fillfactor='50');


--
-- Name: streams_id_seq; Type: SEQUENCE; Schema: alkstore; Owner: -
--

ALTER TABLE alkstore.streams ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME alkstore.streams_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: unique_keys; Type: TABLE; Schema: alkstore; Owner: -
--

CREATE TABLE alkstore.unique_keys (
    job bigint DEFAULT nextval('alkstore.jobs_id_seq'::regclass) NOT NULL,
    unique_for_s bigint NOT NULL,
    free_at bigint,
    runs_again boolean DEFAULT false NOT NULL,
    queue text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C"
)
WITH (fillfactor='50');


--
-- Data for Name: dead_jobs; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.dead_jobs VALUES (1, 0, 1798158728, 1, 7, 1798158728, 1798158728, NULL, 630720000, 5, 630720000, 1798158728, 2428878728, 'index', 'w', 'boom', '\x226465616422', 0, 90, 'dead', '{"trace":"ä-1"}');


--
-- Data for Name: events; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.events VALUES (1, 3, 1798158728, 'k', '\x33', '{"trace":"ä-2"}');
INSERT INTO alkstore.events VALUES (1, 4, 1798158728, 'k', '\x34', '{"trace":"ä-2"}');
INSERT INTO alkstore.events VALUES (1, 5, 1798158728, 'k', '\x35', '{"trace":"ä-2"}');
INSERT INTO alkstore.events VALUES (1, 6, 1798158728, 'k', '\x36', '{"trace":"ä-2"}');
INSERT INTO alkstore.events VALUES (1, 7, 1798158728, 'k', '\x37', '{"trace":"ä-2"}');
INSERT INTO alkstore.events VALUES (1, 8, 1798158728, 'k', '\x38', '{"trace":"ä-2"}');
INSERT INTO alkstore.events VALUES (1, 9, 1798158728, 'k', '\x39', '{"trace":"ä-2"}');


--
-- Data for Name: jobs; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.jobs OVERRIDING SYSTEM VALUE VALUES (2001, 0, 1798158728, 1, 7, 1798158728, 2428878728, 1798158728, NULL, 630720000, 5, 630720000, 'index', 'w', NULL, '\x2266697273742072756e22', 1, 90, 'running', '{"trace":"ä-1"}');
INSERT INTO alkstore.jobs OVERRIDING SYSTEM VALUE VALUES (3001, 0, 1798158728, 0, 7, NULL, NULL, 1798158728, NULL, 630720000, 5, 630720000, 'index', NULL, NULL, '\x2270656e64696e6722', 0, 90, 'pending', '{"trace":"ä-1"}');


--
-- Data for Name: locks; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.locks VALUES ('night', 'me', 2, 2428878728);


--
-- Data for Name: next_runs; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.next_runs VALUES (4, 1798158728, 7, 1798158728, NULL, 630720000, 5, 90, 630720000, 'index', 'running', '{"trace":"ä-1"}', '\x226e6578742072756e22');


--
-- Data for Name: offsets; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.offsets VALUES (5, 'orders', 'billing');


--
-- Data for Name: paused_queues; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.paused_queues VALUES ('index');


--
-- Data for Name: schedules; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.schedules VALUES ('tick', '@every 1d', 86400, 1798245128, 'ticks', 2, 630720000, 4, 300, 5, NULL, '\x37', NULL);


--
-- Data for Name: schema_version; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.schema_version VALUES (4);


--
-- Data for Name: streams; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.streams OVERRIDING SYSTEM VALUE VALUES (1, 9, 'orders', 0);
INSERT INTO alkstore.streams OVERRIDING SYSTEM VALUE VALUES (2, 2, 'trimmed', 0);


--
-- Data for Name: unique_keys; Type: TABLE DATA; Schema: alkstore; Owner: -
--

INSERT INTO alkstore.unique_keys VALUES (1001, 630720000, 2428878728, false, 'index', 'done');
INSERT INTO alkstore.unique_keys VALUES (2001, 0, NULL, true, 'index', 'running');
INSERT INTO alkstore.unique_keys VALUES (3001, 0, NULL, false, 'index', 'pending');


--
-- Name: jobs_id_seq; Type: SEQUENCE SET; Schema: alkstore; Owner: -
--

SELECT pg_catalog.setval('alkstore.jobs_id_seq', 4001, true);


--
-- Name: late_jobs_seq; Type: SEQUENCE SET; Schema: alkstore; Owner: -
--

SELECT pg_catalog.setval('alkstore.late_jobs_seq', 1, true);


--
-- Name: locks_token_seq; Type: SEQUENCE SET; Schema: alkstore; Owner: -
--

SELECT pg_catalog.setval('alkstore.locks_token_seq', 3, true);


--
-- Name: streams_id_seq; Type: SEQUENCE SET; Schema: alkstore; Owner: -
--

SELECT pg_catalog.setval('alkstore.streams_id_seq', 2, true);


--
-- Name: dead_jobs dead_jobs_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.dead_jobs
    ADD CONSTRAINT dead_jobs_pkey PRIMARY KEY (id);


--
-- Name: events events_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.events
    ADD CONSTRAINT events_pkey PRIMARY KEY (stream, "offset");


--
-- Name: jobs jobs_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.jobs
    ADD CONSTRAINT jobs_pkey PRIMARY KEY (id);


--
-- Name: locks locks_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.locks
    ADD CONSTRAINT locks_pkey PRIMARY KEY (name);


--
-- Name: next_runs next_runs_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.next_runs
    ADD CONSTRAINT next_runs_pkey PRIMARY KEY (queue, key);


--
-- Name: offsets offsets_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.offsets
    ADD CONSTRAINT offsets_pkey PRIMARY KEY (stream, consumer);


--
-- Name: paused_queues paused_queues_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.paused_queues
    ADD CONSTRAINT paused_queues_pkey PRIMARY KEY (queue);


--
-- Name: schedules schedules_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.schedules
    ADD CONSTRAINT schedules_pkey PRIMARY KEY (name);


--
-- Name: schema_version schema_version_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.schema_version
    ADD CONSTRAINT schema_version_pkey PRIMARY KEY (version);


--
-- Name: streams streams_name_key; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.streams
    ADD CONSTRAINT streams_name_key UNIQUE (name);


--
-- Name: streams streams_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.streams
    ADD CONSTRAINT streams_pkey PRIMARY KEY (id);


--
-- Name: unique_keys unique_keys_pkey; Type: CONSTRAINT; Schema: alkstore; Owner: -
--

ALTER TABLE ONLY alkstore.unique_keys
    ADD CONSTRAINT unique_keys_pkey PRIMARY KEY (queue, key);


--
-- Name: dead_jobs_purging; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX dead_jobs_purging ON alkstore.dead_jobs USING btree (queue, purge_at, id) WHERE (purge_at IS NOT NULL);


--
-- Name: dead_jobs_queue; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX dead_jobs_queue ON alkstore.dead_jobs USING btree (queue, id);


--
-- Name: jobs_claimed; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX jobs_claimed ON alkstore.jobs USING btree (hashtextextended(queue, (0)::bigint), claim_expires_at, id) WHERE (claim_expires_at IS NOT NULL);


--
-- Name: jobs_delayed; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX jobs_delayed ON alkstore.jobs USING btree (hashtextextended(queue, (0)::bigint), priority DESC, run_at, id) WHERE ((claim_expires_at IS NULL) AND (expires_at IS NULL) AND (run_at > created_at));


--
-- Name: jobs_delayed_expiring; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX jobs_delayed_expiring ON alkstore.jobs USING btree (hashtextextended(queue, (0)::bigint), priority DESC, ((LEAST(GREATEST(expires_at, '-2305843009213693952'::bigint), '2305843009213693952'::bigint) - LEAST(GREATEST(run_at, '-2305843009213693952'::bigint), '2305843009213693952'::bigint))) DESC, run_at, id) WHERE ((claim_expires_at IS NULL) AND (expires_at IS NOT NULL) AND (run_at > created_at));


--
-- Name: jobs_due; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX jobs_due ON alkstore.jobs USING btree (hashtextextended(queue, (0)::bigint), run_at, priority, id) WHERE ((claim_expires_at IS NULL) AND (expires_at IS NULL) AND (run_at > created_at));


--
-- Name: jobs_expiring; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX jobs_expiring ON alkstore.jobs USING btree (hashtextextended(queue, (0)::bigint), expires_at, id) WHERE (expires_at IS NOT NULL);


--
-- Name: jobs_ready; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX jobs_ready ON alkstore.jobs USING btree (hashtextextended(queue, (0)::bigint), priority DESC, run_at, id) WHERE ((claim_expires_at IS NULL) AND (expires_at IS NULL) AND (run_at <= created_at));


--
-- Name: jobs_ready_expiring; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX jobs_ready_expiring ON alkstore.jobs USING btree (hashtextextended(queue, (0)::bigint), priority DESC, ((LEAST(GREATEST(expires_at, '-2305843009213693952'::bigint), '2305843009213693952'::bigint) - LEAST(GREATEST(run_at, '-2305843009213693952'::bigint), '2305843009213693952'::bigint))) DESC, run_at, id) WHERE ((claim_expires_at IS NULL) AND (expires_at IS NOT NULL) AND (run_at <= created_at));


--
-- Name: locks_lapsed; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX locks_lapsed ON alkstore.locks USING btree (expires_at);


--
-- Name: schedules_next; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX schedules_next ON alkstore.schedules USING btree (next_at, name);


--
-- Name: streams_newest; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX streams_newest ON alkstore.streams USING btree (hashtextextended(name, (0)::bigint), generation);


--
-- Name: unique_keys_ended; Type: INDEX; Schema: alkstore; Owner: -
--

CREATE INDEX unique_keys_ended ON alkstore.unique_keys USING btree (queue, free_at, key) WHERE (free_at IS NOT NULL);


--
-- Name: jobs late_job; Type: TRIGGER; Schema: alkstore; Owner: -
--

CREATE TRIGGER late_job AFTER UPDATE OF run_at, released ON alkstore.jobs FOR EACH ROW WHEN (((new.claim_expires_at IS NULL) AND (new.run_at <= (floor(date_part('epoch'::text, clock_timestamp())))::bigint))) EXECUTE FUNCTION alkstore.count_late_job();


--
-- PostgreSQL database dump complete
--


