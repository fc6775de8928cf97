-- psql postgres://app@localhost/app -f postgres.sql
\set ON_ERROR_STOP on

BEGIN;
INSERT INTO users (name) VALUES ('ada');
SELECT alkstore.enqueue('mail', '"ada"', max_attempts => 5);
SELECT alkstore.append('users', '"ada"', key => 'ada');
COMMIT;

-- Leaves no user, no job and no event.
BEGIN;
INSERT INTO users (name) VALUES ('bob');
SELECT alkstore.enqueue('mail', '"bob"', max_attempts => 5);
SELECT alkstore.append('users', '"bob"', key => 'bob');
ROLLBACK;
