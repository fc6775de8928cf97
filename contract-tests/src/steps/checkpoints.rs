//! `step_sql`: steps that commit in the application's own transaction.
//!
//! The step's body hands its checkpoint to the case and waits. So the case decides when the
//! transaction commits, independently of when and how the body returns.

use alkstore::Error;
use alkstore::worker::Checkpoint;
use serde_json::{Value, json};
use tokio::join;
use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::support::Application;

/// A running body. Dropping it drops the `step_sql` future.
struct Body {
    checkpoint: Checkpoint<String>,
    result: oneshot::Sender<Result<(), Failure>>,
}

impl Body {
    fn command(&self, value: &str) -> String {
        self.checkpoint.command(&value.to_owned()).unwrap()
    }

    fn finish(self, result: Result<(), Failure>) {
        self.result.send(result).ok();
    }
}

/// The handler's end of the channel.
#[derive(Clone)]
struct Booking(mpsc::UnboundedSender<Body>);

impl Booking {
    /// Runs the step "book", and logs its value or error.
    async fn step(&self, run: &Attempt<()>, log: &Log) -> Result<(), Failure> {
        let dropped = Notify::new();
        let step = run.step_sql("book", async |checkpoint| {
            let (result, finished) = oneshot::channel();
            self.0.send(Body { checkpoint, result })?;
            let Ok(result) = finished.await else {
                dropped.notify_one();
                return std::future::pending().await;
            };
            result
        });
        let result = tokio::select! {
            result = step => result,
            () = dropped.notified() => Err("dropped".into()),
        };
        log.add(result.as_deref().unwrap_or_else(Failure::message));
        result.map(drop)
    }

    /// Returns a worker whose handler runs only this step.
    fn worker<E: Engine>(self, runs: &Runs<E>) -> Worker<E, ()> {
        runs.worker(async move |run, _, log| self.step(&run, &log).await)
    }
}

/// The case's end of the channel.
struct Bodies(mpsc::UnboundedReceiver<Body>);

impl Bodies {
    async fn next(&mut self, h: &impl Harness) -> Body {
        within(h, self.0.recv()).await.unwrap()
    }
}

fn channel() -> (Booking, Bodies) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (Booking(sender), Bodies(receiver))
}

/// A rolled-back step is retried. A committed one resets the attempts and is replayed, and the job
/// is acked as usual.
// Guarantees: CMD4
pub(super) async fn a_checkpoint_commits_with_its_effects<H: Harness>(h: &H) {
    const VALUE: &str = "it's \"é\" \\x00 \0";
    let runs = open(h).await;
    let app = Application::new(h, &runs.store);
    let (booking, mut bodies) = channel();
    let worker = runs.worker(async move |mut run, _, log| {
        log.step(&run, "before").await?;
        booking.step(&run, &log).await?;
        assert_eq!(run.attempts_left(), 2);
        let repeated = run.step_sql::<(), _>("book", async |_| fail("ran")).await;
        assert!(repeated.unwrap_err().message().contains("repeated"));
        run.sleep("after", DAY).await
    });
    let id = runs.send_keyed(1).await;
    let (drained, ()) = join!(runs.drain(&worker, HOUR), async {
        let body = bodies.next(h).await;
        app.roll_back(&body.command("lost")).await;
        body.finish(fail("full"));

        let body = bodies.next(h).await;
        app.commit(&body.command(VALUE)).await;
        let job = runs.job(id).await;
        assert_eq!((job.attempts, job.claims, job.last_error), (1, 2, None));
        body.finish(Ok(()));
    });
    assert_failed(&drained, &["full"]);
    assert_eq!(runs.names(id).await, ["before", "book", "after"]);
    assert_eq!(runs.done(&worker, DAY).await, 1);
    assert_eq!(
        runs.log.all(),
        ["before", "step \"book\": full", VALUE, VALUE]
    );
    assert_eq!(count_rows::<H>(&runs.store).await, 1);
    runs.assert_tidy(h).await;
}

