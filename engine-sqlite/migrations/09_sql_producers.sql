-- Enqueue and append for any client. An empty view with triggers is a procedure, and an insert calls it.
--
-- Every program that opens the file parses these statements, so they keep to old syntax: no upsert, row
-- value or computed message. None relies on a conflict, because the caller's OR IGNORE or OR REPLACE would
-- override its policy.

-- A job with checked values. Without `on_conflict` it is inserted as it is.
CREATE VIEW __alkstore_new_job (queue, payload, priority, run_at, created_at, expires_at, max_attempts,
    visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
    on_conflict, unique_for_s, wake, group_key) AS
    SELECT NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL
    WHERE 0;
CREATE TRIGGER __alkstore_new_job_call INSTEAD OF INSERT ON __alkstore_new_job
    WHEN new.on_conflict IS NULL
BEGIN
    INSERT INTO __alkstore_jobs (queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key, id)
    VALUES (new.queue, new.payload, new.priority, new.run_at, new.created_at, new.expires_at,
        new.max_attempts, new.visibility_timeout_s, new.backoff_base_s, new.backoff_max_s,
        new.dead_letter_retention_s, new.headers, new.unique_key,
        (SELECT max(coalesce((SELECT max(id) FROM __alkstore_jobs), 0), id) + 1 FROM __alkstore_last_job));
    UPDATE __alkstore_jobs SET group_key = new.group_key
    WHERE new.group_key IS NOT NULL AND id = (SELECT max(id) FROM __alkstore_jobs);
END;

CREATE VIEW alkstore_enqueue (queue, payload, delay_s, run_at, priority, expires_s, max_attempts,
    visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
    on_conflict, unique_for_s, wake, group_key) AS
    SELECT NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL
    WHERE 0;
CREATE TRIGGER __alkstore_enqueue_call INSTEAD OF INSERT ON alkstore_enqueue BEGIN
    INSERT INTO __alkstore_check_message VALUES (new.queue, new.payload, new.headers, new.wake);
    INSERT INTO __alkstore_check_name SELECT new.group_key WHERE new.group_key IS NOT NULL;
    -- Some drivers bind 60 as 60.0 or '60', which these comparisons accept.
    SELECT CASE
        WHEN new.delay_s <> CAST(new.delay_s AS INTEGER)
            THEN RAISE(ABORT, 'alkstore: delay_s must be an integer')
        WHEN new.run_at <> CAST(new.run_at AS INTEGER)
            THEN RAISE(ABORT, 'alkstore: run_at must be an integer')
        WHEN new.priority <> CAST(new.priority AS INTEGER)
            THEN RAISE(ABORT, 'alkstore: priority must be an integer')
        WHEN new.expires_s <> CAST(new.expires_s AS INTEGER)
            THEN RAISE(ABORT, 'alkstore: expires_s must be an integer')
        WHEN new.max_attempts <> CAST(new.max_attempts AS INTEGER) OR new.max_attempts + 0 < 1
            THEN RAISE(ABORT, 'alkstore: max_attempts must be an integer of at least 1')
        WHEN new.visibility_timeout_s <> CAST(new.visibility_timeout_s AS INTEGER)
            OR new.visibility_timeout_s + 0 < 1
            THEN RAISE(ABORT, 'alkstore: visibility_timeout_s must be an integer of at least 1')
        WHEN new.backoff_base_s <> CAST(new.backoff_base_s AS INTEGER) OR new.backoff_base_s + 0 < 0
            THEN RAISE(ABORT, 'alkstore: backoff_base_s must be an integer of at least 0')
        WHEN new.backoff_max_s <> CAST(new.backoff_max_s AS INTEGER) OR new.backoff_max_s + 0 < 0
            THEN RAISE(ABORT, 'alkstore: backoff_max_s must be an integer of at least 0')
        WHEN new.dead_letter_retention_s <> CAST(new.dead_letter_retention_s AS INTEGER)
            OR new.dead_letter_retention_s + 0 < 0
            THEN RAISE(ABORT, 'alkstore: dead_letter_retention_s must be an integer of at least 0')
        WHEN new.unique_for_s <> CAST(new.unique_for_s AS INTEGER) OR new.unique_for_s + 0 < 0
            THEN RAISE(ABORT, 'alkstore: unique_for_s must be an integer of at least 0')
        WHEN new.unique_key IS NULL AND coalesce(new.on_conflict, new.unique_for_s) IS NOT NULL
            THEN RAISE(ABORT, 'alkstore: on_conflict and unique_for_s must come with a unique_key')
        WHEN new.on_conflict <> 'keep' AND new.on_conflict <> 'replace' AND new.on_conflict <> 'run_again'
            THEN RAISE(ABORT, 'alkstore: on_conflict must be keep, replace or run_again')
    END;
    -- A sum that overflows is a real number, whose cast saturates.
    INSERT INTO __alkstore_new_job VALUES (
        CAST(new.queue AS TEXT), CAST(new.payload AS BLOB), CAST(coalesce(new.priority, 0) AS INTEGER),
        CAST(CASE WHEN new.delay_s IS NULL THEN coalesce(new.run_at, strftime('%s', 'now'))
            ELSE strftime('%s', 'now') + new.delay_s END AS INTEGER),
        CAST(strftime('%s', 'now') AS INTEGER),
        CASE WHEN new.expires_s IS NOT NULL THEN CAST(strftime('%s', 'now') + new.expires_s AS INTEGER) END,
        coalesce(new.max_attempts, 3), coalesce(new.visibility_timeout_s, 300),
        coalesce(new.backoff_base_s, 5), new.backoff_max_s, new.dead_letter_retention_s,
        nullif(json(new.headers), '{}'),
        CASE typeof(new.unique_key) WHEN 'integer' THEN CAST(new.unique_key AS TEXT) ELSE new.unique_key END,
        CASE WHEN new.unique_key IS NOT NULL THEN coalesce(new.on_conflict, 'keep') END,
        coalesce(new.unique_for_s, 0), coalesce(new.wake, 1), CAST(new.group_key AS TEXT));
