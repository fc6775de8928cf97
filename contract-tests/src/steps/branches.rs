//! Concurrent steps: `all` and `all_of`.

use alkstore::StopToken;
use alkstore::engine::Transfer as _;
use alkstore::testing::{Effects, Explorer};
use tokio::sync::Barrier;
use tokio::time::{sleep, timeout};

use super::*;

/// Long enough for a sibling to fail and save first.
const MOMENT: Duration = Duration::from_millis(30);
const ONCE: StepRetry = StepRetry::attempts(1);

impl Log {
    /// A step that logs its name after a moment.
    pub(super) async fn slow_step(&self, run: &Attempt<()>, name: &str) -> Result<usize, Failure> {
        let body = async || {
            sleep(MOMENT).await;
            Ok(self.add(name))
        };
        run.step(name, body).await
    }

    /// A `try_step` that logs its name and fails, and passes its last error on.
    pub(super) async fn failing(
        &self,
        run: &Attempt<()>,
        name: &str,
        retry: StepRetry,
    ) -> Result<(), Failure> {
        let body = async || {
            self.add(name);
            fail("503")
        };
        run.try_step(name, retry, body).await?
    }
}

/// The bodies can only pass their barrier together. The next release runs the same steps sequentially.
// Guarantees: CS1
pub(super) async fn all_runs_its_branches_concurrently_and_stores_ordinary_steps<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let concurrent = runs.worker(async |mut run, _, log| {
        let barrier = Barrier::new(3);
        let meet = async |value: i64| {
            barrier.wait().await;
            Ok(value)
        };
        let values = run.all((
            run.step("credit", async || meet(1).await),
            run.try_step("fraud", HOURLY, async || meet(2).await),
            async {
                let quote = run.step("quote", async || meet(3).await).await?;
                insert::<H>(&run, "book").await.map(|()| quote.to_string())
            },
        ));
        log.add(format!("{:?}", values.await?));
        run.sleep("pause", HOUR).await
    });
    within(h, runs.done(&concurrent, NOW)).await;
    runs.end_delay(id).await;
    let sequential = runs.worker(async |mut run, _, log| {
        for name in ["quote", "fraud", "credit"] {
            log.add(log.step(&run, name).await?);
        }
        insert::<H>(&run, "book").await?;
        run.sleep("pause", HOUR).await
    });
    assert_eq!(runs.done(&sequential, NOW).await, 1);
    assert_eq!(runs.log.all(), [r#"(1, Ok(2), "3")"#, "3", "2", "1"]);
    assert_eq!(count_rows::<H>(&runs.store).await, 1);
    runs.assert_tidy(h).await;
}

// Guarantees: CS1
pub(super) async fn all_of_starts_its_branches_in_order_and_within_its_limit<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(async |run, count, log| {
        let (barrier, numbers) = (Barrier::new(3), Vec::from_iter(0..count));
        let places = tokio::sync::Semaphore::new(3);
        let branches = || {
            numbers.iter().map(async |number| {
                let _place = places.try_acquire()?;
                log.add(number);
                let body = async || Ok((barrier.wait().await, number * 10).1);
                run.step(&format!("get {number}"), body).await
            })
        };
        let refusal = run.all_of(0, branches()).await.unwrap_err();
        assert!(refusal.message().contains("limit"), "{refusal:?}");
        let too_many = (0..10_050).map(|_| run.step("never", async || Ok(log.add("never"))));
        let refusal = run.all_of(3, too_many).await.unwrap_err();
        assert!(refusal.message().contains("10,000"), "{refusal:?}");
        log.add(format!("{:?}", run.all_of(3, branches()).await?));
        Ok(())
    });
    runs.queue.each(&[0, 6]).send().await.unwrap();
    assert_eq!(within(h, runs.done(&worker, NOW)).await, 2);
    let expected = [
        "[]",
        "0",
        "1",
        "2",
        "3",
        "4",
        "5",
        "[0, 10, 20, 30, 40, 50]",
    ];
    assert_eq!(runs.log.all(), expected);
}

