-- Prints the objects of the schema `alkstore`, with their comments and grants.
WITH relations AS (
    SELECT oid, relname, relkind, reloptions, relacl, relowner, relpersistence, relreplident FROM pg_class WHERE relnamespace = 'alkstore'::regnamespace
), objects (section, name, kind, definition) AS (
    SELECT 1, relname, 0, format('CREATE SEQUENCE %s AS %s INCREMENT %s CACHE %s',
        oid::regclass, seqtypid::regtype, seqincrement, seqcache)
    FROM relations JOIN pg_sequence ON seqrelid = oid
    UNION ALL
    SELECT 2, relname, 0, format(E'CREATE TABLE %s (\n    %s%s\n)%s', oid::regclass, (
        SELECT string_agg(concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
            (SELECT 'COLLATE ' || quote_ident(collname) FROM pg_collation WHERE oid = attcollation AND collname <> 'default'),
            CASE WHEN attnotnull THEN 'NOT NULL' END, 'DEFAULT ' || pg_get_expr(adbin, adrelid),
            'GENERATED ' || CASE attidentity WHEN 'a' THEN 'ALWAYS' WHEN 'd' THEN 'BY DEFAULT' END || ' AS IDENTITY',
            'STATISTICS ' || nullif(attstattarget, -1)
        ), E',\n    ' ORDER BY attnum)
        FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE attrelid = relations.oid AND attnum > 0 AND NOT attisdropped
    ), (
        SELECT string_agg(format(E',\n    CONSTRAINT %I %s', conname, pg_get_constraintdef(oid)), '' ORDER BY conname)
        FROM pg_constraint WHERE conrelid = relations.oid AND contype NOT IN ('n', 't')
    ), ' WITH (' || array_to_string(reloptions, ', ') || ')')
    FROM relations WHERE relkind = 'r'
    UNION ALL
    SELECT 2, relname, 1, pg_get_indexdef(indexrelid) FROM relations JOIN pg_index ON indrelid = oid
    WHERE indexrelid NOT IN (SELECT conindid FROM pg_constraint)
    UNION ALL
    SELECT 2, relname, 2, pg_get_triggerdef(pg_trigger.oid) || ' ENABLED ' || tgenabled::text
    FROM relations JOIN pg_trigger ON tgrelid = relations.oid
    WHERE NOT tgisinternal
    UNION ALL
    SELECT 3, proname, 0, rtrim(pg_get_functiondef(oid), E'\n') FROM pg_proc WHERE pronamespace = 'alkstore'::regnamespace
    UNION ALL
    SELECT 4, relname, 0, format('%s: persistence %s, replica identity %s', relname, relpersistence, relreplident) FROM relations
    UNION ALL
    SELECT 5, '', 0, format('COMMENT ON %s IS %L', identity, description)
    FROM pg_description, pg_identify_object(classoid, objoid, objsubid) WHERE schema = 'alkstore'
    UNION ALL
    SELECT 6, relname, 0, format('GRANT %s ON %s TO %s', privilege_type, relname, grantee::regrole)
    FROM relations, aclexplode(relacl) WHERE grantee <> relowner
    UNION ALL
    SELECT 6, proname, 1, format('GRANT EXECUTE ON %s TO %s', oid::regprocedure, grantee::regrole)
    FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
    WHERE pronamespace = 'alkstore'::regnamespace AND grantee <> proowner
)
SELECT string_agg(definition || ';', E'\n\n' ORDER BY section, name, kind, definition COLLATE "C") FROM objects
