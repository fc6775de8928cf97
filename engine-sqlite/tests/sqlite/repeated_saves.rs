//! Saves that find their step already stored, because an earlier save's reply never arrived.

use alkstore::worker::{Failure, StepRetry};
use alkstore::{QueueOpts, StepKind};
use rstest::rstest;
use rusqlite::Connection;

use crate::support::Files;

#[rstest]
#[case::a_failure_does_not_replace_a_success(StepKind::Step)]
#[case::a_request_does_not_refuse_a_stored_compensation(StepKind::Compensation)]
#[tokio::test]
async fn the_first_save_counts(#[case] kind: StepKind) -> alkstore::Result<()> {
    let files = Files::new();
    let store = files.open().await.boxed();
    let work = store.queue("work", QueueOpts::default())?.typed::<()>();
    let id = work.job(&()).send().await?;
    let worker = store.worker("w", (files.database(), work.clone()));
    let worker = worker.handle(work.slots(1), async move |run, ()| {
        let (path, work) = run.state.clone();
        run.step("first", async || Ok(())).await?;
        Connection::open(path)?.execute(
            "INSERT INTO __alkstore_steps (run_id, number, name, kind, ended_at, value) VALUES (?, 2, 'second', ?, 1, x'37')",
            (id, kind.name()),
        )?;
        let workflow = work.workflow(id);
        let before = workflow.steps().await?;
        if kind == StepKind::Step {
            let fail = async || Err::<i64, _>("busy".into());
            let _ = run.try_step("second", StepRetry::attempts(1), fail).await?;
        } else {
            workflow.request_cancel().await?;
            run.add_compensation("second", work.job(&())).await?;
        }
        assert_eq!(workflow.steps().await?, before);
        work.pause().await?;
        Err::<(), Failure>("reached the end".into())
    });
    let failures = worker.drain_now().await?.failures;
    assert_eq!(
        Vec::from_iter(failures.iter().map(|failure| &failure.error)),
        ["reached the end"]
    );
    Ok(())
}
