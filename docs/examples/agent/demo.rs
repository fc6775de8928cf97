//! Made-up traffic from three tenants, one of which has used up its quota with the model's provider.

use std::convert::Infallible;

use alkstore::SECOND;
use alkstore::worker::Failure;

use super::App;
use super::chats::{Chat, Name};

const TENANTS: [&str; 3] = ["acme", "globex", "initech"];
const OVER_QUOTA: &str = "globex";
/// Names are reused, so that the number of live workflows stays bounded.
const CHATS_PER_TENANT: usize = 40;

/// Nobody approves the mails, which keeps those chats' timelines on show for two minutes.
const MESSAGES: [&str; 5] = [
    "search invoices, search archive 2019, search refunds then report revenue then mail cfo@example.com",
    "search opening hours",
    "search contracts, search suppliers then report archive 2020 then mail legal@example.com",
    "report churn then search competitors",
    "hello",
];

/// Sends a message every second, until the future is dropped.
pub async fn send_messages(app: &App) -> Result<Infallible, Failure> {
    app.model.exhaust_quota(OVER_QUOTA);
    let mut sent = 0;
    loop {
        let chat = Chat {
            tenant: Name(TENANTS[sent % TENANTS.len()].to_owned()),
            name: Name(format!(
                "chat-{}",
                1 + sent / TENANTS.len() % CHATS_PER_TENANT
            )),
        };
        app.send_message(&chat, MESSAGES[sent % MESSAGES.len()])
            .await?;
        sent += 1;
        tokio::time::sleep(SECOND).await;
    }
}