END;

CREATE VIEW alkstore_append (stream, payload, key, headers, wake) AS
    SELECT NULL, NULL, NULL, NULL, NULL WHERE 0;
CREATE TRIGGER __alkstore_append_call INSTEAD OF INSERT ON alkstore_append BEGIN
    INSERT INTO __alkstore_check_message VALUES (new.stream, new.payload, new.headers, new.wake);
    SELECT RAISE(ABORT, 'alkstore: key must be text of between 1 byte and 1 MiB')
    WHERE typeof(new.key) IN ('real', 'blob') OR length(CAST(new.key AS BLOB)) NOT BETWEEN 1 AND 1048576;
    INSERT INTO __alkstore_check_text VALUES (new.key);
    INSERT INTO __alkstore_streams (name) SELECT new.stream
    WHERE NOT EXISTS (SELECT 1 FROM __alkstore_streams WHERE name = CAST(new.stream AS TEXT));
    INSERT INTO __alkstore_events (place, created_at, key, payload, headers) VALUES (
        (SELECT CASE
            WHEN id >= 1 << 23 THEN RAISE(ABORT, 'alkstore: the database has no room for another stream')
            WHEN head + 1 >= 1099511627775 THEN RAISE(ABORT, 'alkstore: the stream has no offsets left')
            ELSE (id << 40) + head + 1 END
        FROM (
            SELECT s.id AS id, max(s.head, coalesce((SELECT max(place) FROM __alkstore_events
                WHERE place > (s.id << 40) AND place <= (s.id << 40) + 1099511627775) & 1099511627775, 0)) AS head
            FROM __alkstore_streams s WHERE s.name = CAST(new.stream AS TEXT)
        )),
        strftime('%s', 'now'), new.key, CAST(new.payload AS BLOB), nullif(json(new.headers), '{}'));
END;

-- The library's rules for arguments, for inserts into `alkstore_enqueue` and `alkstore_append`.

