//! The `schedules` and `schedule` commands.

use alkstore::{BoxedStore, CatchUp, ScheduleInfo};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::output::{Output, escape, table, time};
use crate::{NOT_FOUND, Result, SUCCESS, label};

/// A change to a schedule.
#[derive(Debug, Clone, Copy, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    /// Stop enqueuing jobs until resumed
    Pause,
    /// Resume a paused schedule
    Resume,
    /// Enqueue the job now, without changing the scheduled times
    Run,
}

/// The result of an [`Action`].
pub(crate) enum Outcome {
    NotFound,
    /// The schedule was paused or resumed.
    Updated,
    /// The schedule was run, and this is its job's id.
    Triggered(i64),
}

impl Action {
    /// Applies the action to the schedule `name`.
    pub(crate) async fn apply(self, store: &BoxedStore, name: &str) -> Result<Outcome> {
        let exists = match self {
            Self::Pause => store.pause_schedule(name).await?,
            Self::Resume => store.resume_schedule(name).await?,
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

#[derive(Serialize)]
struct ScheduleDetails<'s> {
    #[serde(flatten)]
    schedule: &'s ScheduleInfo,
    next_boundaries: Vec<i64>,
}

pub(crate) async fn list(store: &BoxedStore, output: &Output) -> Result<u8> {
    let all = all(store).await?;
    output.print(&all, || show(&all))?;
    Ok(SUCCESS)
}

pub(crate) async fn schedule(
    store: &BoxedStore,
    name: &str,
    action: Option<Action>,
    output: &Output,
) -> Result<u8> {
    if let Some(action) = action
        && let Outcome::Triggered(id) = action.apply(store, name).await?
    {
        let text = if skips_while_live(store, name).await? {
            format!("job {id} is queued or running")
        } else {
            format!("enqueued job {id}")
        };
        output.print(&json!({ "ids": [id] }), || text)?;
        return Ok(SUCCESS);
    }
    let all = all(store).await?;
    let Some(schedule) = all.iter().find(|schedule| schedule.name == name) else {
        eprintln!("alkstore: there is no schedule {}", escape(name));
        return Ok(NOT_FOUND);
    };
    let next_boundaries = schedule.next_boundaries();
    let next = next_boundaries.iter().map(|at| [time(*at)]).collect();
    output.print(
        &ScheduleDetails {
            schedule,
            next_boundaries,
        },
        || {
            let next = table(["next ticks"], &[], next, "no upcoming ticks");
            format!("{}\n\n{next}", show(std::slice::from_ref(schedule)))
        },
    )?;
    Ok(SUCCESS)
}

/// Returns whether triggering the schedule may return an existing live job instead of a new one.
pub(crate) async fn skips_while_live(store: &BoxedStore, name: &str) -> Result<bool> {
    let all = all(store).await?;
    Ok(all
        .iter()
        .any(|schedule| schedule.name == name && schedule.skips_while_live))
}

async fn all(store: &BoxedStore) -> Result<Vec<ScheduleInfo>> {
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

pub(crate) fn show(schedules: &[ScheduleInfo]) -> String {
    let rows = schedules.iter().map(|schedule| {
        [
            schedule.name.clone(),
            spec(schedule),
            label::from_stored(&schedule.queue),
            schedule.fired_at.map_or("-".to_owned(), time),
            if schedule.is_paused {
                "paused".to_owned()
            } else {
                time(schedule.next_at)
            },
        ]
    });
    let headings = ["schedule", "spec", "queue", "last fired", "next"];
    table(headings, &[], rows.collect(), "no schedules")
}

/// Formats the schedule's spec, time zone, and catch-up and overlap settings.
pub(crate) fn spec(schedule: &ScheduleInfo) -> String {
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