/// The branch ignores each refusal, which must not let the workflow go on.
// Guarantees: CS2, CS7
pub(super) async fn a_branch_refuses_everything_but_steps<H: Harness>(h: &H) {
    let runs = open(h).await;
    let children = runs.children();
    let worker = runs.worker(async move |run, kind, log| {
        let mut clone = run.clone();
        let invalid = async {
            let refused = match kind {
                0 => clone.sleep("x", HOUR).await,
                1 => clone.receive(PAID, HOUR).await.map(drop),
                2 => clone.join("x", children.each(&[1]), HOUR).await.map(drop),
                3 => run.step_sql("x", async |_| Ok(())).await,
                4 => log.failing(&run, "x", HOURLY.cancellable()).await,
                5 => run.add_compensation("x", children.job(&1)).await,
                6 => run.point_of_no_return("x", async || Ok(())).await,
                7 => run.all_of(1, [log.step(&run, "x")]).await.map(drop),
                _ => log.step(&run, "sibling").await.map(drop),
            };
            Ok(log.add(refused.unwrap_err().message()))
        };
        run.all((log.slow_step(&run, "sibling"), invalid))
            .await
            .ok();
        log.step(&run, "next").await.map(drop)
    });
    let reasons = [
        "can't wait",
        "can't wait",
        "can't wait",
        "`step_sql`",
        "`cancellable`",
        "add it before",
        "call that after",
        "nested",
        "repeated",
    ];
    for (kind, reason) in (0..).zip(reasons) {
        let id = runs.send(kind).await;
        assert_failed(
            &runs.drain(&worker, NOW).await,
            &["a call of `all` has failed"],
        );
        let log = runs.log.take();
        assert!(
            log[0].contains(reason) && log[1..] == ["sibling"],
            "{log:?}"
        );
        assert_eq!(runs.names(id).await, ["sibling"]);
    }
    assert!(runs.children().claim_one("w").await.unwrap().is_none());
}

// Guarantees: CS2
pub(super) async fn steps_that_overlap_without_all_are_refused<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(async |run, kind, log| {
        let (clone, its_log) = (run.clone(), log.clone());
        let joined =
            async { futures::try_join!(log.step(&run, "a"), log.step(&run, "b")).map(drop) };
        let spawned =
            async move { tokio::spawn(async move { its_log.step(&clone, "b").await }).await? };
        match kind {
            0 => joined.await,
            1 => run.all_of(1, [joined]).await.map(drop),
            _ => run.all_of(1, [spawned]).await.map(drop),
        }
    });
    for kind in 0..3 {
        runs.send(kind).await;
        let drained = runs.drain(&worker, NOW).await;
        assert_failed(&drained, &["steps run one after the other", "`all`"]);
    }
    assert_eq!(runs.log.all(), [""; 0]);
}

/// The first branch fails at once, and the saga is only rolled back after its sibling's last try.
// Guarantees: CS3
pub(super) async fn a_failure_stops_only_its_own_branch<H: Harness>(h: &H) {
    let runs = open(h).await;
    let refunds = runs.children();
    runs.send(0).await;
    let worker = runs.worker(async move |run, _, log| {
        run.add_compensation("refund", refunds.job(&7)).await?;
        let two_steps = async {
            log.slow_step(&run, "b").await?;
            log.step(&run, "c").await?;
            log.failing(&run, "d", HOURLY).await
        };
        let booked = run.all((log.failing(&run, "a", ONCE), two_steps)).await;
        booked.map(drop).map_err(Failure::permanent)
    });
    runs.done(&worker, HOUR).await;
    assert!(runs.children().claim_one("w").await.unwrap().is_none());
    assert_failed(&runs.drain(&worker, HOUR).await, &[r#"step "a": 503"#]);
    assert_eq!(runs.log.all(), ["a", "b", "c", "d", "d", "d"]);
    assert_eq!(runs.finish_child().await, 7);
}

/// The second branch fails first in time. The clean-up's own failure causes a replay.
// Guarantees: CS4
pub(super) async fn every_replay_gets_the_first_error_by_position<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        let first = async {
            log.slow_step(&run, "debit").await?;
            log.failing(&run, "a", ONCE).await
        };
        let error = run
            .all((first, log.failing(&run, "b", ONCE)))
            .await
            .unwrap_err();
        let refund = async || {
            if log.add(error.message()) == 1 {
                fail("busy")
            } else {
                Ok(())
            }
        };
        run.step("refund", refund).await
    });
    assert_eq!(runs.drain(&worker, MINUTE).await.done, 1);
    let error = r#"step "a": 503"#;
    assert_eq!(runs.log.all(), ["b", "debit", "a", error, error]);
}

