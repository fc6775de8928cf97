//! What workflows log.

use alkstore::{DAY, QueueOpts, Store};
use alkstore_contract_tests::reference::{Database, Reference};

use crate::log::Log;

#[tokio::test(start_paused = true)]
async fn suspending_inside_a_lock_logs_an_error() {
    let log = Log::default();
    let _guard = crate::log_to(log.clone());
    let store = Store::new(Reference::new(Database::on_tokio_time()));
    let queue = store
        .queue("q", QueueOpts::default())
        .unwrap()
        .typed::<()>();
    queue.job(&()).send().await.unwrap();
    let worker = store
        .worker("w", ())
        .handle(queue.slots(1), async move |mut run, ()| {
            let locked =
                store.run_locked("account", DAY, async move |_| run.sleep("pause", DAY).await);
            locked.await.map(drop)
        });
    assert_eq!(worker.drain_now().await.unwrap().snoozed, 1);
    assert_eq!(
        log.lines_with("ERROR message=a workflow released a lock"),
        1
    );
    assert_eq!(log.lines_with(r#"lock="account""#), 1);
}