-- SQLite stores any bytes as text, and a name or key that is not UTF-8 would fail the reads of other rows.
-- Halving the text finds its characters in less than quadratic time.
CREATE VIEW __alkstore_check_text (given) AS
    SELECT NULL WHERE 0;
CREATE TRIGGER __alkstore_check_text_call INSTEAD OF INSERT ON __alkstore_check_text
    WHEN new.given GLOB '*[^ -~]*' OR instr(CAST(new.given AS BLOB), x'00')
BEGIN
    SELECT RAISE(ABORT, 'alkstore: queue, stream, key, unique_key and headers must be UTF-8 without NUL')
    WHERE instr(CAST(new.given AS BLOB), x'00') OR EXISTS (
        WITH RECURSIVE parts (part) AS (
            SELECT new.given
            UNION
            SELECT CASE WHEN is_first THEN substr(part, 1, length(part) / 2)
                ELSE substr(part, length(part) / 2 + 1) END
            FROM parts, (SELECT 1 AS is_first UNION ALL SELECT 0)
            WHERE length(part) > 1 AND part GLOB '*[^ -~]*'
        )
        SELECT 1 FROM parts
        WHERE length(part) = 1 AND part NOT IN (char(unicode(part)), char(65534), char(65535))
    );
END;

CREATE VIEW __alkstore_check_name (name) AS
    SELECT NULL WHERE 0;
CREATE TRIGGER __alkstore_check_name_call INSTEAD OF INSERT ON __alkstore_check_name BEGIN
    INSERT INTO __alkstore_check_text VALUES (new.name);
    SELECT RAISE(ABORT,
        'alkstore: queue, stream, unique_key and group_key must be text of at most 255 bytes that is not blank')
    WHERE typeof(new.name) NOT IN ('text', 'integer') OR length(CAST(new.name AS BLOB)) > 255
        -- The white space of Unicode.
        OR new.name NOT GLOB '[!-~]*' AND ltrim(new.name, char(9, 10, 11, 12, 13, 32, 133, 160, 5760, 8192,
            8193, 8194, 8195, 8196, 8197, 8198, 8199, 8200, 8201, 8202, 8232, 8233, 8239, 8287, 12288)) = '';
END;

-- Checks the arguments that jobs and events share. A blob is no payload: some JSONB reads as other JSON.
CREATE VIEW __alkstore_check_message (name, payload, headers, wake) AS
    SELECT NULL, NULL, NULL, NULL WHERE 0;
CREATE TRIGGER __alkstore_check_message_call INSTEAD OF INSERT ON __alkstore_check_message BEGIN
    SELECT CASE
        WHEN CAST('a' AS BLOB) <> x'61'
            THEN RAISE(ABORT, 'alkstore: the encoding of the database must be UTF-8')
        WHEN new.name GLOB '__alkstore_*'
            THEN RAISE(ABORT, 'alkstore: queue and stream must not begin with __alkstore_')
        WHEN length(CAST(new.payload AS BLOB)) > 268435456
            THEN RAISE(ABORT, 'alkstore: payload must have at most 256 MiB')
        WHEN typeof(new.payload) NOT IN ('text', 'integer') OR NOT json_valid(new.payload)
            OR instr(CAST(new.payload AS BLOB), x'00')
            THEN RAISE(ABORT, 'alkstore: payload must be JSON text')
        WHEN new.wake NOT IN (0, 1)
            THEN RAISE(ABORT, 'alkstore: wake must be 0 or 1')
    END;
    INSERT INTO __alkstore_check_name VALUES (new.name);
END;
CREATE TRIGGER __alkstore_check_headers INSTEAD OF INSERT ON __alkstore_check_message
    WHEN new.headers IS NOT NULL