/// Every branch ignores its error, and one has a try left. The attempt must fail rather than suspend.
// Guarantees: CS4
pub(super) async fn an_unfinished_step_fails_all<H: Harness>(h: &H) {
    let runs = open(h).await;
    let worker = runs.worker(async |run, kind, log| {
        let ignored = async |name: &str, failure| {
            Ok(run.step(name, async || Err::<(), _>(failure)).await.ok())
        };
        let second = async {
            match kind {
                0 => ignored("b", Failure::retry_after(HOUR, "429")).await,
                1 => ignored("b", Failure::permanent("400")).await,
                _ => Ok(
                    timeout(MOMENT, run.step::<(), _>("b", std::future::pending))
                        .await
                        .ok()
                        .and(None),
                ),
            }
        };
        let first = async {
            if kind == 2 {
                Ok(None)
            } else {
                ignored("a", "503".into()).await
            }
        };
        let error = run
            .all((log.failing(&run, "try", HOURLY), first, second))
            .await
            .unwrap_err();
        log.step(&run, "clean up").await.unwrap_err();
        Err(error.message().into())
    });
    let expected = [
        (r#"step "a": 503"#, Some(HOUR)),
        (r#"step "b": 400"#, None),
        ("dropped", Some(10 * SECOND)),
    ];
    for (kind, (error, delay)) in (0..).zip(expected) {
        let id = runs.send(kind).await;
        assert_failed(&runs.drain(&worker, NOW).await, &[error]);
        let job = runs.job(id).await;
        let is_live = job.state != JobState::Dead;
        let backoff = is_live.then(|| SECOND * u32::try_from(job.run_at - job.created_at).unwrap());
        assert_eq!(
            (backoff, runs.kinds(id).await),
            (delay, vec![StepKind::Retry])
        );
    }
    assert_eq!(runs.log.all(), ["try"; 3]);
}

/// With a limit of one and a shared mutex, each branch can only start once the waiting ones are dropped.
// Guarantees: CS5
pub(super) async fn each_branch_keeps_its_own_tries_and_deadline<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        let mutex = tokio::sync::Mutex::new(());
        let every = |delay| StepRetry::attempts(3).backoff(delay).backoff_max(delay);
        let branches = [("slow", 50 * MINUTE), ("quick", 20 * MINUTE), ("fine", NOW)].map(
            async |(name, delay)| {
                let _guard = mutex.lock().await;
                match delay {
                    NOW => log.step(&run, name).await.map(drop),
                    _ => log.failing(&run, name, every(delay)).await.or(Ok(())),
                }
            },
        );
        run.all_of(1, branches).await.map(drop)
    });
    let tried_within = async |time| {
        within(h, runs.done(&worker, time)).await;
        runs.log.take()
    };
    assert_eq!(tried_within(19 * MINUTE).await, ["slow", "quick", "fine"]);
    assert_eq!(runs.names(id).await, ["slow", "quick", "fine"]);
    runs.end_delay(id).await;
    assert_eq!(tried_within(19 * MINUTE).await, ["slow", "quick"]);
    assert_eq!(tried_within(30 * MINUTE).await, ["quick"]);
    assert_eq!(runs.job(id).await.attempts, 0);
    assert_eq!(tried_within(MINUTE).await, ["slow"]);
    runs.assert_tidy(h).await;
}

