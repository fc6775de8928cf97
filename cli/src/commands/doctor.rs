//! The `doctor` command.

use alkstore::BoxedStore;

use super::terminal::{Output, sparse_table};
use super::{FINDINGS, SUCCESS};
use crate::Result;
use crate::doctor::{NamedJob, count_problems, examine};
use crate::privacy::Privacy;

pub(crate) async fn doctor(store: &BoxedStore, output: &Output) -> Result<u8> {
    let findings = examine(store, Privacy::Shown).await?;
    output.print(&findings, || {
        let rows = findings.iter().map(|one| {
            let prefix = if one.is_hint { "hint: " } else { "" };
            [
                one.subject.clone(),
                format!("{prefix}{}", one.finding),
                Vec::from_iter(one.jobs.iter().map(NamedJob::name)).join(", "),
                one.advice.to_owned(),
            ]
        });
        let headings = ["subject", "finding", "jobs", "advice"];
        sparse_table(headings, &[], &[2], rows.collect(), "nothing found")
    })?;
    Ok(if count_problems(&findings) == 0 {
        SUCCESS
    } else {
        FINDINGS
    })
}
