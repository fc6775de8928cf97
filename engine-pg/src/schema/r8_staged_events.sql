-- Events without an offset. Their ids are drawn one by one, so they are in the order of the appends.
CREATE SEQUENCE {schema}.staged_events_seq;
CREATE TABLE {schema}.staged_events (
    id bigint NOT NULL DEFAULT nextval({quote}{schema}.staged_events_seq{quote}),
    writer xid8 NOT NULL DEFAULT pg_current_xact_id(),
    created_at bigint NOT NULL,
    stream text COLLATE "C" NOT NULL,
    key text COLLATE "C",
    headers text COLLATE "C",
    payload bytea NOT NULL,
    PRIMARY KEY (stream, id)
) WITH (vacuum_truncate = false);

-- Scans start at `staged_after`: the stream has no staged event up to that id, and never will. Only the
-- transactions `staged_writers` can still commit one up to `staged_mark`.
ALTER TABLE {schema}.streams ADD staged_after bigint NOT NULL DEFAULT 0,
    ADD staged_mark bigint NOT NULL DEFAULT 0, ADD staged_writers text[];