/// The body fails while its commit is still in progress, as when the connection is lost. The worker
/// waits for the transaction, and only its outcome counts.
// Guarantees: CMD6
pub(super) async fn a_checkpoint_that_commits_late_overrides_an_error<H: Harness>(h: &H) {
    let runs = open(h).await;
    let app = Application::new(h, &runs.store);
    let (booking, mut bodies) = channel();
    let worker = booking.worker(&runs);
    runs.send(1).await;
    let (drained, ()) = join!(runs.drain(&worker, HOUR), async {
        for commit in [false, true] {
            let body = bodies.next(h).await;
            let command = body.command("late");
            let pause = h.quiet_period();
            let fail_early = async move |applied| {
                body.finish(fail("no reply"));
                tokio::time::sleep(pause).await;
                applied
            };
            app.run(commit, &command, fail_early).await.unwrap();
        }
    });
    assert_eq!(drained.done, 1);
    assert_eq!(runs.log.all(), ["step \"book\": no reply", "late"]);
    assert_eq!(count_rows::<H>(&runs.store).await, 1);
}

/// A call is dropped or fails, but its transaction goes on while the handler repeats the call.
/// Whichever commits first supplies the value, and the other fails.
// Guarantees: CMD5, CMD7
pub(super) async fn only_one_checkpoint_of_a_repeated_call_commits<H: Harness>(h: &H) {
    let runs = open(h).await;
    let app = Application::new(h, &runs.store);
    let (booking, mut bodies) = channel();
    let worker = runs.worker(async move |run, _, log| {
        booking.step(&run, &Log::default()).await.unwrap_err();
        booking.step(&run, &log).await?;
        run.step("next", async || Ok(())).await
    });
    for (is_dropped, winner) in [(true, 0), (true, 1), (false, 0), (false, 1)] {
        runs.send(1).await;
        let (done, ()) = join!(runs.done(&worker, NOW), async {
            let first = bodies.next(h).await;
            let late = first.command("first");
            if is_dropped {
                drop(first);
            } else {
                first.finish(fail("timed out"));
            }
            let second = bodies.next(h).await;
            let commands = [late, second.command("second")];
            app.commit(&commands[winner]).await;
            for command in &commands {
                app.commit_despite_error(command).await;
            }
            second.finish(fail("already stored"));
        });
        assert_eq!(done, 1);
    }
    assert_eq!(runs.log.all(), ["first", "second", "first", "second"]);
    assert_eq!(count_rows::<H>(&runs.store).await, 4);
}

/// A dropped call may have committed, so no other kind of step can take its name or skip it.
// Guarantees: CMD7
pub(super) async fn no_other_step_replaces_an_unfinished_checkpoint<H: Harness>(h: &H) {
    let runs = open(h).await;
    let app = Application::new(h, &runs.store);
    let (booking, mut bodies) = channel();
    let worker = runs.worker(async move |mut run, _, log| {
        if booking.step(&run, &log).await.is_ok() {
            return Ok(());
        }
        insert::<H>(&run, "book").await.unwrap_err();
        run.sleep("book", NOW).await.unwrap_err();
        log.step(&run, "other").await.unwrap_err();
        log.step(&run, "book").await.map(drop)
    });
    runs.send(1).await;
    let (drained, ()) = join!(runs.drain(&worker, HOUR), async {
        let body = bodies.next(h).await;
        app.commit(&body.command("stored")).await;
    });
    assert_eq!(count_rows::<H>(&runs.store).await, 1);
    assert_failed(&drained, &["book", "step_sql"]);
    assert_eq!(runs.log.all(), ["dropped", "stored"]);
}

