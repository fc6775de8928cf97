//! The `deaths` command, which lists or disables dead job notices.

use alkstore::BoxedStore;
use alkstore::engine::notices_queue;
use alkstore_diagnosis::label;
use serde_json::json;

use super::SUCCESS;
use super::terminal::{Output, table};
use crate::Result;

pub(crate) async fn deaths(
    store: &BoxedStore,
    delete: Option<&str>,
    output: &Output,
) -> Result<u8> {
    if let Some(name) = delete {
        let changed = label::queue(store, name)?.delete_death_notices().await?;
        let text = || {
            if changed {
                format!(
                    "disabled dead job notices for {name} until a worker that handles them starts"
                )
            } else {
                format!("dead job notices were not enabled for {name}")
            }
        };
        output.print(&json!({ "queue": name, "changed": changed }), text)?;
        return Ok(SUCCESS);
    }
    let all = store.death_notices().await?;
    let rows = all.iter().map(|notices| {
        [
            label::from_stored(&notices.queue),
            label::from_stored(&notices_queue(&notices.queue)),
            notices.settings.max_attempts.to_string(),
        ]
    });
    let text = || {
        table(
            ["queue", "notices", "attempts"],
            &[2],
            rows.collect(),
            "no queue has dead job notices enabled",
        )
    };
    output.print(&all, text)?;
    Ok(SUCCESS)
}
