//! A workflow's page stays small, whatever the workflow has stored.

use alkstore::worker::{Failure, StepRetry};
use alkstore::{DAY, MAX_NAME_BYTES, OnConflict, QueueOpts, Result};
use rstest::rstest;

use crate::site::shows;
use crate::stuck_work::dashboards;
use crate::support::Target;

#[tokio::test]
async fn a_long_workflow_with_large_values_has_a_small_page() -> Result<()> {
    let store = Target::sqlite();
    let store = (store.open().await, store);
    let queue = store.0.queue("long", QueueOpts::default())?.typed::<()>();
    let id = queue.job(&()).send().await?;
    let worker = store
        .0
        .worker("w", ())
        .handle(queue.slots(1), async |mut run, ()| {
            run.step("first", async || {
                Ok(Err::<(), _>("no such tool".to_owned()))
            })
            .await?
            .ok();
            for number in 0..300 {
                let length = if number < 297 { 1500 } else { 500_000 };
                let name = format!("turn {number} {}", "of a long name ".repeat(9));
                run.step(&name, async || Ok("\"".repeat(length))).await?;
            }
            run.sleep("wait", DAY).await
        });
    worker.drain_now().await?;
    let [site, _] = dashboards(&store.0);
    let expected = [
        "Steps 103 to 302 of 302",
        "until=102#step-1",
        "no such tool",
        ">turn 299 of a long name of a long name of a long name of a long name",
    ];
    let page = shows(&site, &format!("/job?id={id}"), &expected).await;
    assert!(page.len() < 500_000, "{} bytes", page.len());
    shows(
        &site,
        &format!("/job?id={id}&until=102"),
        &["returned an error", "Later steps"],
    )
    .await;
    Ok(())
}

/// Returns a name of the maximum length, which takes six times as many bytes in HTML.
fn name(start: impl std::fmt::Display) -> String {
    format!("{:\"<MAX_NAME_BYTES$}", start.to_string())
}

#[derive(Clone, Copy, PartialEq)]
enum Shape {
    /// Each step has a link to restart from it.
    Dead,
    /// Each step names its compensation's queue.
    Saga,
}

#[rstest]
#[case::dead(Shape::Dead)]
#[case::saga(Shape::Saga)]
#[tokio::test]
async fn the_longest_names_and_headers_also_fit(#[case] shape: Shape) -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let opts = QueueOpts::default().backoff_base(DAY).backoff_max(DAY);
    let queue = store.queue(&name("parent"), opts.clone())?.typed();
    let children = store.queue(&name("child"), opts)?.typed::<(bool, String)>();
    // Short, but 60 times as long once it is indented.
    let nest = |depth, inner: &str| "[".repeat(depth) + inner + &"]".repeat(depth);
    let nested = nest(31, &vec![nest(80, "0"); 5].join(","));
    let payload: serde_json::Value = serde_json::from_str(&nested).expect("JSON");
    let (key, value) = (name("key"), "\"".repeat(5000));
    let job = queue.job(&payload).header("trace", "&".repeat(15_500));
    let job = job.group(&key).unique(&key, OnConflict::Keep);
    let id = job.send().await?.id;
    for number in 0..250 {
        let workflow = queue.workflow(id);
        workflow.signal_untyped(&name(number), &value).await?;
    }
    let worker = store
        .worker(name("w").split_at(200).0, (children.clone(), value))
        .handle(queue.slots(1), async move |mut run, _| {
            let (children, value) = run.state.clone();
            run.progress(&"\"".repeat(2000))?;
            for number in 0..200 {
                let name = name(number);
                match shape {
                    Shape::Dead => {
                        let fail = async || Err::<(), _>(value.clone().into());
                        run.try_step(&name, StepRetry::attempts(1), fail)
                            .await?
                            .ok();
                    }
                    Shape::Saga => {
                        run.add_compensation(&name, children.job(&(true, value.clone())))
                            .await?
                    }
                }
            }
            // The first 19 or 20 children of each join die, and the other 20 keep retrying.
            for (join, deaths) in [("first", 20), ("second", 20), ("third", 19)] {
                let payloads =
                    Vec::from_iter((0..deaths + 20).map(|n| (n < deaths, value.clone())));
                let timeout = std::time::Duration::ZERO;
                run.join(&name(join), children.each(&payloads), timeout)
                    .await?;
            }
            match shape {
                Shape::Dead => Err(Failure::permanent(value.repeat(30))),
                Shape::Saga => run.sleep("wait", DAY).await,
            }
        })
        .handle(children.slots(4), async |_, (dies, error)| {
            Err::<(), _>(if dies {
                Failure::permanent(error)
            } else {
                error.into()
            })
        });
    worker.drain_now().await?;

    let [site, _] = dashboards(&store);
    let row = match shape {
        Shape::Dead => "Restart from here",
        Shape::Saga => ">owed<",
    };
    let page = shows(&site, &format!("/job?id={id}"), &["retrying", "Children"]).await;
    assert!(page.matches(row).count() > 190);
    // The limit is 500 KB, so this leaves 50 KB for parts that this workflow lacks, such as an output and more errors.
    assert!(page.len() < 450_000, "{} bytes", page.len());
    let headers = format!("/value?id={id}&part=headers");
    assert!(page.contains(&headers[1..].replace('&', "&amp;")));
    shows(&site, &headers, &[&"&amp;".repeat(15_500)]).await;
    Ok(())
}
