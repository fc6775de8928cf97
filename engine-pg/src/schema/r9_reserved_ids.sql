-- Upper bounds of the sequences, for copies of the tables. The database `origin` has given out the
-- numbers up to `reached`, and stays below `reserved`. Each database writes its own rows only.
CREATE TABLE {schema}.reserved_ids (
    reached bigint NOT NULL,
    reserved bigint NOT NULL,
    sequence text COLLATE "C" NOT NULL,
    origin text COLLATE "C" NOT NULL,
    PRIMARY KEY (sequence, origin)
);

-- The first migration sets the sequence of tokens. If it is unset, the tables were copied from a
-- release that reserved nothing.
INSERT INTO {schema}.reserved_ids
SELECT 0, {reserved_ids}, unnest(ARRAY['jobs_id_seq', 'locks_token_seq', 'streams_id_seq']), 'unknown'
FROM {schema}.locks_token_seq WHERE NOT is_called;

