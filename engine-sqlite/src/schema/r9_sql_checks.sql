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

