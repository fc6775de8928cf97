//! Additive migrations, which earlier releases need not know.
//!
//! The *revision* of a schema is its last migration. Its *version* is the last migration that a
//! release must know to open it.

/// Version of a new schema.
pub(super) const BASE: i64 = 4;

/// Additive migrations, numbered on from [`BASE`]. As the action of a trigger, `{raise_version}`
/// raises the schema's version to that number.
const REVISIONS: &[&str] = &[
    concat!(
        include_str!("revisions.sql"),
        include_str!("r5_consumers.sql")
    ),
    include_str!("r6_schedule_backoff.sql"),
    include_str!("r7_lock_leases.sql"),
    concat!(
        include_str!("r8_staged_events.sql"),
        include_str!("staged_functions.sql")
    ),
    concat!(
        include_str!("r9_reserved_ids.sql"),
        include_str!("reserve_function.sql")
    ),
    concat!(
        include_str!("r10_policies.sql"),
        include_str!("group_functions.sql"),
        include_str!("key_functions.sql"),
        include_str!("policy_functions.sql")
    ),
    include_str!("r11_cron.sql"),
    concat!(
        include_str!("r12_sql_producers.sql"),
        include_str!("producer_checks.sql"),
        include_str!("producer_functions.sql")
    ),
    include_str!("r13_activity.sql"),
];

/// Revision that has added the functions `enqueue` and `append`.
pub(super) const SQL_PRODUCERS: i64 = 12;

/// Revision that has added policies and groups.
pub(super) const POLICIES: i64 = 10;

/// Revision that has added reservations of ids.
pub(super) const RESERVATIONS: i64 = 9;

/// Revision that has added staged events.
pub(crate) const STAGED_EVENTS: i64 = 8;

/// Revision that this crate needs, and the greatest version that it opens.
#[allow(clippy::cast_possible_wrap, reason = "the list is short")]
pub(crate) const NEWEST: i64 = BASE + REVISIONS.len() as i64;

/// Statements that create a relation, each with the privilege that the users of the jobs get on it.
const GRANTS: [(&str, &str); 2] = [
    ("CREATE TABLE {schema}.", "privilege_type"),
    ("CREATE SEQUENCE {schema}.", "'USAGE'"),
];

/// Returns the number and the statements of each revision after `applied`.
pub(super) fn after(applied: i64) -> impl Iterator<Item = (i64, String)> {
    let all = (BASE + 1..).zip(REVISIONS);
    let missing = all.filter(move |(number, _)| *number > applied);
    missing.map(|(number, sql)| (number, complete(number, sql)))
}

/// Returns the name that follows each occurrence of `prefix`.
pub(super) fn names_after<'s>(prefix: &'s str, sql: &'s str) -> impl Iterator<Item = &'s str> {
    let rests = sql.split(prefix).skip(1);
    rests.filter_map(|rest| rest.split([' ', '\r', '\n', '(', ';']).next())
}

/// Adds the grants on new relations, and the statement that stores the revision.
fn complete(number: i64, sql: &str) -> String {
    let raise = format!("EXECUTE FUNCTION {{schema}}.raise_version({number})");
    let mut text = sql.replace("{raise_version}", &raise);
    for (create, privilege) in GRANTS {
        let grant = include_str!("grant.sql").replace("{privilege}", privilege);
        let names = names_after(create, sql);
        text.extend(names.map(|name| grant.replace("{relation}", name)));
    }
    // The default outlasts the row.
    format!(
        "{text}\nALTER TABLE {{schema}}.schema_version ALTER revision SET DEFAULT {number};\n\
         UPDATE {{schema}}.schema_version SET revision = DEFAULT;\n"
    )
}

#[cfg(test)]
mod tests {
    use alkstore_contract_tests::postgres_server::PostgresServer;

    use super::*;
    use crate::schema::Schema;

    #[test]
    fn users_of_the_jobs_may_use_the_relations_of_a_revision() {
        let database = PostgresServer::shared().create_database();
        let schema = Schema::new("public").expect("the name is valid");
        for migration in schema.migrations() {
            database.sql(&migration.sql);
        }
        database.sql("CREATE TABLE business (id int); GRANT SELECT, INSERT ON jobs TO PUBLIC");
        let sql = "CREATE TABLE {schema}.notes (id int); CREATE SEQUENCE {schema}.note_ids;";
        database.sql(&schema.text(&complete(NEWEST + 1, sql)));
        for (privilege, expected) in [
            ("has_table_privilege('public', 'notes', 'INSERT')", "1"),
            ("has_table_privilege('public', 'notes', 'DELETE')", "0"),
            ("has_table_privilege('public', 'business', 'SELECT')", "0"),
            ("has_sequence_privilege('public', 'note_ids', 'USAGE')", "1"),
        ] {
            let found = database.sql(&format!("SELECT {privilege}::int"));
            assert_eq!(found, expected, "{privilege}");
        }
    }
}