/// An earlier attempt's checkpoint fails during the next attempt, and once the job is pending, dead
/// or done. So does one for another queue or worker.
// Guarantees: CMD5
pub(super) async fn a_checkpoint_of_another_claim_fails_its_transaction<H: Harness>(h: &H) {
    let runs = open(h).await;
    let app = Application::new(h, &runs.store);
    let (booking, mut bodies) = channel();
    let worker = booking.worker(&runs);
    let id = runs.send(1).await;
    let (_, second) = join!(runs.drain(&worker, 15 * SECOND), async {
        let body = bodies.next(h).await;
        let first = body.command("first");
        body.finish(fail("slow"));

        let body = bodies.next(h).await;
        app.commit_despite_error(&first).await;
        let second = body.command("second");
        for field in ["queue", "worker"] {
            let mut foreign: Value = serde_json::from_str(&second).unwrap();
            foreign["step"][field] = json!("other");
            app.commit_despite_error(&foreign.to_string()).await;
        }
        body.finish(fail("slow"));
        second
    });
    assert_eq!(runs.job(id).await.state, JobState::Pending);
    app.commit_despite_error(&second).await;

    let (_, third) = join!(runs.drain(&worker, HOUR), async {
        bodies.next(h).await.command("third")
    });
    assert_eq!(runs.job(id).await.state, JobState::Dead);
    app.commit_despite_error(&third).await;
    assert_eq!(count_rows::<H>(&runs.store).await, 0);

    // The requeued job has a new id, but its steps are stored under the original one.
    runs.requeue(id).await;
    let (done, last) = join!(runs.done(&worker, NOW), async {
        let body = bodies.next(h).await;
        let last = body.command("last");
        app.commit(&last).await;
        body.finish(Ok(()));
        last
    });
    assert_eq!(done, 1);
    app.commit_despite_error(&last).await;
    assert_eq!(count_rows::<H>(&runs.store).await, 1);
    runs.assert_tidy(h).await;
}

/// After a cancel or a takeover, the command fails and the handler doesn't continue.
// Guarantees: CMD5
pub(super) async fn a_checkpoint_fails_after_a_cancel_or_takeover<H: Harness>(h: &H) {
    let runs = open(h).await;
    let app = Application::new(h, &runs.store);
    let (booking, mut bodies) = channel();
    let worker = booking.worker(&runs);
    for is_cancelled in [true, false] {
        let id = runs.send(1).await;
        let (drained, _claim) = join!(runs.drain(&worker, NOW), async {
            let body = bodies.next(h).await;
            if is_cancelled {
                assert!(runs.queue.cancel(id).await.unwrap());
            } else {
                runs.clock.advance(HOUR);
            }
            let claim = runs.queue.claim_one("other").await.unwrap();
            assert_eq!(claim.is_none(), is_cancelled);
            app.commit_despite_error(&body.command("late")).await;
            body.finish(fail("refused"));
            claim
        });
        assert_eq!(drained.done, 0);
    }
    assert!(runs.log.all().is_empty());
    assert_eq!(count_rows::<H>(&runs.store).await, 0);
}

/// The application's transaction may have blocked the heartbeats, so an expired lease is renewed.
// Guarantees: CMD5
pub(super) async fn a_checkpoint_renews_an_expired_lease<H: Harness>(h: &H) {
    // SQL reads the real clock, so the job is claimed in the past.
    h.advance(-7200);
    let runs = Runs::of(h.open().await, &h.clock());
    let app = Application::new(h, &runs.store);
    let (booking, mut bodies) = channel();
    let worker = booking.worker(&runs);
    // No heartbeat is due during the test.
    let queue = runs.store.queue("runs", QueueOpts::default().lease(HOUR));
    queue.unwrap().typed::<i64>().job(&1).send().await.unwrap();
    let (done, ()) = join!(runs.done(&worker, NOW), async {
        let body = bodies.next(h).await;
        h.advance(7200);
        app.commit(&body.command("slow")).await;
        assert!(runs.queue.claim_one("other").await.unwrap().is_none());
        body.finish(Ok(()));
    });
    assert_eq!(done, 1);
    assert_eq!(runs.log.all(), ["slow"]);
}

/// The job dies at once, and the handler gets no chance to swallow the error.
// Guarantees: CMD6
pub(super) async fn returning_ok_without_the_checkpoint_kills_the_job<H: Harness>(h: &H) {
    let runs = open(h).await;
    let (booking, mut bodies) = channel();
    let worker = booking.worker(&runs);
    let id = runs.send(1).await;
    let (drained, ()) = join!(runs.drain(&worker, NOW), async {
        bodies.next(h).await.finish(Ok(()));
    });
    assert_failed(&drained, &["book", "without committing its checkpoint"]);
    assert_eq!(runs.job(id).await.state, JobState::Dead);
    assert!(runs.log.all().is_empty());
}

