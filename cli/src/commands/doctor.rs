//! The `doctor` command.

use alkstore::BoxedStore;
use alkstore_diagnosis::doctor::{NamedJob, count_problems, examine_expecting};
use alkstore_diagnosis::privacy::Privacy;

use super::terminal::{Output, table};
use super::{FINDINGS, SUCCESS};
use crate::Result;

pub(crate) async fn doctor(
    store: &BoxedStore,
    expect_deaths: &[String],
    output: &Output,
) -> Result<u8> {
    let findings = examine_expecting(store, Privacy::Shown, expect_deaths).await?;
    output.print(&findings, || {
        let rows = findings.iter().map(|one| {
            let prefix = match (one.is_hint, one.is_urgent) {
                (true, _) => "hint: ",
                (false, true) => "urgent: ",
                (false, false) => "",
            };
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
