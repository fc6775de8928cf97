//! A failover to an asynchronous standby that has missed the last commits.
//!
//! Each check has three parts. What it commits before `cut_link` survives, and what it commits
//! between that and `fail_over` is lost. The rest runs on the promoted standby.

mod children;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use alkstore::worker::Failure;
use alkstore::{
    BoxedEngine, BoxedStore, Death, Error, EventReceiver, JobState, QueueOpts, StreamEvent,
};
use alkstore_contract_tests::postgres_server::Stop;
use futures::future::join_all;
use futures::{Stream, StreamExt as _};
use rstest::rstest;
use tokio::sync::RwLock;

use self::children::*;
use super::app::{App, Check, Gate, Name, Running, book, book_step, checks, retry, run_checks};
use super::site::{Address, Node, Route};
use crate::support::{eventually, soon};

/// Postgres logs a sequence 32 draws ahead, so a standby only repeats ids after losing more than that.
const DRAWS: usize = 50;

/// Payloads of the events from each of the three parts.
const KEPT: RangeInclusive<i64> = 1..=2;
const LOST: RangeInclusive<i64> = 101..=120;
const NEW: RangeInclusive<i64> = 201..=230;

const CHECKS: &[Check] = checks![
    a_lost_debit_is_repeated,
    a_lost_claim_debits_nothing,
    lost_jobs_ack_no_new_jobs,
    fencing_tokens_keep_rising,
    a_call_stores_no_lost_result,
    a_continuation_notices_a_child_that_is_live_again,
    a_pivot_notices_a_child_that_is_live_again,
    lost_death_notices_are_enabled_again,
    a_missed_death_notice_can_be_sent,
    a_pivot_with_a_lost_start_ignores_a_request,
    a_receiver_skips_no_new_events,
    receivers_that_share_reads_each_start_again,
    a_receiver_beyond_the_head_starts_again,
    a_follower_starts_again_after_its_offset,
    a_lost_events_offset_is_not_saved,
    a_receiver_notices_that_its_start_was_lost,
    a_trimmed_event_is_not_lost,
    a_consumer_commits_no_lost_events,
    a_consumer_stops_retrying_a_lost_event,
    a_lost_event_with_attempts_left_is_not_skipped,
    a_lost_event_on_its_last_attempt_is_not_skipped,
];

#[rstest]
#[case::direct(Route::Direct)]
#[case::over_pool(Route::OverPool)]
#[ignore = "needs pgbouncer: apt-get install -y pgbouncer, then run with --ignored"]
#[case::pooler(Route::Pooler)]
#[tokio::test(flavor = "multi_thread")]
async fn nothing_builds_on_lost_commits(#[case] route: Route) {
    let Some(primary) = Node::migrated().await else {
        return;
    };
    let standby = primary.start_standby().await;
    let address = Address::of(&primary, route);
    let cut_link = Box::pin(async {
        standby.catch_up_with(&primary).await;
        standby.configure("primary_conninfo = ''");
        primary
            .wait_until("SELECT count(*) = 0 FROM pg_stat_replication")
            .await;
        primary.sql(HOLD_RESULT);
    });
    let fail_over = Box::pin(async {
        primary.server.stop(Stop::Immediate);
        standby.promote();
        let lost = "SELECT count(*) FROM effects WHERE name = 'a_lost_debit_is_repeated'";
        assert_eq!(standby.sql(lost), "0");
        address.move_to(&standby);
    });
    run_checks(&address, CHECKS, vec![cut_link, fail_over]).await;
}

impl App<'_> {
    async fn cut_link(&self) {
        self.next_change().await;
    }

    async fn fail_over(&self) {
        self.next_change().await;
    }

    async fn publish(&self, numbers: RangeInclusive<i64>) {
        let (stream, numbers) = (self.stream(), Vec::from_iter(numbers));
        retry(|| stream.each(&numbers).send()).await;
    }
}

/// Controls one worker's transfers.
#[derive(Clone, Default)]
struct Transfers {
    before_debit: Gate,
    before_credit: Gate,
    /// Each running handler holds a read lock. A step doesn't return once its claim is lost, so
    /// only this shows the handler's end.
    handlers: Arc<RwLock<()>>,
}

impl Transfers {
    fn start(&self, name: Name, store: &BoxedStore, slots: usize) -> Running {
        let queue = store.queue(name, QueueOpts::default()).unwrap();
        // A busy worker must leave a job whose claim was lost to the other process.
        let source = queue.typed::<i64>().slots(slots).no_prefetch();
        let (worker, this) = (store.worker("app", name), self.clone());
        Running::start(worker.handle(source, async move |run, amount| {
            let _running = this.handlers.read().await;
            this.before_debit.pass().await;
            book_step(&run, "debit", -amount).await?;
            this.before_credit.pass().await;
            book_step(&run, "credit", amount).await
        }))
    }
}

