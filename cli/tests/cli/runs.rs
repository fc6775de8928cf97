//! Runs in the command and on the page.

use alkstore::worker::Failure;
use alkstore::{BoxedEngine, BoxedStore, DAY, OnConflict, QueueOpts, Tx, TypedQueue};
use alkstore_cli::serve::{PageOpts, router};

use crate::site::get;
use crate::support::{Target, check, run};

fn checkouts(store: &BoxedStore) -> TypedQueue<BoxedEngine, ()> {
    let queue = store.queue("checkouts", QueueOpts::default());
    queue.expect("a queue").typed()
}

/// Runs the checkouts, whose first step works only in the first database. Returns the number that are done.
async fn drain(store: &BoxedStore, is_first: bool) -> u64 {
    let worker = store.worker("w", ());
    let worker = worker.handle(checkouts(store).slots(1), async move |mut run, ()| {
        let reserve = async |_: &mut Tx<BoxedEngine>| match is_first {
            true => Ok("<secret>".to_owned()),
            false => Err(Failure::from("the step is repeated")),
        };
        run.step_tx("<reserve>\u{1b}", reserve).await?;
        assert_eq!(run.signal("paid", DAY).await?, Some(-250));
        assert_eq!(run.signal("rated", DAY).await?, Some(()));
        Ok(())
    });
    let drained = worker.drain_now().await.expect("a drain");
    assert_eq!(drained.failures, []);
    drained.done
}

#[tokio::test]
async fn a_run_is_shown_signalled_and_moved_to_the_other_engine() {
    for (target, other) in Target::both()
        .into_iter()
        .zip(Target::both().into_iter().rev())
    {
        let store = target.open().await;
        let queue = checkouts(&store);
        let sent = queue
            .job(&())
            .unique("order", OnConflict::Keep)
            .send()
            .await;
        let id = sent.expect("a job").id;
        assert_eq!(drain(&store, true).await, 0);
        check(&target, "signal checkouts rated --key order", 0, "sent");
        check(
            &target,
            "signal checkouts rated --key other",
            4,
            "no matching unfinished job",
        );
        check(&target, "signal checkouts rated", 2, "--id");
        check(
            &target,
            &format!("signal checkouts paid x --id {id}"),
            1,
            "not JSON",
        );
        let shown = check(
            &target,
            &format!("job {id}"),
            0,
            "waits for the signal \"paid\", until",
        );
        assert!(
            shown.contains("<secret>")
                && shown.contains("not consumed")
                && !shown.contains('\u{1b}'),
            "{shown}"
        );
        check(
            &target,
            &format!("job {id} --json"),
            0,
            "\"kind\": \"signal\"",
        );
        for hides in [false, true] {
            let site = router(store.clone(), PageOpts::default().hide_data(hides));
            let (_, page) = get(&site, &format!("/job?id={id}")).await;
            assert!(
                page.contains("&lt;reserve&gt;") && page.contains("Waits for"),
                "{page}"
            );
            assert_eq!(page.contains("secret"), !hides, "{page}");
        }

        check(
            &target,
            &format!("signal checkouts paid -250 --id {id}"),
            0,
            "sent",
        );
        let imported = run(&other.url(), &["import"], target.run(&["export"]));
        assert!(imported.status.success(), "{imported:?}");
        assert_eq!(drain(&other.open().await, false).await, 1);
    }
}
