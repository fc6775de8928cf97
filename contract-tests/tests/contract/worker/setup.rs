//! Warnings about setups that would silently not work.

use std::future::pending;

use alkstore::{DAY, HOUR, MINUTE};

use super::*;
use crate::logs::Logs;

const RETRIES: &str = "retry options on a worker's queue handle";
const LONG_RUN: &str = "a handler has run for an hour";

struct Setup {
    store: Store<Reference>,
    log: Logs,
}

impl Setup {
    fn new() -> Self {
        let log = Logs::all();
        let database = Database::on_tokio_time();
        Self {
            store: process(&database),
            log,
        }
    }

    fn queue(&self, name: &str, opts: QueueOpts) -> Queue {
        self.store.queue(name, opts).unwrap().typed()
    }

    /// Starts a worker whose jobs all succeed.
    fn work_on(&self, jobs: &Queue) {
        let worker = self.store.worker("w", ());
        start(worker.handle(jobs.slots(1), async |_, _| Ok(Done)));
    }

    #[track_caller]
    fn assert_warnings(&self, message: &str, count: usize) {
        let found = (self.log.count(message), self.log.count("WARN"));
        assert_eq!(found, (count, count));
    }
}

#[tokio::test(start_paused = true)]
async fn retry_options_that_only_the_worker_has_are_reported_once() {
    let setup = Setup::new();
    setup.work_on(&setup.queue("work", QueueOpts::default().max_attempts(20)));
    let sender = setup.queue("work", QueueOpts::default());
    for _ in 0..2 {
        sleep(MINUTE).await;
        sender.each(&[0; 5]).send().await.unwrap();
        sleep(MINUTE).await;
        setup.assert_warnings(RETRIES, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outbox_is_compared_with_its_own_defaults() {
    let setup = Setup::new();
    let opts = QueueOpts::outbox().backoff_base(MINUTE);
    setup.work_on(&setup.store.outbox_with("bills", opts).unwrap().typed());
    sleep(MINUTE).await;
    let sender: Queue = setup.store.outbox("bills").unwrap().typed();
    sender.each(&[0; 5]).send().await.unwrap();
    sleep(MINUTE).await;
    setup.assert_warnings(RETRIES, 1);
}

#[tokio::test(start_paused = true)]
async fn older_jobs_and_deliberate_overrides_are_not_reported() {
    let setup = Setup::new();
    let before_the_change = setup.queue("work", QueueOpts::default());
    before_the_change.each(&[0; 5]).send().await.unwrap();
    let jobs = setup.queue("work", QueueOpts::default().max_attempts(20));
    setup.work_on(&jobs);
    // Three attempts are the default.
    for (count, attempts) in [(1, 3), (5, 1), (1, 20), (5, 3)] {
        sleep(MINUTE).await;
        let payloads = vec![0; count];
        let sent = jobs.each(&payloads).max_attempts(attempts).send();
        sent.await.unwrap();
    }
    sleep(MINUTE).await;
    setup.assert_warnings(RETRIES, 0);
}

#[tokio::test(start_paused = true)]
async fn a_long_handler_without_a_limit_is_reported_once() {
    let setup = Setup::new();
    let jobs = queue(&setup.store, "work");
    jobs.each(&[0; 4]).send().await.unwrap();
    let worker = setup.store.worker("w", ());
    let (stop, run) = start(worker.handle(jobs.slots(2), async |_, _| {
        sleep(61 * MINUTE).await;
        Ok(Done)
    }));
    sleep(59 * MINUTE).await;
    setup.assert_warnings(LONG_RUN, 0);
    sleep(2 * HOUR).await;
    setup.assert_warnings(LONG_RUN, 1);
    stop.cancel();
    assert_eq!(run.await.unwrap().unwrap().done, 4);
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_hangs_is_reported() {
    let setup = Setup::new();
    let events = setup.store.stream("events").unwrap().typed::<i64>();
    events.event(&1).send().await.unwrap();
    let worker = setup.store.worker("w", ());
    start(worker.handle(events.consumer("mail"), async |_, _| {
        pending::<()>().await;
        Ok(Done)
    }));
    sleep(3 * HOUR).await;
    setup.assert_warnings(LONG_RUN, 1);
    assert_eq!(setup.log.count(r#"consumer="mail""#), 1);
}

#[tokio::test(start_paused = true)]
async fn a_long_handler_within_its_limit_is_not_reported() {
    let setup = Setup::new();
    let jobs = queue(&setup.store, "work");
    jobs.job(&0).send().await.unwrap();
    let worker = setup.store.worker("w", ());
    let (stop, run) = start(worker.handle(jobs.slots(1).run_limit(DAY), async |_, _| {
        sleep(2 * HOUR).await;
        Ok(Done)
    }));
    sleep(3 * HOUR).await;
    stop.cancel();
    assert_eq!(run.await.unwrap().unwrap().done, 1);
    setup.assert_warnings(LONG_RUN, 0);
}
