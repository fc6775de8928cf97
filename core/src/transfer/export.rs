//! Reads a whole database as pages of records.
//!
//! The export is a state machine whose position is a `Cursor`. The position only advances after a
//! page has been read, so a failed or cancelled call can be repeated. Pages don't share a snapshot.
//! See `docs/decisions/operating.md`.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::engine::{
    EXPORT_PAGE_BYTES, Engine, FanIn, JobList, JobPosition, PolicyCounts, PolicyList, Record,
    RunPage, Scope, StreamInfo,
};
use crate::error::Result;
use crate::name::RESERVED_PREFIX;
use crate::runtime::yield_between_chunks;
use crate::store::Store;

/// Maximum number of records in a page.
const PAGE: i64 = 1000;
/// Schedules per page. This is small because each has a payload and `list_schedules` has no byte
/// limit.
const SCHEDULES: i64 = 4;

/// An export in progress, created by [`Store::export`].
#[derive(Debug)]
pub struct Export<E: Engine> {
    store: Store<E>,
    next: Cursor,
    only_events: bool,
    /// For each stream, the last offset to skip because the target already has it.
    heads: BTreeMap<String, i64>,
}

/// The export's position: what to read next.
#[derive(Debug)]
enum Cursor {
    /// The salt and the last ids.
    Start,
    Policies,
    /// The done or cancelled jobs in `queues[index]`. They are read before live jobs, so that a job
    /// that completes during the export doesn't appear as both.
    Done {
        queues: Arc<[(String, PolicyList)]>,
        index: usize,
        after: JobPosition,
    },
    Jobs {
        dead: bool,
        after: i64,
    },
    /// The first fan-in after this id.
    FanIns {
        after: i64,
    },
    EndedMembers {
        fan_in: FanIn,
        after: i64,
    },
    Steps(RunPage),
    Signals(RunPage),
    Keys {
        queue: String,
        key: String,
    },
    Consumers {
        stream: String,
        consumer: String,
    },
    Locks {
        after: String,
    },
    Schedules {
        after: String,
    },
    DeathNotices,
    Paused,
    Streams {
        after: String,
    },
    Events {
        stream: StreamInfo,
        after: i64,
    },
    End,
}

/// # Exporting
impl<E: Engine> Store<E> {
    /// Starts exporting everything in the store as records. Use
    /// [`ExportWriter`](crate::ExportWriter) to write them to a file.
    ///
    /// Stop all writers first. Pages are read separately rather than from a snapshot, so a job that
    /// changes state during the export may appear twice or not at all.
    ///
    /// ```
    /// # use alkstore::{Engine, Store};
    /// # async fn example<E: Engine>(store: Store<E>) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut export = store.export();
    /// while let Some(records) = export.next().await? {
    ///     for record in records {
    ///         println!("{}", serde_json::to_string(&record)?);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[doc(alias = "dump")]
    #[must_use]
    pub fn export(&self) -> Export<E> {
        Export {
            store: self.clone(),
            next: Cursor::Start,
            only_events: false,
            heads: BTreeMap::new(),
        }
    }
}

impl<E: Engine> Export<E> {
    /// Restricts the export to events.
    pub(super) fn only_events(mut self) -> Self {
        self.next = first_stream();
        self.only_events = true;
        self
    }

    /// Skips each stream's events up to and including the given offset.
    pub(super) fn after_events(mut self, heads: BTreeMap<String, i64>) -> Self {
        self.heads = heads;
        self
    }

    /// Returns the next page of records, or `None` at the end.
    ///
    /// # Errors
    ///
    /// [`Error::Database`](crate::Error::Database) if the read fails. Calling again retries the
    /// same page.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. If the future is dropped, the next call reads the same page.
    pub async fn next(&mut self) -> Result<Option<Vec<Record>>> {
        while !matches!(self.next, Cursor::End) {
            yield_between_chunks().await;
            let (records, next) = self.page().await?;
            self.next = next;
            if !records.is_empty() {
                return Ok(Some(records));
            }
        }
        Ok(None)
    }

