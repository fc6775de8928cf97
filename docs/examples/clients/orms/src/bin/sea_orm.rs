//! `cargo run --bin sea_orm -- postgres://app@localhost/app`, or `-- sqlite://app.db`

use sea_orm::sea_query::Query;
use sea_orm::{
    ConnectionTrait, Database, DatabaseTransaction, DbBackend, DbErr, Statement, TransactionTrait,
};

const POSTGRES: [&str; 2] = [
    "SELECT alkstore.enqueue('mail', $1)",
    "SELECT alkstore.append('users', $1)",
];
const SQLITE: [&str; 2] = [
    "INSERT INTO alkstore_enqueue (queue, payload) VALUES ('mail', ?)",
    "INSERT INTO alkstore_append (stream, payload) VALUES ('users', ?)",
];

async fn sign_up(tx: &DatabaseTransaction, name: &str) -> Result<(), DbErr> {
    let mut user = Query::insert();
    user.into_table("users")
        .columns(["name"])
        .values_panic([name.into()]);
    tx.execute(&user).await?;
    let backend = tx.get_database_backend();
    let statements = match backend {
        DbBackend::Postgres => POSTGRES,
        _ => SQLITE,
    };
    for sql in statements {
        let payload = serde_json::json!(name).to_string();
        let statement = Statement::from_sql_and_values(backend, sql, [payload.into()]);
        tx.execute_raw(statement).await?;
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).ok_or("the database is missing")?;
    let db = Database::connect(url).await?;
    let tx = db.begin().await?;
    sign_up(&tx, "ada").await?;
    tx.commit().await?;
    // Rolling back discards the user, the job and the event.
    let tx = db.begin().await?;
    sign_up(&tx, "bob").await?;
    tx.rollback().await?;
    Ok(())
}
