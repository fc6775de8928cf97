//! Reading, describing and changing schedules.

use alkstore::{BoxedStore, CatchUp, ScheduleInfo};
use serde::Deserialize;

use crate::Result;
use crate::output::store_now;

pub const LATEST_TICK: &str = "Resuming it fires its latest missed tick at once.";
pub const ALL_TICKS: &str = "Resuming it fires its missed ticks at once, up to 64 of them.";

/// A change to a schedule.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Stop enqueuing jobs until resumed
    Pause,
    /// Resume a paused schedule
    Resume,
    /// Enqueue the job now, without changing the scheduled times
    Run,
}

/// The result of an [`Action`].
pub enum Outcome {
    NotFound,
    /// The schedule was paused or resumed.
    Updated,
    /// The schedule was resumed, and has [missed ticks](missed_ticks).
    CatchesUp(&'static str),
    /// The schedule was run, and this is its job's id.
    Triggered(i64),
}

impl Action {
    /// Applies the action to the schedule `name`.
    pub async fn apply(self, store: &BoxedStore, name: &str) -> Result<Outcome> {
        let exists = match self {
            Self::Pause => store.pause_schedule(name).await?,
            Self::Resume => {
                let (now, all) = (store_now(store).await?, all(store).await?);
                let schedule = all.iter().find(|schedule| schedule.name == name);
                match (
                    store.resume_schedule(name).await?,
                    schedule.and_then(|one| missed_ticks(one, now)),
                ) {
                    (true, Some(missed)) => return Ok(Outcome::CatchesUp(missed)),
                    (exists, _) => exists,
                }
            }
            Self::Run => {
                let job = store.run_schedule(name).await?;
                return Ok(job.map_or(Outcome::NotFound, Outcome::Triggered));
            }
        };
        Ok(if exists {
            Outcome::Updated
        } else {
            Outcome::NotFound
        })
    }
}

/// Returns whether triggering the schedule may return an existing live job instead of a new one.
pub async fn skips_while_live(store: &BoxedStore, name: &str) -> Result<bool> {
    let all = all(store).await?;
    Ok(all
        .iter()
        .any(|schedule| schedule.name == name && schedule.skips_while_live))
}

/// Says which jobs a paused schedule would send as soon as it is resumed, if any.
pub fn missed_ticks(schedule: &ScheduleInfo, now: i64) -> Option<&'static str> {
    match schedule.catch_up {
        _ if !schedule.is_paused || schedule.next_at > now => None,
        Some(CatchUp::Skip) => None,
        Some(CatchUp::Latest) => Some(LATEST_TICK),
        _ => Some(ALL_TICKS),
    }
}

pub async fn all(store: &BoxedStore) -> Result<Vec<ScheduleInfo>> {
    let mut all = Vec::<ScheduleInfo>::new();
    loop {
        let last = all.last().map_or("", |schedule| &schedule.name);
        let page = store.schedules(last, 1000).await?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// Formats the schedule's spec, time zone, and catch-up and overlap settings.
pub fn spec(schedule: &ScheduleInfo) -> String {
    let mut text = match &schedule.zone {
        Some(zone) => format!("{} in {zone}", schedule.spec),
        None => schedule.spec.clone(),
    };
    if let Some(rule) = schedule.catch_up.filter(|rule| *rule != CatchUp::Latest) {
        text = format!("{text}, catch-up {}", rule.name());
    }
    if schedule.skips_while_live {
        text += ", no overlap";
    }
    text
}