    /// Reads one page, which may be empty, and returns it with the next position.
    async fn page(&self) -> Result<(Vec<Record>, Cursor)> {
        let engine = self.store.engine_if_open()?;
        Ok(match &self.next {
            Cursor::Start => {
                let salt = salt_of(engine).await?;
                let mut records = Vec::from_iter(salt.map(|salt| Record::StepKeySalt { salt }));
                records.push(Record::LastIds(engine.last_ids().await?));
                (records, Cursor::Policies)
            }
            Cursor::Policies => self.policies().await?,
            Cursor::Done {
                queues,
                index,
                after,
            } => self.done(queues, *index, *after).await?,
            Cursor::Jobs { dead, after } => {
                let dead = *dead;
                let jobs = engine
                    .export_jobs(dead, *after, PAGE, EXPORT_PAGE_BYTES)
                    .await?;
                let next = match jobs.last() {
                    Some(last) => Cursor::Jobs {
                        dead,
                        after: last.id,
                    },
                    None if dead => Cursor::Jobs {
                        dead: false,
                        after: 0,
                    },
                    None => Cursor::FanIns { after: 0 },
                };
                (records(jobs, Record::from), next)
            }
            Cursor::FanIns { after } => {
                let next = match engine.list_fan_ins(*after, 1).await?.pop() {
                    Some(fan_in) => Cursor::EndedMembers { fan_in, after: 0 },
                    None => Cursor::Steps(RunPage::FIRST),
                };
                (Vec::new(), next)
            }
            Cursor::Steps(page) => {
                let steps = engine.list_steps(*page).await?;
                let next = match steps.last().map(|last| (last.run_id, last.number)) {
                    Some(after) => Cursor::Steps(RunPage { after, ..*page }),
                    None => Cursor::Signals(RunPage::FIRST),
                };
                let mut records = Vec::new();
                for step in steps {
                    if !self.store.is_spent_list(&step).await? {
                        records.push(Record::Step(step));
                    }
                }
                (records, next)
            }
            Cursor::Signals(page) => {
                let signals = engine.list_signals(*page).await?;
                let next = match signals.last().map(|last| (last.run_id, last.number)) {
                    Some(after) => Cursor::Signals(RunPage { after, ..*page }),
                    None => Cursor::Keys {
                        queue: String::new(),
                        key: String::new(),
                    },
                };
                (records(signals, Record::Signal), next)
            }
            Cursor::EndedMembers { fan_in, after } => self.ended_members(fan_in, *after).await?,
            Cursor::Keys { queue, key } => {
                let keys = engine.export_keys(queue, key, PAGE).await?;
                let next = match keys.last() {
                    Some(last) => Cursor::Keys {
                        queue: last.queue.clone(),
                        key: last.key.clone(),
                    },
                    None => Cursor::Consumers {
                        stream: String::new(),
                        consumer: String::new(),
                    },
                };
                (records(keys, |key| Record::Key(Box::new(key))), next)
            }
            Cursor::Consumers { stream, consumer } => {
                let mut consumers = engine.list_consumers(stream, consumer, PAGE).await?;
                // Failures are only informational, and a worker stores them again.
                for saved in &mut consumers {
                    saved.failure = None;
                }
                let next = match consumers.last() {
                    Some(last) => Cursor::Consumers {
                        stream: last.stream.clone(),
                        consumer: last.consumer.clone(),
                    },
                    None => Cursor::Locks {
                        after: String::new(),
                    },
                };
                (records(consumers, Record::Consumer), next)
            }
            Cursor::Locks { after } => {
                let mut locks = engine.list_locks(after, PAGE).await?;
                let next = match locks.last() {
                    Some(last) => Cursor::Locks {
                        after: last.name.clone(),
                    },
                    None => Cursor::Schedules {
                        after: String::new(),
                    },
                };
                // Skip internal locks. On the target, other processes will lead the scheduler and
                // run the consumers.
                locks.retain(|lock| !lock.name.starts_with(RESERVED_PREFIX));
                (records(locks, Record::Lock), next)
            }
            Cursor::Schedules { after } => {
                let schedules = engine.list_schedules(after, SCHEDULES).await?;
                let next = match schedules.last() {
                    Some(last) => Cursor::Schedules {
                        after: last.name.clone(),
                    },
                    None => Cursor::DeathNotices,
                };
                (records(schedules, Record::from), next)
            }
            Cursor::DeathNotices => (
                records(engine.list_death_notices().await?, Record::DeathNotices),
                Cursor::Paused,
            ),
            Cursor::Paused => (self.paused().await?, first_stream()),
            Cursor::Streams { after } => {
                let stream = engine.list_streams(after, 1).await?.pop();
                let next = stream.map_or(Cursor::End, |stream| Cursor::Events {
                    after: self.heads.get(&stream.name).copied().unwrap_or(0),
                    stream,
                });
                (Vec::new(), next)
            }
            Cursor::Events { stream, after } => self.events(stream, *after).await?,
            Cursor::End => (Vec::new(), Cursor::End),
        })
    }

