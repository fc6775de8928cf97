//! `jobs --by-error` and `jobs --by-group`.

use alkstore::{BoxedStore, JobState};
use alkstore_diagnosis::outages::{Depth, dead_groups, retrying_groups};
use alkstore_diagnosis::output::{duration, store_now, truncate};
use alkstore_diagnosis::tenants::Ranking;

use super::SUCCESS;
use super::arguments::Jobs;
use super::terminal::{Output, table};
use crate::Result;

/// Longer than in a job table, because the error is all that tells two rows apart.
const MAX_ERROR_CHARS: usize = 200;

pub(crate) async fn by_error(store: &BoxedStore, list: &Jobs, output: &Output) -> Result<u8> {
    let now = store_now(store).await?;
    let found = if list.state() == JobState::Dead {
        dead_groups(store, &list.queue, Depth::All).await?
    } else {
        retrying_groups(store, &list.queue, now, Depth::All).await?
    };
    output.print(&found, || {
        let rows = found.groups.iter().map(|group| {
            [
                group.count.to_string(),
                format!("{} ago", duration(now.saturating_sub(group.since).max(0))),
                group.job.to_string(),
                group.shared_step().unwrap_or_default().to_owned(),
                truncate(&group.example, MAX_ERROR_CHARS),
            ]
        });
        let headings = ["jobs", "since", "example", "step", "error"];
        let shown = table(headings, &[0, 2], rows.collect(), "no jobs");
        let listed: u64 = found.groups.iter().map(|group| group.count).sum();
        match found.total.at_least.saturating_sub(listed) {
            0 => shown,
            others => format!("{shown}\n\njobs with other errors: {others}"),
        }
    })?;
    Ok(SUCCESS)
}

pub(crate) async fn by_group(store: &BoxedStore, list: &Jobs, output: &Output) -> Result<u8> {
    let ranking = Ranking::read(store, &list.queue, store_now(store).await?).await?;
    output.print(&ranking, || {
        let rows = ranking.groups.iter().map(|one| {
            let [live, backlog, retrying, dead] =
                [one.live, one.backlog, one.retrying, one.dead].map(|count| count.to_string());
            [
                one.group.clone(),
                live,
                backlog,
                retrying,
                dead,
                one.error.clone().unwrap_or_default(),
            ]
        });
        let headings = ["group", "live", "backlog", "retrying", "dead", "error"];
        let shown = table(headings, &[1, 2, 3, 4], rows.collect(), "no groups");
        format!("{shown}\n\n{}", ranking.basis())
    })?;
    Ok(SUCCESS)
}