BEGIN
    SELECT CASE
        WHEN typeof(new.headers) <> 'text' OR NOT json_valid(new.headers)
            OR instr(CAST(new.headers AS BLOB), x'00')
            THEN RAISE(ABORT, 'alkstore: headers must be JSON text')
        WHEN json_type(new.headers) <> 'object'
            OR EXISTS (SELECT 1 FROM json_each(new.headers) WHERE type <> 'text')
            THEN RAISE(ABORT, 'alkstore: headers must be a JSON object of strings')
        WHEN length(CAST(json(new.headers) AS BLOB)) > 16384
            THEN RAISE(ABORT, 'alkstore: headers must have at most 16384 bytes as JSON')
    END;
    -- Also with their escapes resolved, which can be half of a surrogate pair.
    INSERT INTO __alkstore_check_text
    VALUES (new.headers || (SELECT group_concat(key || ' ' || value) FROM json_each(new.headers)));
END;

-- Unique jobs for inserts into `alkstore_enqueue`: the steps of `queue/unique.rs` and `queue/keys.rs`.

-- Settles a key whose job has ended: its next run starts, or it is free after `unique_for_s`.
CREATE VIEW __alkstore_settle_key (queue, unique_key, now) AS
    SELECT NULL, NULL, NULL WHERE 0;
CREATE TRIGGER __alkstore_settle_key_call INSTEAD OF INSERT ON __alkstore_settle_key
    WHEN EXISTS (SELECT 1 FROM __alkstore_ended_keys WHERE queue = new.queue AND key = new.unique_key)
BEGIN
    UPDATE __alkstore_unique_keys SET free_at = CAST(new.now + unique_for_s AS INTEGER)
    WHERE queue = new.queue AND key = new.unique_key;
    INSERT INTO __alkstore_new_job
    SELECT queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        NULL, NULL, NULL, group_key
    FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key;
    UPDATE __alkstore_jobs
    SET place = (SELECT place FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key)
    WHERE id = (SELECT max(id) FROM __alkstore_jobs)
        AND EXISTS (SELECT 1 FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key);
    UPDATE __alkstore_unique_keys SET job = (SELECT max(id) FROM __alkstore_jobs), free_at = NULL,
        unique_for_s = (SELECT unique_for_s FROM __alkstore_next_runs
            WHERE queue = new.queue AND unique_key = new.unique_key)
    WHERE queue = new.queue AND key = new.unique_key
        AND EXISTS (SELECT 1 FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key);
    DELETE FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key;
    DELETE FROM __alkstore_ended_keys WHERE queue = new.queue AND key = new.unique_key;
END;

-- Ends the job of a key if it has expired.
CREATE VIEW __alkstore_expire_key (queue, unique_key, now) AS
    SELECT NULL, NULL, NULL WHERE 0;
CREATE TRIGGER __alkstore_expire_key_call INSTEAD OF INSERT ON __alkstore_expire_key
    WHEN (SELECT expires_at <= new.now FROM __alkstore_jobs
        WHERE id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key))
BEGIN
    INSERT INTO __alkstore_dead_jobs (queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        id, attempts, released, worker_id, group_key, place, claimed_at, last_error, died_at, purge_at)
    SELECT queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        id, attempts, released, worker_id, group_key, place, claimed_at, 'expired', new.now,
        CAST(new.now + dead_letter_retention_s AS INTEGER)
    FROM __alkstore_jobs
    WHERE id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    INSERT INTO __alkstore_settle_key VALUES (new.queue, new.unique_key, new.now);
END;

-- Brings the key up to date. Then at most one of the three outcomes applies.
CREATE TRIGGER __alkstore_new_unique_job INSTEAD OF INSERT ON __alkstore_new_job
    WHEN new.on_conflict IS NOT NULL
