//! `cargo run --bin diesel -- postgres://app@localhost/app`, or `-- app.db`

use diesel::connection::SimpleConnection;
use diesel::prelude::*;
use diesel::result::Error::RollbackTransaction;
use diesel::sql_types::Text;

const POSTGRES: [&str; 2] = [
    "SELECT alkstore.enqueue('mail', $1)",
    "SELECT alkstore.append('users', $1)",
];
const SQLITE: [&str; 2] = [
    "INSERT INTO alkstore_enqueue (queue, payload) VALUES ('mail', ?)",
    "INSERT INTO alkstore_append (stream, payload) VALUES ('users', ?)",
];

diesel::table! { users (name) { name -> Text } }

#[derive(diesel::MultiConnection)]
enum Database {
    Postgres(PgConnection),
    Sqlite(SqliteConnection),
}

fn sign_up(tx: &mut Database, name: &str) -> QueryResult<()> {
    diesel::insert_into(users::table)
        .values(users::name.eq(name))
        .execute(tx)?;
    let statements = match tx {
        Database::Postgres(_) => POSTGRES,
        Database::Sqlite(_) => SQLITE,
    };
    let payload = serde_json::json!(name).to_string();
    for sql in statements {
        diesel::sql_query(sql)
            .bind::<Text, _>(&payload)
            .execute(tx)?;
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).ok_or("the database is missing")?;
    let mut db = if url.starts_with("postgres") {
        Database::Postgres(PgConnection::establish(&url)?)
    } else {
        let mut sqlite = SqliteConnection::establish(&url)?;
        sqlite.batch_execute("PRAGMA busy_timeout = 5000")?;
        Database::Sqlite(sqlite)
    };
    db.transaction(|tx| sign_up(tx, "ada"))?;
    // Rolling back discards the user, the job and the event.
    let undone: QueryResult<()> =
        db.transaction(|tx| sign_up(tx, "bob").and(Err(RollbackTransaction)));
    assert_eq!(undone, Err(RollbackTransaction));
    Ok(())
}