/// A deploy can turn a `try_step` that is waiting for its next try into a `step_sql`.
// Guarantees: CMD4
pub(super) async fn a_checkpoint_replaces_a_failed_try<H: Harness>(h: &H) {
    let runs = open(h).await;
    let app = Application::new(h, &runs.store);
    let id = runs.send(1).await;
    let old =
        runs.worker(async |run, _, _| run.try_step("book", HOURLY, async || fail("full")).await?);
    runs.drain(&old, NOW).await;
    assert_eq!(runs.kinds(id).await, [StepKind::Retry]);

    let (booking, mut bodies) = channel();
    let new = runs.worker(async move |mut run, _, log| {
        booking.step(&run, &log).await?;
        run.sleep("after", DAY).await
    });
    let (done, ()) = join!(runs.done(&new, 2 * DAY), async {
        let body = bodies.next(h).await;
        app.commit(&body.command("new")).await;
        body.finish(Ok(()));
    });
    assert_eq!(done, 1);
    assert_eq!(runs.log.all(), ["new", "new"]);
}

/// A value must decode again and fit the limit. As with other steps, a job whose value can't be
/// stored isn't retried.
// Guarantees: CMD4, RU3
pub(super) async fn a_checkpoint_refuses_a_value_that_cannot_be_replayed<H: Harness>(h: &H) {
    #[derive(serde::Serialize, serde::Deserialize)]
    enum Seat {
        #[serde(rename(serialize = "unknown"))]
        Undecodable,
        Large(Box<serde_json::value::RawValue>),
    }
    let runs = open(h).await;
    let worker = runs.worker(async |run, _, _| {
        let step = run.step_sql("book", async |checkpoint| {
            let error = error_of(checkpoint.command(&Seat::Undecodable));
            assert!(matches!(error, Error::Codec { .. }), "{error:?}");
            let error =
                error_of(checkpoint.command(&Seat::Large(crate::support::large_text(1 << 20))));
            assert!(matches!(error, Error::PayloadTooLarge { .. }), "{error:?}");
            fail("too large")
        });
        step.await.map(drop)
    });
    let id = runs.send(1).await;
    assert_failed(&runs.drain(&worker, NOW).await, &["book", "too large"]);
    assert_eq!(runs.job(id).await.state, JobState::Dead);
}

/// Without the extension, no command is created and no body runs.
// Guarantees: CMD3
pub(super) async fn an_engine_without_commands_refuses_them<H: Harness>(h: &H) {
    let runs = Runs::of(h.open().await, &h.clock());
    if runs.store.apply_sql().is_ok() {
        return;
    }
    assert!(!h.has(crate::Extension::Commands));
    let stream = runs.store.stream("s").unwrap().typed::<i64>();
    for command in [runs.queue.job(&1).command(), stream.event(&1).command()] {
        assert!(format!("{:#}", error_of(command)).contains("lacks commands"));
    }
    runs.queue.job(&1).max_attempts(1).send().await.unwrap();
    let worker = runs.worker(async |run, _, _| run.step_sql("book", async |_| fail("ran")).await);
    assert_failed(&runs.drain(&worker, NOW).await, &["book", "lacks"]);
}

// Guarantees: CMD4
pub(super) async fn the_explorer_finds_writes_outside_a_checkpoint<H: Harness>(_: &H) {
    let explorer = alkstore::testing::Explorer::new().lasting(MINUTE);
    let explored = explorer.explore(
        async |clock, _| {
            let database = H::new().await;
            let runs = Runs::of(database.open_with_stopped_clock(&clock).await, &clock);
            runs.send(1).await;
            Ok((runs.store, (clock, Log::default(), database)))
        },
        |store, (clock, payments, _)| {
            let store = store.clone();
            let payments = payments.clone();
            Ok(
                Runs::of(store.clone(), clock).worker(async move |run, _, _| {
                    let step = run.step_sql("pay", async move |checkpoint| {
                        payments.add("outside the transaction");
                        let mut tx = store.begin_tx().await?;
                        let command = checkpoint.command(&())?;
                        H::apply_command(tx.connection(), &store.apply_sql()?, &command).await?;
                        Ok(tx.commit().await?)
                    });
                    step.await
                }),
            )
        },
        async |_, (_, payments, _)| match payments.all().len() {
            0 | 1 => Ok(()),
            _ => fail("paid twice"),
        },
    );
    // The explorer's future isn't `Send`, so a case can't await it.
    let finding = block_on(explored).unwrap_err().to_string();
    assert!(finding.contains("a refusal of the checkpoint"), "{finding}");
}