/// The plain step's failure makes the job back off, so it isn't suspended at the other branch's retry.
// Guarantees: CS5
pub(super) async fn run_now_ends_the_delays_of_branches_during_a_backoff<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        let daily = StepRetry::attempts(3).backoff(DAY).backoff_max(DAY);
        let plain = run.step("plain", async || fail("503"));
        run.all((log.failing(&run, "daily", daily), plain))
            .await
            .map(drop)
    });
    for _ in 0..2 {
        runs.drain(&worker, NOW).await;
        assert_eq!(runs.log.take(), ["daily"]);
        runs.queue.run_now(id).await.unwrap();
    }
}

/// The halting branch holds a mutex that the running body needs.
// Guarantees: CS6
pub(super) async fn a_halt_lets_running_steps_finish_and_starts_no_other<H: Harness>(h: &H) {
    let runs = open(h).await;
    for is_shutdown in [true, false] {
        let (id, stop) = (runs.send(0).await, StopToken::new());
        let (shutdown, queue) = (stop.clone(), runs.queue.clone());
        let worker = runs.worker(async move |run, _, log| {
            let (mutex, barrier) = (tokio::sync::Mutex::new(()), Barrier::new(2));
            let running = async {
                let body = async || {
                    barrier.wait().await;
                    let _guard = mutex.lock().await;
                    sleep(MOMENT).await;
                    Ok(log.add("running"))
                };
                run.step("running", body).await?;
                log.step(&run, "next").await
            };
            let halting = async {
                let _guard = mutex.lock().await;
                barrier.wait().await;
                match is_shutdown {
                    true => shutdown.cancel(),
                    false => drop(
                        run.step("delete", async || Ok(queue.cancel(id).await?))
                            .await,
                    ),
                }
                log.step(&run, "halted").await
            };
            run.all((log.failing(&run, "try", HOURLY), running, halting))
                .await
                .ok();
            fail("`all` has returned")
        });
        let summary = within(h, Box::pin(worker.run_until_idle(stop)))
            .await
            .unwrap();
        assert_eq!(runs.log.take(), ["try", "running"]);
        if is_shutdown {
            assert_eq!(summary.released, 1);
            assert_eq!(runs.names(id).await, ["try", "running"]);
            assert!(runs.queue.cancel(id).await.unwrap());
        }
    }
    runs.assert_tidy(h).await;
}

/// The request arrives after the claim, so only the replayed try notices it.
// Guarantees: CS6
pub(super) async fn a_rollback_waits_for_the_running_branches<H: Harness>(h: &H) {
    let runs = open(h).await;
    let (id, refunds, queue) = (runs.send(0).await, runs.children(), runs.queue.clone());
    let worker = runs.worker(async move |run, _, log| {
        run.add_compensation("refund", refunds.job(&7)).await?;
        let requested = Barrier::new(2);
        let retry = StepRetry::attempts(2).backoff(10 * SECOND);
        let charge = run.try_step("charge", retry, async || {
            if run.claims > 1 {
                queue.workflow(id).request_cancel().await?;
            }
            requested.wait().await;
            sleep(MOMENT).await;
            if log.add("charge") == 1 {
                fail("503")
            } else {
                Ok(())
            }
        });
        let book = async {
            requested.wait().await;
            log.failing(&run, "book", HOURLY).await
        };
        run.all((charge, book)).await.map(drop)
    });
    assert_eq!(runs.drain(&worker, MINUTE).await.cancelled, 1);
    assert_eq!(runs.log.all(), ["book", "charge", "charge"]);
    assert_eq!(runs.finish_child().await, 7);
}

// Guarantees: CS6
pub(super) async fn no_step_follows_an_all_that_was_dropped<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.send(0).await;
    let worker = runs.worker(async |run, _, log| {
        timeout(
            MOMENT,
            run.all_of(1, [std::future::pending::<Result<(), _>>()]),
        )
        .await
        .unwrap_err();
        log.step(&run, "next").await.map(drop)
    });
    assert_failed(
        &runs.drain(&worker, NOW).await,
        &["`all` has failed or was dropped"],
    );
    assert_eq!(runs.log.all(), [""; 0]);
}

