//! The `restart` command.

use alkstore::{BoxedEngine, BoxedStore, RestartError, StepRef};
use alkstore_diagnosis::bulk::{Action, BulkOpts};
use alkstore_diagnosis::output::time;
use alkstore_diagnosis::privacy::Privacy;
use alkstore_diagnosis::{label, repair, timeline};
use serde_json::json;

use super::arguments::Restart;
use super::terminal::{Output, table};
use super::{NOT_FOUND, SUCCESS, bulk};
use crate::Result;

pub(crate) async fn restart(store: &BoxedStore, request: &Restart, output: &Output) -> Result<u8> {
    if request.failed {
        let error = request.error.as_deref();
        let opts = BulkOpts {
            is_dry_run: !request.yes,
            accepts_risks: request.accept_risks,
            ..BulkOpts::new(Action::Restart)
        };
        return bulk::repair(store, &request.queue, opts, error, output).await;
    }
    let workflow = request
        .address()
        .in_queue(&label::queue(store, &request.queue)?);
    let from = match &request.from {
        Some(name) => StepRef::Name(name),
        None => StepRef::Number(request.from_number.unwrap_or(0)),
    };
    let mut plan = match workflow.plan_restart(from).await? {
        Ok(plan) => plan,
        Err(error @ (RestartError::UnknownStep | RestartError::AmbiguousStep)) => {
            let steps = match workflow.get().await? {
                Some(job) => store.steps(&job).await?,
                None => Vec::new(),
            };
            let rows = steps
                .into_iter()
                .map(|step| [step.number.to_string(), step.name]);
            let steps = table(["step", "name"], &[0], rows.collect(), "no stored steps");
            return Err(format!("{error}\n\n{steps}").into());
        }
        Err(error) => return refused(error),
    };
    let id = plan.job().id;
    if request.dead_job.is_some_and(|previewed| previewed != id) {
        return Err(format!("the workflow is now dead job {id}: preview the restart again").into());
    }
    let has_death_handler = repair::has_death_handler(store, &request.queue).await?;
    let warnings = warnings(&plan, has_death_handler);
    if !request.yes {
        let answer = json!({
            "dead_job": id,
            "has_death_handler": has_death_handler,
            "steps": plan.steps(),
            "risks": Vec::from_iter(plan.risks().iter().map(ToString::to_string)),
            "unconsumed_signals": plan.unconsumed_signals(),
        });
        output.print(&answer, || preview(&plan, request, warnings))?;
        return Ok(SUCCESS);
    }
    if request.discard_signals {
        plan = plan.discard_signals();
    }
    if request.discard_unconsumed_signals {
        plan = plan.discard_unconsumed_signals();
    }
    let plan = match repair::confirm_risks(plan, request.accept_risks) {
        Ok(plan) => plan,
        Err(error) => return refused(error),
    };
    let new = match plan.run().await? {
        Ok(new) => new,
        Err(error) => return refused(error),
    };
    output.print(&json!({ "dead_job": id, "new_id": new }), || {
        let fate = if new == id {
            "due".to_owned()
        } else {
            format!("job {new}")
        };
        format!("restarted the workflow: job {id} is now {fate}")
    })?;
    if !request.accept_risks {
        warnings.iter().for_each(|warning| output.note(warning));
    }
    Ok(SUCCESS)
}

fn warnings(plan: &alkstore::Restart<BoxedEngine>, has_death_handler: bool) -> Vec<String> {
    let risks = plan.risks().iter().map(|risk| {
        let way_out = if repair::needs_acceptance(risk) {
            " To go ahead, add --accept-risks."
        } else {
            ""
        };
        format!("Warning: {risk}.{way_out}")
    });
    risks
        .chain(has_death_handler.then(|| repair::DEATH_HANDLER.to_owned()))
        .collect()
}

fn preview(
    plan: &alkstore::Restart<BoxedEngine>,
    request: &Restart,
    warnings: Vec<String>,
) -> String {
    let id = plan.job().id;
    let steps = plan.steps();
    let rows = steps.iter().map(|step| {
        let effect = if request.discard_signals && repair::has_consumed_signal(step) {
            "discards this signal and waits for another"
        } else {
            repair::restart_effect(step)
        };
        [
            step.number.to_string(),
            step.name.clone(),
            effect.to_owned(),
            timeline::value(step, Privacy::Shown),
        ]
    });
    let headings = ["step", "name", "after the restart", "stored value"];
    let mut parts = vec![
        table(headings, &[0], rows.collect(), ""),
        repair::RESTART_WARNING.to_owned(),
    ];
    if !request.discard_signals && steps.iter().any(repair::has_consumed_signal) {
        parts.push("If a signal's value caused the failure, add --discard-signals.".to_owned());
    }
    if !plan.unconsumed_signals().is_empty() {
        let rows = plan.unconsumed_signals().iter().map(|signal| {
            let value = timeline::cell(&signal.value, Privacy::Shown);
            [signal.name.clone(), time(signal.sent_at), value]
        });
        parts.push(table(
            ["unconsumed signal", "sent", "value"],
            &[],
            rows.collect(),
            "",
        ));
        let fate = if request.discard_unconsumed_signals {
            "These signals are discarded, as are any that arrive before you confirm."
        } else {
            "The workflow keeps these signals. To drop them, add --discard-unconsumed-signals."
        };
        parts.push(fate.to_owned());
    }
    parts.extend(warnings);
    let accept = if plan.risks().iter().any(repair::needs_acceptance) {
        "--accept-risks "
    } else {
        ""
    };
    parts.push(format!(
        "this would restart the workflow: add {accept}--dead-job {id} --yes to do it"
    ));
    parts.join("\n\n")
}

fn refused(error: RestartError) -> Result<u8> {
    if let Some(reason) = repair::saga_refusal(&error) {
        return Err(format!("{error}\n{reason}").into());
    }
    if let RestartError::Unconfirmed(risk) = &error {
        return Err(format!("{risk}. To go ahead, add --accept-risks.").into());
    }
    if error != RestartError::NotDead {
        return Err(error.into());
    }
    eprintln!(
        "alkstore: {error}; if it is still retrying, `alkstore why` says whether `alkstore run-now` would help"
    );
    Ok(NOT_FOUND)
}
