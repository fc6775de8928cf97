//! A mailbox that starts its workflow on demand. `Db` is either engine.
//!
//! Two messages keep their order if the first committed before the second was sent.
//!
//! If the workflow dies, its messages stay in the table until a rerun, a requeue or the chat's next message.
//! A message that always fails blocks its chat. To skip such messages, use `try_step` for "reply".

#![allow(unreachable_pub, reason = "the recipe is written for a crate of its own")]

use super::{Api, Db, sqlx};

// Recipe

use std::time::Duration;

use alkstore::worker::{Attempt, Failure};
use alkstore::{OnConflict, QueueDef, SignalName, Store, Tx};

// On Postgres, the id is a `BIGSERIAL PRIMARY KEY`.
pub const TABLE: &str = "
    CREATE TABLE messages (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        chat TEXT NOT NULL,
        body TEXT NOT NULL
    );
    CREATE INDEX messages_by_chat ON messages (chat, id)";
const WAKE: SignalName<()> = SignalName::new("wake");
pub const CHATS: QueueDef<String> = QueueDef::new("chats");

#[derive(Clone)]
pub struct Chats {
    pub store: Store<Db>,
    pub api: Api,
    pub idle_timeout: Duration,
}

/// Your endpoint.
pub async fn send_message(
    chats: &Chats,
    chat: &str,
    body: &str,
) -> Result<(), Failure> {
    let mut tx = chats.store.begin_tx().await?;
    let insert = sqlx::query("INSERT INTO messages (chat, body) VALUES ($1, $2)");
    insert
        .bind(chat)
        .bind(body)
        .execute(tx.connection())
        .await?;
    // If the workflow ends without seeing this message, its rerun finds it.
    let queue = chats.store.queue_of(CHATS);
    queue
        .job(&chat.to_owned())
        .unique(chat, OnConflict::RunAgain)
        .send_tx(&mut tx)
        .await?;
    let workflow = queue.workflow_by_key(chat);
    workflow.signal_tx(&mut tx, WAKE, &()).await?;
    Ok(tx.commit().await?)
}

/// Register this with `handle(store.queue_of(CHATS).slots(8), mailbox)`.
pub async fn mailbox(mut run: Attempt<Chats>, chat: String) -> Result<(), Failure> {
    let next: Option<(i64, String)> = run
        .step_tx("read", async |tx: &mut Tx<Db>| {
            let oldest = sqlx::query_as(
                "SELECT id, body FROM messages WHERE chat = $1 ORDER BY id LIMIT 1",
            );
            Ok(oldest.bind(&chat).fetch_optional(tx.connection()).await?)
        })
        .await?;

    if let Some((id, body)) = next {
        // Not a `step_key`: if this workflow dies, the next one handles the
        // same message.
        let key = format!("message-{id}");
        run.step("reply", async || {
            run.state.api.reply(&chat, &body, &key).await
        })
        .await?;
        run.step_tx("delete", async |tx: &mut Tx<Db>| {
            sqlx::query("DELETE FROM messages WHERE id = $1")
                .bind(id)
                .execute(tx.connection())
                .await?;
            Ok(())
        })
        .await?;
        // Keeps signals from piling up in a busy chat.
        run.receive(WAKE, Duration::ZERO).await?;
    } else if run.receive(WAKE, run.state.idle_timeout).await?.is_none() {
        return Ok(());
    }
    run.continue_with(&chat).await
}

// Tests are in `signals/mailbox_tests.rs`.
