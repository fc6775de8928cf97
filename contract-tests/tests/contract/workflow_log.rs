//! What workflows log.

use alkstore::{DAY, QueueOpts, Store};
use alkstore_contract_tests::reference::{Database, Reference};

use crate::logs::Logs;

#[tokio::test(start_paused = true)]
async fn a_cancelled_workflow_logs_the_steps_that_it_skips() {
    #[derive(Clone, Copy, PartialEq)]
    enum Handler {
        Original,
        WithMovedWait,
        WithFailingRefund,
    }

    let log = Logs::all();
    let store = Store::new(Reference::new(Database::on_tokio_time()));
    let queue = store
        .queue("q", QueueOpts::default())
        .unwrap()
        .typed::<()>();
    let worker = |handler: Handler| {
        store
            .worker("w", ())
            .handle(queue.slots(1), async move |mut run, ()| {
                if handler == Handler::WithMovedWait {
                    run.sleep("release", DAY).await?;
                }
                run.step("charge", async || Ok(())).await?;
                let slept = run.sleep("release", DAY).await;
                let refund = async || match handler {
                    Handler::WithFailingRefund => Err("503".into()),
                    _ => Ok(()),
                };
                run.step("refund", refund).await.ok();
                slept
            })
    };
    for handler in [
        Handler::Original,
        Handler::WithMovedWait,
        Handler::WithFailingRefund,
    ] {
        let id = queue.job(&()).send().await.unwrap();
        worker(Handler::Original).drain_now().await.unwrap();
        queue.workflow(id).request_cancel().await.unwrap();
        assert_eq!(worker(handler).drain_now().await.unwrap().cancelled, 1);
    }
    assert_eq!(log.count("clean-up may be incomplete"), 2);
    assert_eq!(log.count(r#"workflow=2 steps=["charge"]"#), 1);
    assert_eq!(log.count(r#"workflow=3 steps=["refund"]"#), 1);
}