/// The claims survive. A short lease could expire during the failover, and the replay would hide the fault.
async fn a_lost_debit_is_repeated(app: &App<'_>) {
    let queue = app.queue(QueueOpts::default());
    queue.each(&[1, 2, 3]).send().await.unwrap();
    let transfers = Transfers::default();
    let worker = transfers.start(app.name, app.store, 3);
    transfers.before_debit.wait_for(3).await;
    app.cut_link().await;
    transfers.before_debit.open();
    transfers.before_credit.wait_for(3).await;
    app.fail_over().await;
    transfers.before_credit.open();
    app.expect_effects([-3, -2, -1, 1, 2, 3]).await;
    worker.stop().await;
}

/// Two processes hold the job's first claim, one from each server.
async fn a_lost_claim_debits_nothing(app: &App<'_>) {
    let queue = app.queue(QueueOpts::default());
    queue.job(&1).send().await.unwrap();
    let other_store = app.address.open().await;
    let [old, new] = <[Transfers; 2]>::default();
    old.before_credit.open();
    new.before_credit.open();
    app.cut_link().await;
    let old_worker = old.start(app.name, app.store, 1);
    old.before_debit.wait_for(1).await;
    app.fail_over().await;
    let new_worker = new.start(app.name, &other_store, 1);
    new.before_debit.wait_for(1).await;
    old.before_debit.open();
    drop(soon(old.handlers.write()).await);
    let effects = "SELECT count(*) FROM effects WHERE name = $1";
    assert_eq!(app.numbers(effects).await, [0]);
    new.before_debit.open();
    app.expect_effects([-1, 1]).await;
    assert_eq!(new.before_debit.arrivals(), 1);
    old_worker.stop().await;
    new_worker.stop().await;
    other_store.close().await;
}

async fn lost_jobs_ack_no_new_jobs(app: &App<'_>) {
    let jobs = app.queue(QueueOpts::default());
    let gates = <[Gate; 2]>::default();
    let [lost, new] = gates.clone();
    let worker = app
        .worker()
        .handle(jobs.slots(2 * DRAWS), async move |_, gate| {
            gates[usize::try_from(gate)?].pass().await;
            Ok(())
        });
    let worker = Running::start(worker);
    app.cut_link().await;
    let mut ids = Vec::new();
    for _ in 0..DRAWS {
        ids.push(jobs.job(&0).send().await.unwrap());
    }
    lost.wait_for(DRAWS).await;
    app.fail_over().await;
    for _ in 0..DRAWS {
        ids.push(retry(|| jobs.job(&1).send()).await);
    }
    // With the id of a job that it is already running, the worker would never start a new one.
    new.wait_for(DRAWS).await;
    lost.open();
    new.open();
    app.expect_effects([]).await;
    assert_eq!(new.arrivals(), DRAWS);
    assert!(ids.is_sorted_by(|a, b| a < b), "{ids:?}");
    worker.stop().await;
}

/// This worker claims nothing, so only its reconnection shows that the server has changed.
async fn lost_death_notices_are_enabled_again(app: &App<'_>) {
    let deaths = app.queue(QueueOpts::default()).deaths();
    let enabled = "SELECT count(*) FROM alkstore.death_notices WHERE queue = $1";

    app.cut_link().await;
    let running = Running::start(app.worker().handle(deaths, async |_, _| Ok(())));
    eventually(async || app.numbers(enabled).await == [1]).await;

    app.fail_over().await;
    eventually(async || app.numbers(enabled).await == [1]).await;
    running.stop().await;
}

/// The recipe in the documentation of `Deaths::notices`.
async fn a_missed_death_notice_can_be_sent(app: &App<'_>) {
    let charges = app.queue(QueueOpts::default());
    let worker = || {
        app.worker()
            .handle_tx(charges.deaths(), async |tx, job, dead| {
                assert_eq!(job.headers.get("tenant"), Some("acme"));
                book(tx, job.state, dead.payload).await
            })
    };
    charges
        .job(&7)
        .header("tenant", "acme")
        .send()
        .await
        .unwrap();

    app.cut_link().await;
    worker().drain_now().await.unwrap();

    app.fail_over().await;
    let charge = retry(|| charges.claim_one("w")).await.unwrap();
    let id = charge.job().id;
    assert!(charge.fail(Some("declined")).await.unwrap());
    let notices = "SELECT id FROM alkstore.jobs WHERE queue = $1 || ':deaths'";
    assert!(app.numbers(notices).await.is_empty());

    let running = Running::start(worker());
    let dead = retry(|| charges.get_job(id)).await.unwrap();
    assert_eq!(dead.state, JobState::Dead);
    let mut death = Death::new(
        dead.payload_as().unwrap(),
        dead.last_error.unwrap_or_default(),
    );
    (death.id, death.attempts) = (dead.id, dead.attempts);
    let notices = charges.deaths().notices().unwrap();
    let notice = || {
        (dead.headers.iter()).fold(notices.job(&death), |job, (name, value)| {
            job.header(name, value)
        })
    };
    retry(|| notice().send()).await;
    let effects = "SELECT number FROM effects WHERE name = $1";
    eventually(async || app.numbers(effects).await == [7]).await;
    running.stop().await;
}

