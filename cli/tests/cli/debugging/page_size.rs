//! A workflow's page stays small, whatever the workflow has stored.

use alkstore::worker::Failure;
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
                run.step(&format!("turn {number}"), async || Ok("\"".repeat(length)))
                    .await?;
            }
            run.sleep("wait", DAY).await
        });
    worker.drain_now().await?;
    let [site, _] = dashboards(&store.0);
    let expected = [
        "Steps 103 to 302 of 302",
        "until=102#step-1",
        "no such tool",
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
    let children = store.queue(&name("child"), opts)?.typed::<String>();
    let nested = "[".repeat(100) + &"0,".repeat(399) + "0" + &"]".repeat(100);
    let payload: serde_json::Value = serde_json::from_str(&nested).expect("JSON");
    let (key, value) = (name("key"), "&".repeat(5000));
    let job = queue.job(&payload).header("trace", "&".repeat(16_000));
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
            for number in 0..200 {
                let name = name(number);
                match shape {
                    Shape::Dead => drop(run.step(&name, async || Ok(value.clone())).await?),
                    Shape::Saga => run.add_compensation(&name, children.job(&value)).await?,
                }
            }
            let payloads = vec![value; 30];
            for join in ["first", "second", "third"] {
                let timeout = std::time::Duration::ZERO;
                run.join(&name(join), children.each(&payloads), timeout)
                    .await?;
            }
            match shape {
                Shape::Dead => Err(Failure::permanent(payloads.concat())),
                Shape::Saga => run.sleep("wait", DAY).await,
            }
        })
        .handle(children.slots(4), async |_, error| {
            Err::<(), _>(Failure::from(error))
        });
    worker.drain_now().await?;

    let [site, _] = dashboards(&store);
    let row = match shape {
        Shape::Dead => "Restart from here",
        Shape::Saga => ">owed<",
    };
    let page = shows(&site, &format!("/job?id={id}"), &["retrying", "Children"]).await;
    assert!(page.matches(row).count() > 190);
    assert!(page.len() < 500_000, "{} bytes", page.len());
    let headers = format!("/value?id={id}&part=headers");
    assert!(page.contains(&headers[1..].replace('&', "&amp;")));
    shows(&site, &headers, &[&"&amp;".repeat(16_000)]).await;
    Ok(())
}
