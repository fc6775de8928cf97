//! The `schedules` and `schedule` commands.

use alkstore::{BoxedStore, ScheduleInfo};
use alkstore_diagnosis::label;
use alkstore_diagnosis::output::time;
use alkstore_diagnosis::schedules::{Action, Outcome, all, skips_while_live, spec};
use serde::Serialize;
use serde_json::json;

use super::terminal::{Output, escape, table};
use super::{NOT_FOUND, SUCCESS};
use crate::Result;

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
    let outcome = match action {
        Some(action) => Some(action.apply(store, name).await?),
        None => None,
    };
    if let Some(Outcome::CatchesUp(missed)) = outcome {
        output.note(missed);
    }
    if let Some(Outcome::Triggered(id)) = outcome {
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
            let next = table(["next boundaries"], &[], next, "no upcoming ticks");
            format!("{}\n\n{next}", show(std::slice::from_ref(schedule)))
        },
    )?;
    Ok(SUCCESS)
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
