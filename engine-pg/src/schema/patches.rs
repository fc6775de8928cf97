//! Adapting released migrations, whose files never change, to the schema that an upgrade finds.

use super::migrations::MIGRATIONS;

/// Returns the block of migration 5 that upgrades the earliest schemas' indexes and lock tokens.
pub(super) fn early_repairs() -> &'static str {
    let mut blocks = MIGRATIONS[4].split_inclusive("{quote};");
    blocks.nth(1).unwrap_or_default()
}

/// Makes migration 26 keep the indexes that an operator has built concurrently, as the upgrade guide
/// describes.
pub(super) fn keep_prebuilt_indexes(mut sql: String) -> String {
    // Each definition is what `pg_get_indexdef` prints after `USING`.
    for (index, table, definition) in [
        (
            "done_jobs_keys",
            "done_jobs",
            "btree (hashtextextended(unique_key, hashtextextended(queue, (0)::bigint)), ((id + 0))) \
             WHERE (num_nonnulls(unique_key) = 1)",
        ),
        (
            "ended_members_dead",
            "ended_members",
            "btree (((job + 0))) WHERE (how = ANY (ARRAY[''dead''::text, ''expired''::text]))",
        ),
    ] {
        let start = sql.find(&format!("CREATE INDEX {index} ON"));
        let Some((create, _)) = start.and_then(|start| sql[start..].split_once(';')) else {
            continue;
        };
        // `IF NOT EXISTS` would also keep a mistyped index, or the invalid one that a failed build leaves.
        let unless_built = format!(
            "DO {{quote}}
            DECLARE
                is_usable boolean := (
                    SELECT indisvalid AND NOT indisunique AND split_part(pg_get_indexdef(indexrelid), ' USING ', -1) = '{definition}'
                    FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
                    WHERE relname = '{index}' AND indrelid = format('%I.{table}', {{name}})::regclass
                );
            BEGIN
                IF NOT is_usable THEN
                    DROP INDEX {{schema}}.{index};
                END IF;
                IF is_usable IS NOT TRUE THEN
                    {create};
                END IF;
            END
            {{quote}}"
        );
        sql = sql.replace(create, &unless_built);
    }
    sql
}
