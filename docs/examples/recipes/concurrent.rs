//! Concurrent calls: a bounded map that collects each result, and a race.
//!
//! If each call goes to a separate host, pass `insurers.len().max(1)` as the limit, since 0 is an error.
//! With a limit of 8, eight hosts that answer `Retry-After: 3600` would keep the others waiting for an hour.
//!
//! `get_rate` takes the first answer by racing its calls inside one step. The slower call is dropped, but
//! may have taken effect.

use alkstore::JobState;
use alkstore::testing::Finding;

use super::support::*;

// Recipe

use std::collections::BTreeSet;

use alkstore::worker::{Attempt, Failure, StepRetry};

async fn get_quotes(
    run: Attempt<App>,
    insurers: BTreeSet<String>,
) -> Result<(), Failure> {
    let branches = insurers.iter().map(async |insurer| {
        let name = format!("quote {insurer}");
        let ask = async || run.state.api.get(&format!("/quotes/{insurer}")).await;
        let quote = run.try_step(&name, StepRetry::attempts(3), ask).await?;
        // Return `quote` itself to fail if any call does.
        Ok(quote.map_err(|failure| failure.to_string()))
    });
    let quotes = run.all_of(8, branches).await?;
    Ok(run.output(&quotes)?)
}

async fn get_rate(run: Attempt<App>, (): ()) -> Result<(), Failure> {
    let api = &run.state.api;
    let rate = run.step("rate", async || tokio::select! {
        Ok(rate) = api.get("/bank/rate") => Ok(rate),
        Ok(rate) = api.get("/broker/rate") => Ok(rate),
        else => Err("both providers failed".into()),
    }).await?;
    Ok(run.output(&rate)?)
}

// Tests

#[tokio::test]
async fn each_branch_reports_its_quote_or_its_failure() -> Result<(), Finding> {
    explore(
        restarts(),
        async |app| {
            app.api.fail("/quotes/a", 1);
            app.api.fail("/quotes/b", u32::MAX);
            workflows(app).job(&["a", "b", "c"]).send().await?;
            Ok(())
        },
        |app| worker(app).handle(workflows(app).slots(1), get_quotes),
        |_, job| {
            let quotes = job.output_as::<Vec<Result<String, String>>>().expect("a list").expect("an output");
            let [Ok(a), Err(b), Ok(c)] = &quotes[..] else { panic!("{quotes:?}") };
            assert_eq!([a, c], ["reply to /quotes/a", "reply to /quotes/c"]);
            assert!(b.contains("unavailable"), "{b}");
        },
    ).await
}

#[tokio::test]
async fn the_first_answer_wins_and_an_error_does_not() -> Result<(), Finding> {
    explore(
        restarts(),
        async |app| {
            app.api.fail("/bank/rate", u32::MAX);
            app.api.fail("/broker/rate", 1);
            workflows(app).job(&()).send().await?;
            Ok(())
        },
        |app| worker(app).handle(workflows(app).slots(1), get_rate),
        |_, job| {
            assert_eq!(job.state, JobState::Done);
            assert_eq!(job.output_as::<String>().expect("a string").as_deref(), Some("reply to /broker/rate"));
        },
    ).await
}
