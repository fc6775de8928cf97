//! Reading one page of a queue's jobs.
//!
//! The filters have no index, so each request scans a bounded number of jobs and returns a cursor to continue from.

use std::time::Duration;

use alkstore::{BoxedStore, Job, JobCursor};
use alkstore_diagnosis::outages::GroupId;
use alkstore_diagnosis::scan::{self, Cursor, List, Listed, Status};
use alkstore_diagnosis::search::Search;
use alkstore_diagnosis::{jobs, label, output};

use crate::Result;
use crate::serve::list_query::{ListQuery, Tab};

const PAGE_SIZE: usize = 50;
/// How many jobs to read at a time once the first read hasn't filled the page.
const CHUNK_JOBS: usize = 500;
/// A request stops after scanning this many jobs.
const MAX_JOBS: usize = 2000;
/// A request stops after scanning this many bytes.
const MAX_BYTES: usize = 16 << 20;

/// Jobs with previews of their payloads. Not redacted.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) jobs: Vec<Listed>,
    pub(super) examined: usize,
    /// The cursor for the next page.
    pub(super) next: Option<String>,
    bytes: usize,
}

struct Filter<'q> {
    query: &'q ListQuery,
    cause: Option<GroupId>,
    search: Option<Search>,
}

impl Listing {
    pub(super) async fn read(store: &BoxedStore, query: &ListQuery, now: i64) -> Result<Self> {
        let filter = Filter {
            query,
            cause: query.cause()?,
            search: (!query.search().is_empty()).then(|| Search::new(query.search())),
        };
        let mut listing = Self::default();
        if query.tab == Tab::SUSPENDED {
            listing.scan_waits(store, &filter, now).await?;
        } else {
            listing.scan_lists(store, &filter, now).await?;
        }
        Ok(listing)
    }

    /// Returns whether the scan stopped before it had filled the page.
    pub(super) fn is_cut_off(&self) -> bool {
        self.next.is_some() && self.jobs.len() < PAGE_SIZE
    }

    fn has_budget(&self) -> bool {
        self.examined < MAX_JOBS && self.bytes < MAX_BYTES
    }

    async fn scan_lists(
        &mut self,
        store: &BoxedStore,
        filter: &Filter<'_>,
        now: i64,
    ) -> Result<()> {
        let ListQuery { name, tab, .. } = filter.query;
        let mut next = first_cursor(filter.query)?;
        let mut after_last_row = next;
        while let Some(from) = next.filter(|_| self.has_budget()) {
            let is_ahead = matches!(tab, Tab::Status(status) if status.is_ahead());
            let from = if is_ahead { from.skip_until(now) } else { from };
            let limit = if self.examined == 0 {
                PAGE_SIZE + 1
            } else {
                CHUNK_JOBS
            };
            let mut chunk =
                scan::read(store, name, from, limit.min(MAX_JOBS - self.examined)).await?;
            // This list is ordered by time, so no later job is ready.
            if *tab == Tab::Status(Status::Ready)
                && from.list == List::DELAYED
                && chunk.jobs.iter().any(|job| job.run_at > now)
            {
                chunk.jobs.retain(|job| job.run_at <= now);
                chunk.next = None;
            }
            let (earlier, ids) = (
                self.examined,
                Vec::from_iter(chunk.jobs.iter().map(|job| job.id)),
            );
            for listed in self.select(store, chunk.jobs, filter, now).await? {
                if self.jobs.len() == PAGE_SIZE {
                    self.examined =
                        earlier + ids.iter().take_while(|id| **id != listed.job.id).count();
                    self.next = after_last_row.map(|cursor| cursor.to_string());
                    return Ok(());
                }
                after_last_row = Some(from.past(&listed.job));
                self.jobs.push(listed);
            }
            next = chunk.next.or(from.next_list(tab.lists()));
        }
        self.next = next.map(|cursor| cursor.to_string());
        Ok(())
    }

    /// Engines have an index of waits, which lists the longest first.
    async fn scan_waits(
        &mut self,
        store: &BoxedStore,
        filter: &Filter<'_>,
        now: i64,
    ) -> Result<()> {
        let ListQuery {
            name,
            after,
            wait,
            older_than,
            ..
        } = filter.query;
        let queue = label::queue(store, name)?;
        let list = jobs::List::suspended(
            (!wait.is_empty()).then_some(wait),
            (*older_than > 0).then(|| Duration::from_secs(*older_than)),
        );
        let mut next = (!after.is_empty())
            .then(|| after.parse::<JobCursor>())
            .transpose()?;
        loop {
            let mut batch = list.batch(&queue, next, PAGE_SIZE).await?;
            batch
                .jobs
                .iter_mut()
                .for_each(|job| name.clone_into(&mut job.queue));
            let mut found = self.select(store, batch.jobs, filter, now).await?;
            self.jobs.append(&mut found);
            next = batch.next;
            if next.is_none() || self.jobs.len() >= PAGE_SIZE || !self.has_budget() {
                self.next = next.map(|cursor| cursor.to_string());
                return Ok(());
            }
        }
    }

    /// Counts `jobs` against the budget, and returns those that match.
    async fn select(
        &mut self,
        store: &BoxedStore,
        mut jobs: Vec<Job>,
        filter: &Filter<'_>,
        now: i64,
    ) -> Result<Vec<Listed>> {
        self.examined += jobs.len();
        self.bytes += jobs.iter().map(Job::page_bytes).sum::<usize>();
        jobs.retain(|job| {
            filter
                .query
                .group()
                .is_none_or(|group| job.group.as_deref() == Some(group))
        });
        let found = Listed::of_all(store, jobs, now)
            .await?
            .into_iter()
            .filter(|listed| filter.matches(listed));
        Ok(found
            .map(|listed| Listed {
                job: output::preview(listed.job),
                ..listed
            })
            .collect())
    }
}

fn first_cursor(query: &ListQuery) -> Result<Option<Cursor>> {
    let lists = query.tab.lists();
    if query.after.is_empty() {
        return Ok(lists.first().copied().map(Cursor::start));
    }
    let cursor: Cursor = query.after.parse()?;
    if !lists.contains(&cursor.list) {
        return Err("the cursor is for jobs in another state".into());
    }
    Ok(Some(cursor))
}

impl Filter<'_> {
    fn matches(&self, listed: &Listed) -> bool {
        let is_on_tab = match self.query.tab {
            // The engine's list also has retrying steps and ended waits. A filter by name finds those too.
            Tab::SUSPENDED if !self.query.wait.is_empty() => true,
            tab => tab.includes(listed),
        };
        is_on_tab
            && self.cause.is_none_or(|cause| {
                listed
                    .error()
                    .is_some_and(|error| GroupId::of(&error) == cause)
            })
            && self
                .search
                .as_ref()
                .is_none_or(|search| Self::has_text(listed, search))
    }

    fn has_text(Listed { job, failing, .. }: &Listed, search: &Search) -> bool {
        let has = |text: &str| search.is_in(text);
        search.is_in_json(&job.payload)
            || [&job.last_error, &job.unique_key, &job.group]
                .into_iter()
                .flatten()
                .any(|text| has(text))
            || failing.as_ref().is_some_and(|failing| has(&failing.error))
            || job.errors.iter().any(|error| has(&error.message))
            || job.headers.iter().any(|(_, value)| has(value))
    }
}
