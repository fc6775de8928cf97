-- sqlite3 app.db < sqlite.sql
.bail on
.timeout 5000

BEGIN IMMEDIATE;
INSERT INTO users (name) VALUES ('ada');
INSERT INTO alkstore_enqueue (queue, payload, max_attempts) VALUES ('mail', '"ada"', 5);
INSERT INTO alkstore_append (stream, payload, key) VALUES ('users', '"ada"', 'ada');
COMMIT;

-- Leaves no user, no job and no event.
BEGIN IMMEDIATE;
INSERT INTO users (name) VALUES ('bob');
INSERT INTO alkstore_enqueue (queue, payload, max_attempts) VALUES ('mail', '"bob"', 5);
INSERT INTO alkstore_append (stream, payload, key) VALUES ('users', '"bob"', 'bob');
ROLLBACK;