async fn fencing_tokens_keep_rising(app: &App<'_>) {
    let mut last = app.draw_token().await;
    app.cut_link().await;
    for _ in 0..DRAWS {
        last = app.draw_token().await;
    }
    app.fail_over().await;
    let next = app.draw_token().await;
    assert!(next > last, "{next} follows {last}");
}

/// The order has shipped, so it must not be refunded, although the new server sees the request first.
async fn a_pivot_with_a_lost_start_ignores_a_request(app: &App<'_>) {
    let orders = app.queue(QueueOpts::default());
    let refunds = app
        .store
        .queue(&format!("{}.refunds", app.name), QueueOpts::default());
    let refunds = refunds.unwrap().typed::<i64>();
    let gates = [Gate::default(), Gate::default()];
    let [charged, shipping] = gates.clone();
    let worker = app
        .worker()
        .handle_tx(refunds.slots(1), async |tx, job, number| {
            book(tx, job.state, number).await
        })
        .handle(orders.slots(1), async move |run, _| {
            run.add_compensation("refund", refunds.job(&-1)).await?;
            book_step(&run, "charge", 1).await?;
            charged.pass().await;
            let ship = async || {
                shipping.pass().await;
                Ok(())
            };
            run.point_of_no_return("ship", ship).await?;
            book_step(&run, "confirm", 2).await
        });
    let worker = Running::start(worker);
    let [charged, shipping] = gates;
    let id = orders.job(&1).send().await.unwrap();
    charged.wait_for(1).await;
    app.cut_link().await;
    charged.open();
    shipping.wait_for(1).await;
    app.fail_over().await;
    retry(|| async { orders.workflow(id).request_cancel().await }).await;
    shipping.open();
    app.expect_effects([1, 2]).await;
    assert_eq!(shipping.arrivals(), 1);
    worker.stop().await;
}

type Receiver = EventReceiver<BoxedEngine>;

/// Tells the report of lost events from the error of a broken connection.
fn reports_loss(error: &Error) -> bool {
    assert!(error.is_transient(), "{error}");
    format!("{error:#}").contains("lost events")
}

/// Asserts that these events come next, and returns how often the receiver reported a loss.
async fn receive(
    receiver: &mut (impl Stream<Item = alkstore::Result<StreamEvent>> + Unpin),
    expected: RangeInclusive<i64>,
) -> usize {
    let mut losses = 0;
    for number in expected {
        let event = soon(async {
            loop {
                match receiver.next().await.unwrap() {
                    Ok(event) => return event,
                    Err(error) => losses += usize::from(reports_loss(&error)),
                }
            }
        });
        assert_eq!(event.await.payload_as::<i64>().unwrap(), number);
    }
    losses
}

/// Returns a receiver that has saved its offset before the link was cut, and has read more events since.
async fn read_lost_events(app: &App<'_>) -> Receiver {
    app.publish(KEPT).await;
    let mut receiver = app.stream().subscribe("reader").await.unwrap();
    receive(&mut receiver, KEPT).await;
    assert!(receiver.save_offset().await.unwrap());
    app.cut_link().await;
    app.publish(LOST).await;
    receive(&mut receiver, LOST).await;
    receiver
}

async fn a_receiver_skips_no_new_events(app: &App<'_>) {
    let mut receiver = read_lost_events(app).await;
    app.fail_over().await;
    app.publish(NEW).await;
    assert_eq!(receive(&mut receiver, NEW).await, 1);
}

async fn receivers_that_share_reads_each_start_again(app: &App<'_>) {
    app.publish(KEPT).await;
    let subscribe = async |_| app.stream().subscribe("reader").await.unwrap();
    let mut receivers = join_all((0..8).map(subscribe)).await;
    join_all(receivers.iter_mut().map(|one| receive(one, KEPT))).await;
    assert!(receivers[0].save_offset().await.unwrap());
    app.cut_link().await;
    app.publish(LOST).await;
    join_all(receivers.iter_mut().map(|one| receive(one, LOST))).await;
    app.fail_over().await;
    app.publish(NEW).await;
    let losses = join_all(receivers.iter_mut().map(|one| receive(one, NEW)));
    assert_eq!(losses.await, [1; 8]);
}

