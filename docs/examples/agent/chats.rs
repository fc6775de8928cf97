//! What a user can do. Each action changes the transcript and tells the workflow in one transaction.

use alkstore::worker::Failure;
use alkstore::{OnConflict, SignalName};
use serde::{Deserialize, Serialize};

use super::transcript::{self, Role, State};
use super::{App, CHATS};

/// Wakes an idle chat. The message itself is in the transcript.
pub(super) const WAKE: SignalName<()> = SignalName::new("wake");
/// Carries the id of an approval request that the user has answered.
pub(super) const ANSWERED: SignalName<i64> = SignalName::new("answered");

/// Identifies a chat, and is the payload of its workflow.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Chat {
    /// The customer that the chat belongs to. Tenants share the workers fairly.
    pub tenant: Name,
    /// The chat's name within its tenant.
    pub name: Name,
}

impl Chat {
    /// Returns the workflow's unique key.
    pub(super) fn key(&self) -> String {
        format!("{}/{}", self.tenant.0, self.name.0)
    }
}

/// A name that is safe to use in keys and groups.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Name(pub(super) String);

impl TryFrom<String> for Name {
    type Error = &'static str;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) {
            Ok(Self(name))
        } else {
            Err("a name must have 1 to 64 ASCII letters, digits or hyphens")
        }
    }
}

impl App {
    /// Adds a message, and starts the chat's workflow if it isn't running.
    pub async fn send_message(&self, chat: &Chat, text: &str) -> Result<(), Failure> {
        let (chats, key) = (self.store.queue_of(CHATS), chat.key());
        let mut tx = self.store.begin_tx().await?;
        transcript::add(&mut tx, chat, Role::User, text, State::Open).await?;
        // If the workflow ends or is stopped before it answers this message, its rerun does so.
        let job = chats.job(chat).group(&chat.tenant.0);
        job.unique(&key, OnConflict::RunAgain)
            .send_tx(&mut tx)
            .await?;
        let workflow = chats.workflow_by_key(&key);
        workflow.signal_tx(&mut tx, WAKE, &()).await?;
        Ok(tx.commit().await?)
    }

    /// Answers an approval request. Returns `false` if the chat has no such open request.
    pub async fn approve(&self, chat: &Chat, id: i64, is_approved: bool) -> Result<bool, Failure> {
        let state = if is_approved {
            State::Approved
        } else {
            State::Denied
        };
        let mut tx = self.store.begin_tx().await?;
        let was_open = transcript::close(&mut tx, chat, Role::Approval, id, state).await?;
        if was_open {
            let workflow = self.store.queue_of(CHATS).workflow_by_key(&chat.key());
            workflow.signal_tx(&mut tx, ANSWERED, &id).await?;
        }
        tx.commit().await?;
        Ok(was_open)
    }

    /// Stops the agent, and drops the chat's unanswered messages. Calls in flight still finish.
    ///
    /// The messages are marked here, and not in the workflow's clean-up, which would also drop any that
    /// the user sends after pressing Stop. A request by key also deletes the pending rerun.
    pub async fn stop(&self, chat: &Chat) -> Result<(), Failure> {
        let mut tx = self.store.begin_tx().await?;
        transcript::stop_all(&mut tx, chat).await?;
        let workflow = self.store.queue_of(CHATS).workflow_by_key(&chat.key());
        workflow.request_cancel_tx(&mut tx).await?;
        Ok(tx.commit().await?)
    }
}