    async fn ended_members(&self, fan_in: &FanIn, after: i64) -> Result<(Vec<Record>, Cursor)> {
        let engine = self.store.engine_if_open()?;
        let fan_in = fan_in.clone();
        let members = engine
            .list_ended_members(Scope::AutoCommit, fan_in.id, after, PAGE)
            .await?;
        Ok(match members.last().map(|last| last.id) {
            Some(after) => (
                records(members, Record::EndedMember),
                Cursor::EndedMembers { fan_in, after },
            ),
            None => {
                let after = fan_in.id;
                (vec![Record::FanIn(fan_in)], Cursor::FanIns { after })
            }
        })
    }

    async fn events(&self, stream: &StreamInfo, after: i64) -> Result<(Vec<Record>, Cursor)> {
        let engine = self.store.engine_if_open()?;
        let read = || engine.read_page(&stream.name, after, PAGE, EXPORT_PAGE_BYTES);
        let mut events = read().await?;
        if events.is_empty() && stream.first.is_some() && after < stream.head {
            // The remaining events are staged behind another publishing transaction, and must be
            // published before we can read them.
            engine.publish_staged(&stream.name).await?;
            events = read().await?;
        }
        if let Some(last) = events.last() {
            let after = last.offset;
            let stream = stream.clone();
            return Ok((
                records(events, Record::Event),
                Cursor::Events { stream, after },
            ));
        }
        let after = stream.name.clone();
        // Importing a stream record trims the target to match it. An events-only pass leaves it
        // out, so that events published since the stream was listed aren't trimmed.
        let is_complete = !self.only_events;
        let last = is_complete.then(|| Record::Stream(stream.clone()));
        Ok((last.into_iter().collect(), Cursor::Streams { after }))
    }

    async fn paused(&self) -> Result<Vec<Record>> {
        let engine = self.store.engine_if_open()?;
        let mut queues = engine.list_queues(i64::MAX).await?;
        queues.sort_unstable();
        let names: Vec<_> = queues.iter().map(String::as_str).collect();
        let counts = engine.count_jobs(&names, 0).await?;
        let paused = std::iter::zip(queues, counts).filter(|(_, counts)| counts.is_paused);
        Ok(paused.map(|(queue, _)| Record::Paused { queue }).collect())
    }

    async fn policies(&self) -> Result<(Vec<Record>, Cursor)> {
        let engine = self.store.engine_if_open()?;
        let mut queues = engine.list_queues(i64::MAX).await?;
        queues.sort_unstable();
        let names: Vec<_> = queues.iter().map(String::as_str).collect();
        let counts = engine.count_policy_jobs(&names, 1).await?;
        let mut policies = Vec::new();
        let mut with_done = Vec::new();
        for (
            queue,
            PolicyCounts {
                policy,
                done,
                cancelled,
                ..
            },
        ) in std::iter::zip(queues, counts)
        {
            with_done.extend((done > 0).then(|| (queue.clone(), PolicyList::Done)));
            with_done.extend((cancelled > 0).then(|| (queue.clone(), PolicyList::Cancelled)));
            policies.extend((!policy.is_empty()).then_some(Record::Policy { queue, policy }));
        }
        Ok((
            policies,
            Cursor::Done {
                queues: with_done.into(),
                index: 0,
                after: JobList::START,
            },
        ))
    }

    async fn done(
        &self,
        queues: &Arc<[(String, PolicyList)]>,
        index: usize,
        after: JobPosition,
    ) -> Result<(Vec<Record>, Cursor)> {
        let Some((queue, list)) = queues.get(index) else {
            return Ok((
                Vec::new(),
                Cursor::Jobs {
                    dead: true,
                    after: 0,
                },
            ));
        };
        let jobs = self
            .store
            .engine_if_open()?
            .list_policy_jobs(queue, *list, after, PAGE, EXPORT_PAGE_BYTES)
            .await?;
        let (index, after) = match jobs.last() {
            Some(last) => (index, list.position(last)),
            None => (index + 1, JobList::START),
        };
        Ok((
            records(jobs, Record::from),
            Cursor::Done {
                queues: Arc::clone(queues),
                index,
                after,
            },
        ))
    }
}

pub(super) async fn salt_of(engine: &impl Engine) -> Result<Option<i64>> {
    match engine.has_runs() {
        true => engine.step_key_salt().await,
        false => Ok(None),
    }
}

fn first_stream() -> Cursor {
    Cursor::Streams {
        after: String::new(),
    }
}

fn records<T>(entries: Vec<T>, record: impl Fn(T) -> Record) -> Vec<Record> {
    entries.into_iter().map(record).collect()
}