BEGIN
    INSERT INTO __alkstore_check_name VALUES (new.unique_key);
    INSERT INTO __alkstore_settle_key VALUES (new.queue, new.unique_key, new.created_at);
    INSERT INTO __alkstore_expire_key VALUES (new.queue, new.unique_key, new.created_at);
    -- The run that follows may have expired, too.
    INSERT INTO __alkstore_expire_key VALUES (new.queue, new.unique_key, new.created_at);
    DELETE FROM __alkstore_unique_keys
    WHERE queue = new.queue AND key = new.unique_key AND free_at <= new.created_at;

    -- A pending job is replaced. `changes()` counts the rows of this trigger's previous statement.
    UPDATE __alkstore_jobs SET payload = new.payload, priority = new.priority, run_at = new.run_at,
        created_at = new.created_at, expires_at = new.expires_at, max_attempts = new.max_attempts,
        visibility_timeout_s = new.visibility_timeout_s, backoff_base_s = new.backoff_base_s,
        backoff_max_s = new.backoff_max_s, dead_letter_retention_s = new.dead_letter_retention_s,
        headers = new.headers, released = released + attempts, attempts = 0, claimed_at = NULL,
        last_error = NULL, claim_expires_at = NULL, joins_at = NULL, turn = NULL, progress = NULL,
        group_key = new.group_key, place = CASE group_key WHEN new.group_key THEN coalesce(place, id) END
    WHERE new.on_conflict <> 'keep' AND typeof(claim_expires_at) <> 'integer'
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    INSERT INTO __alkstore_replaced_job
    VALUES (changes(), new.queue, new.unique_key, new.unique_for_s, new.wake);

    -- A claimed job runs again.
    DELETE FROM __alkstore_next_runs
    WHERE new.on_conflict = 'run_again' AND queue = new.queue AND unique_key = new.unique_key;
    INSERT INTO __alkstore_next_runs (queue, payload, priority, run_at, created_at, expires_at, max_attempts,
        visibility_timeout_s, backoff_base_s, backoff_max_s, dead_letter_retention_s, headers, unique_key,
        unique_for_s, group_key)
    SELECT new.queue, new.payload, new.priority, new.run_at, new.created_at, new.expires_at,
        new.max_attempts, new.visibility_timeout_s, new.backoff_base_s, new.backoff_max_s,
        new.dead_letter_retention_s, new.headers, new.unique_key, new.unique_for_s, new.group_key
    FROM __alkstore_jobs WHERE new.on_conflict = 'run_again' AND typeof(claim_expires_at) = 'integer'
        AND id = (SELECT job FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);

    -- A free key gets a new job.
    INSERT INTO __alkstore_new_job
    SELECT new.queue, new.payload, new.priority, new.run_at, new.created_at, new.expires_at,
        new.max_attempts, new.visibility_timeout_s, new.backoff_base_s, new.backoff_max_s,
        new.dead_letter_retention_s, new.headers, new.unique_key, NULL, NULL, NULL, new.group_key
    WHERE NOT EXISTS (SELECT 1 FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
    INSERT INTO __alkstore_unique_keys (queue, key, job, unique_for_s)
    SELECT new.queue, new.unique_key, (SELECT max(id) FROM __alkstore_jobs), new.unique_for_s
    WHERE NOT EXISTS (SELECT 1 FROM __alkstore_unique_keys WHERE queue = new.queue AND key = new.unique_key);
END;

-- Completes a replacement. It has no new id that other processes would notice, so it marks the queue's topic.
CREATE VIEW __alkstore_replaced_job (is_replaced, queue, unique_key, unique_for_s, wake) AS
    SELECT NULL, NULL, NULL, NULL, NULL WHERE 0;
CREATE TRIGGER __alkstore_replaced_job_call INSTEAD OF INSERT ON __alkstore_replaced_job
    WHEN new.is_replaced
BEGIN
    DELETE FROM __alkstore_next_runs WHERE queue = new.queue AND unique_key = new.unique_key;
    UPDATE __alkstore_unique_keys SET unique_for_s = new.unique_for_s
    WHERE queue = new.queue AND key = new.unique_key;
    INSERT INTO __alkstore_topics (kind, name, version) SELECT 2, new.queue, 0
    WHERE new.wake AND NOT EXISTS (SELECT 1 FROM __alkstore_topics WHERE kind = 2 AND name = new.queue);
    UPDATE __alkstore_topics SET version = max(version + 1, strftime('%s', 'now') * 1000000)
    WHERE new.wake AND kind = 2 AND name = new.queue;
END;

INSERT OR REPLACE INTO __alkstore_meta (key, value) VALUES ('schema_revision', 9);