async fn a_receiver_beyond_the_head_starts_again(app: &App<'_>) {
    let mut receiver = read_lost_events(app).await;
    app.fail_over().await;
    app.publish(201..=201).await;
    assert_eq!(receive(&mut receiver, 201..=201).await, 1);
}

async fn a_follower_starts_again_after_its_offset(app: &App<'_>) {
    app.publish(KEPT).await;
    let mut follower = app.stream().follow(1);
    receive(&mut follower, 2..=2).await;
    app.cut_link().await;
    app.publish(LOST).await;
    receive(&mut follower, LOST).await;
    app.fail_over().await;
    app.publish(NEW).await;
    assert_eq!(receive(&mut follower, 2..=2).await, 1);
    assert_eq!(receive(&mut follower, NEW).await, 0);
}

async fn a_lost_events_offset_is_not_saved(app: &App<'_>) {
    let mut receiver = read_lost_events(app).await;
    app.fail_over().await;
    app.publish(NEW).await;
    eventually(async || reports_loss(&receiver.save_offset().await.unwrap_err())).await;
    assert_eq!(receive(&mut receiver, NEW).await, 0);
}

async fn a_receiver_notices_that_its_start_was_lost(app: &App<'_>) {
    assert!(read_lost_events(app).await.save_offset().await.unwrap());
    let mut receiver = app.stream().subscribe("reader").await.unwrap();
    app.fail_over().await;
    app.publish(NEW).await;
    assert_eq!(receive(&mut receiver, NEW).await, 1);
}

async fn a_trimmed_event_is_not_lost(app: &App<'_>) {
    let stream = app.stream();
    app.publish(KEPT).await;
    let mut receiver = stream.subscribe("reader").await.unwrap();
    receive(&mut receiver, KEPT).await;
    app.cut_link().await;
    app.publish(LOST).await;
    app.fail_over().await;
    assert_eq!(retry(|| stream.trim_to(2)).await, 2);
    eventually(async || {
        let saved = receiver.save_offset().await;
        assert!(!saved.as_ref().is_err_and(reports_loss));
        saved.unwrap_or(false)
    })
    .await;
    app.publish(NEW).await;
    assert_eq!(receive(&mut receiver, NEW).await, 0);
}

/// Fails over during a consumer's second attempt at a lost event, which fails `failures` times in all.
///
/// The new event at that offset fails once, so it would be skipped if it inherited those attempts.
async fn consume(app: &App<'_>, failures: u32, skip_after: Option<u32>) {
    let mut consumer = app.stream().consumer("reader");
    if let Some(attempts) = skip_after {
        let skipped = app.store.queue(app.name, QueueOpts::default()).unwrap();
        consumer = consumer.skip_after(attempts, &skipped.typed());
    }
    let gate = Gate::default();
    let in_handler = gate.clone();
    let [lost_calls, new_calls] = <[Arc<AtomicU32>; 2]>::default();
    let worker = Running::start(app.worker().handle_tx(
        consumer,
        async move |tx, event, number| {
            if number == *LOST.start() {
                let attempt = lost_calls.fetch_add(1, Ordering::SeqCst) + 1;
                if attempt == 2 {
                    in_handler.pass().await;
                }
                if attempt <= failures {
                    return Err(Failure::from("the order doesn't exist"));
                }
            } else if number == *NEW.start() && new_calls.fetch_add(1, Ordering::SeqCst) == 0 {
                return Err(Failure::from("planned"));
            }
            book(tx, event.state, number).await
        },
    ));
    app.publish(KEPT).await;
    app.expect_effects(KEPT).await;
    app.cut_link().await;
    app.publish(LOST).await;
    gate.wait_for(1).await;
    app.fail_over().await;
    app.publish(NEW).await;
    gate.open();
    app.expect_effects(KEPT.chain(NEW)).await;
    worker.stop().await;
    assert_eq!(
        app.numbers("SELECT count(*) FROM alkstore.jobs WHERE queue = $1")
            .await,
        [0]
    );
}

async fn a_consumer_commits_no_lost_events(app: &App<'_>) {
    consume(app, 2, None).await;
}

async fn a_consumer_stops_retrying_a_lost_event(app: &App<'_>) {
    consume(app, u32::MAX, None).await;
}

async fn a_lost_event_with_attempts_left_is_not_skipped(app: &App<'_>) {
    consume(app, u32::MAX, Some(3)).await;
}

async fn a_lost_event_on_its_last_attempt_is_not_skipped(app: &App<'_>) {
    consume(app, u32::MAX, Some(2)).await;
}