/// There are more transactions than connections, and plain steps save while they are open.
// Guarantees: CS7
pub(super) async fn branches_write_one_at_a_time<H: Harness>(h: &H) {
    let runs = open(h).await;
    let id = runs.send(0).await;
    let worker = runs.worker(async |mut run, _, log| {
        let writer = tokio::sync::Mutex::new(());
        let branches = (0..24).map(async |number| {
            let name = format!("write {number}");
            log.step(&run, &format!("read {number}")).await?;
            run.step_tx(&name, async |tx: &mut Tx<H::Engine>| {
                let _alone = writer.try_lock()?;
                tokio::task::yield_now().await;
                Ok(H::insert_row(tx.connection(), &name).await?)
            })
            .await
        });
        run.all_of(24, branches).await?;
        run.sleep("pause", HOUR).await
    });
    runs.done(&worker, NOW).await;
    let steps = runs.queue.workflow(id).steps().await.unwrap();
    assert!(steps.iter().map(|step| step.number).eq(1..=49));
    assert_eq!(runs.done(&worker, HOUR).await, 1);
    assert_eq!(
        (runs.log.all().len(), count_rows::<H>(&runs.store).await),
        (24, 24)
    );
}

/// All branches begin before any has a number. One of them waits for its next try.
// Guarantees: CS7, RU3
pub(super) async fn branches_cannot_exceed_the_limit_on_steps<H: Harness>(h: &H) {
    let runs = open(h).await;
    let mut job = runs.job(runs.send(0).await).await;
    job.run_id = Some(job.id);
    let mut step = alkstore::Step::default();
    (step.run_id, step.number, step.ended_at) = (job.id, 9_997, Some(0));
    (step.name, step.value) = ("old".into(), Some("1".into()));
    let records = [job.into(), alkstore::Record::Step(step)];
    let import = (runs.store.engine()).import(alkstore::engine::Scope::AutoCommit, &records);
    import.await.unwrap();
    let worker = runs.worker(async |run, _, log| {
        log.step(&run, "old").await?;
        let others = ["b", "c", "d"].map(async |name: &str| {
            sleep(MOMENT).await;
            log.slow_step(&run, name).await
        });
        let [b, c, d] = others;
        run.all((log.failing(&run, "a", HOURLY), b, c, d))
            .await
            .map(drop)
    });
    assert_failed(&runs.drain(&worker, NOW).await, &["10000 steps"]);
    assert_eq!(runs.log.all().len(), 3);
}

/// The quick step starts later and ends earlier, so it would take over the slow step's label.
// Guarantees: CS9
pub(super) async fn the_explorer_names_each_branchs_step<H: Harness>(_: &H) {
    let explore = |explorer: Explorer| {
        let set_up = async |clock: Clock, effects| {
            let h = H::new().await;
            let runs = Runs::of(h.open_with_stopped_clock(&clock).await, &clock);
            runs.send(0).await;
            Ok((runs.store, (clock, effects, h)))
        };
        let worker = |store: &Store<H::Engine>, (clock, effects, _): &(Clock, Effects, H)| {
            let effects = effects.clone();
            Ok(
                Runs::of(store.clone(), clock).worker(async move |run, _, _| {
                    let call = async |name: &str, delay| {
                        let body = async || {
                            sleep(delay).await;
                            Ok(effects.record(name, &run.step_key(name)).await?)
                        };
                        run.step(name, body).await
                    };
                    run.all((call("slow", MOMENT), call("quick", NOW)))
                        .await
                        .map(drop)
                }),
            )
        };
        let check = async |_: &Store<H::Engine>, (_, effects, _): &(Clock, Effects, H)| match [
            "slow", "quick",
        ]
        .map(|name| effects.count(name))
        {
            [1, 1] => Ok(()),
            counts => fail(&format!("{counts:?}")),
        };
        block_on(explorer.lasting(HOUR).explore(set_up, worker, check))
    };
    for name in ["slow", "quick"] {
        // This fails if no trial has the name.
        let trial =
            format!(r#"death after the effect {name:?} in step {name:?} of job 1 in "runs""#);
        explore(Explorer::new().only(trial)).unwrap();
    }
}
