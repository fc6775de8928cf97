-- The library's rules for arguments, for callers of `enqueue` and `append`.

CREATE OR REPLACE FUNCTION {schema}.refuse_argument(argument text, reason text) RETURNS void
LANGUAGE plpgsql AS {quote}
BEGIN
    RAISE invalid_parameter_value USING MESSAGE = format('alkstore: %s must %s', argument, reason);
END
{quote};

CREATE OR REPLACE FUNCTION {schema}.check_name_argument(argument text, given text) RETURNS void
LANGUAGE plpgsql AS {quote}
BEGIN
    IF octet_length(given) > 255 THEN
        PERFORM {schema}.refuse_argument(argument, 'have at most 255 bytes');
    -- The white space of Unicode as bytes, which depend on neither locale nor encoding.
    ELSIF given IS NULL OR encode(convert_to(given, 'UTF8'), 'hex')
        ~ '^(0[9abcd]|20|c285|c2a0|e19a80|e2808[0-9a]|e280a[89f]|e2819f|e38080)*$'
    THEN
        PERFORM {schema}.refuse_argument(argument, 'not be null, empty or blank');
    ELSIF argument IN ('queue', 'stream') AND starts_with(given, '__alkstore_') THEN
        PERFORM {schema}.refuse_argument(argument, 'not begin with __alkstore_');
    END IF;
END
{quote};

-- Returns headers as the library stores them: sorted, without spaces, and null if there are none.
CREATE OR REPLACE FUNCTION {schema}.headers_argument(headers jsonb) RETURNS text
LANGUAGE plpgsql STRICT AS {quote}
DECLARE
    encoded text;
BEGIN
    IF jsonb_typeof(headers) <> 'object' OR headers @? 'strict $.* ? (@.type() != "string")' THEN
        PERFORM {schema}.refuse_argument('headers', 'be a JSON object of strings');
    END IF;
    SELECT '{' || string_agg(to_json(key)::text || ':' || value::text, ',' ORDER BY key COLLATE "C") || '}'
    INTO encoded FROM jsonb_each(headers);
    IF octet_length(convert_to(encoded, 'UTF8')) > 16384 THEN
        PERFORM {schema}.refuse_argument('headers', 'have at most 16384 bytes as JSON');
    END IF;
    RETURN encoded;
END
{quote};

