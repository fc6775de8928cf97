//! The `doctor` command.

use alkstore::BoxedStore;

use super::terminal::{Output, table};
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
                match &one.sql {
                    Some(sql) => format!("{}: {sql}", one.advice),
                    None => one.advice.to_owned(),
                },
                Vec::from_iter(one.jobs.iter().map(NamedJob::name)).join(", "),
            ]
        });
        let headings = ["subject", "finding", "advice", "jobs"];
        table(headings, &[], rows.collect(), "nothing found")
    })?;
    Ok(if count_problems(&findings) == 0 {
        SUCCESS
    } else {
        FINDINGS
    })
}
