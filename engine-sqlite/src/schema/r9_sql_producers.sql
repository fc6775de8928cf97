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

