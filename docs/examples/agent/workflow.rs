//! The agent's loop, as a durable workflow.
//!
//! Each call to the model or a tool is a step, so a crash only repeats the calls that were in flight.
//! Stop is a cancellation request, which takes effect at a wait or between the model's tries.

use std::time::Duration;

use alkstore::worker::{Attempt, Failure, StepRetry};
use alkstore::{HOUR, MINUTE};

use super::chats::{ANSWERED, Chat, WAKE};
use super::model::Reply;
use super::tools::ToolCall;
use super::transcript::{self, Line, Role, State};
use super::{App, REPORTS};

const IDLE_TIMEOUT: Duration = Duration::from_mins(10);
const APPROVAL_TIMEOUT: Duration = Duration::from_mins(2);
/// Keeps a model that never stops calling tools from running up a bill.
const MAX_TURNS: usize = 8;
const TOOLS_AT_ONCE: usize = 4;

/// Outlasts an outage of about an hour. Without `cancellable`, Stop would have to wait for its end.
const MODEL_RETRY: StepRetry = StepRetry::attempts(160)
    .backoff_max(Duration::from_secs(30))
    .timeout(MINUTE)
    .cancellable();
/// A branch's tries can't be cancellable, so a tool gets one, and the model is told if it fails.
const TOOL_RETRY: StepRetry = StepRetry::attempts(1).timeout(Duration::from_secs(30));

/// Handles a chat's next message, and continues until the chat is idle or stopped.
pub(super) async fn mailbox(mut run: Attempt<App>, chat: Chat) -> Result<(), Failure> {
    match handle_next_message(&mut run, &chat).await {
        Ok(true) => run.continue_with(&chat).await,
        Ok(false) => Ok(()),
        Err(stopped) if stopped.is_cancelled() => {
            // The worker would warn about the stopped messages' unconsumed signals.
            while run.receive(WAKE, Duration::ZERO).await?.is_some() {}
            Err(stopped)
        }
        Err(error) => Err(error),
    }
}

/// Returns `false` if the chat has been idle for too long.
async fn handle_next_message(run: &mut Attempt<App>, chat: &Chat) -> Result<bool, Failure> {
    let read = run.step_tx("read", async |tx| Ok(transcript::next_message(tx, chat).await?));
    let Some(message) = read.await? else {
        return Ok(run.receive(WAKE, IDLE_TIMEOUT).await?.is_some());
    };
    let answer = answer(run, chat, &message).await?;
    run.step_tx("answer", async |tx| {
        if transcript::close(tx, chat, Role::User, message.id, State::Done).await? {
            transcript::add(tx, chat, Role::Agent, &answer, State::Done).await?;
        }
        Ok(())
    }).await?;
    run.receive(WAKE, Duration::ZERO).await?; // Keeps signals from piling up in a busy chat.
    Ok(true)
}

/// Calls the model and its tools in turns, until the model answers.
async fn answer(run: &mut Attempt<App>, chat: &Chat, message: &Line) -> Result<String, Failure> {
    let mut results = Vec::new();
    for turn in 1..=MAX_TURNS {
        // A zero sleep is a wait, so it fails if the user has pressed Stop.
        run.sleep(&format!("before turn {turn}"), Duration::ZERO).await?;
        let ask = async || run.state.model.reply(&chat.tenant.0, &message.text, &results).await;
        let calls = match run.try_step(&format!("turn {turn}"), MODEL_RETRY, ask).await? {
            Ok(Reply::Calls(calls)) => calls,
            Ok(Reply::Answer(text)) => return Ok(text),
            // Returning the error would block the chat's later messages.
            Err(_) => return Ok("The model is unavailable. Please try again later.".to_owned()),
        };
        let lines = call_tools(run, chat, message.id, turn, &calls).await?;
        run.step_tx(&format!("show {turn}"), async |tx| {
            for line in &lines {
                transcript::add(tx, chat, Role::Tool, line, State::Done).await?;
            }
            Ok(())
        }).await?;
        results.push(lines);
    }
    Ok(format!("I gave up after {MAX_TURNS} turns."))
}

/// Returns one result for each call. A branch can't wait, so approvals and child jobs come before `all_of`.
async fn call_tools(
    run: &mut Attempt<App>,
    chat: &Chat,
    message: i64,
    turn: usize,
    calls: &[(String, ToolCall)],
) -> Result<Vec<String>, Failure> {
    let app = run.state.clone();
    let (mut results, mut direct_calls) = (Vec::new(), Vec::new());
    for (position, (id, call)) in calls.iter().enumerate() {
        let name = format!("{} {turn} {id}", call.tool());
        if call.needs_approval() && !is_approved(run, chat, message, &name, call).await? {
            results.push(format!("{call}: not approved"));
        } else if let ToolCall::Report(topic) = call {
            let reports = app.store.queue_of(REPORTS);
            let report = reports.job(topic).group(&chat.tenant.0);
            results.push(describe(call, run.call(&name, report, HOUR).await?));
        } else {
            direct_calls.push((position, name, call));
        }
    }

    run.sleep(&format!("before tools {turn}"), Duration::ZERO).await?;
    results.extend(run.all_of(TOOLS_AT_ONCE, direct_calls.iter().map(async |(position, name, call)| {
        // Not a `step_key`: if this workflow dies, the next one handles the same message, with new call ids.
        let key = format!("message {message}, call {turn}.{position}: {call}");
        let result = run.try_step(name, TOOL_RETRY, async || app.tools.call(call, &key).await).await?;
        Ok(describe(call, result))
    })).await?);
    Ok(results)
}

fn describe(call: &ToolCall, result: Result<String, impl Into<Failure>>) -> String {
    match result {
        Ok(output) => format!("{call}: {output}"),
        Err(error) => format!("{call}: failed: {}", error.into().message()),
    }
}

/// Asks the user, and waits until they answer or the deadline passes.
async fn is_approved(
    run: &mut Attempt<App>,
    chat: &Chat,
    message: i64,
    name: &str,
    call: &ToolCall,
) -> Result<bool, Failure> {
    let now = async || Ok(run.state.store.now().await?);
    let deadline = run.step(&format!("time {name}"), now).await? + APPROVAL_TIMEOUT;
    let id = run.step_tx(&format!("ask {name}"), async |tx| {
        Ok(transcript::ask_approval(tx, message, &call.to_string()).await?)
    }).await?;

    // An answer to an earlier request can be left over, if it came just after that wait had timed out.
    while run.receive_until(ANSWERED, deadline).await?.is_some_and(|answered| answered != id) {}

    run.step_tx(&format!("decide {name}"), async |tx| {
        transcript::close(tx, chat, Role::Approval, id, State::Expired).await?;
        Ok(transcript::is_approved(tx, id).await?)
    }).await
}
