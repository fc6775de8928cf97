//! Deploys that change a handler.

use alkstore::JobError;

use super::*;

pub(super) const CHARGED: Script = &[Do("charge"), Sleep("wait"), Do("ship")];

impl<E: Engine> Runs<E> {
    /// The handler turns every error into a permanent failure, which a refusal must not become.
    pub(super) fn strict_worker<Fut>(
        &self,
        handler: impl FnOnce(Attempt<()>) -> Fut + Clone + Send + Sync + 'static,
    ) -> Worker<E, ()>
    where
        Fut: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let handler: Arc<Handler> = Arc::new(move |run, _, _| {
            let result = handler.clone()(run);
            Box::pin(async { result.await.map_err(Failure::permanent) })
        });
        let log = self.log.clone();
        let source = self.queue.slots(1);
        self.with_undo(
            (self.store.worker("w", ()))
                .handle(source, move |run, payload| handler(run, payload, log)),
        )
    }

    pub(super) fn deploy_strict(&self, script: Script) -> Worker<E, ()> {
        let (log, queues) = (self.log.clone(), (self.undo(), self.children()));
        self.strict_worker(move |run| play(script, run, log, queues))
    }
}

// Guarantees: DP1, DP3
pub(in crate::steps) async fn nothing_new_starts_until_all_steps_are_replayed<H: Harness>(h: &H) {
    let runs = open(h).await;
    let changes: [(Script, [&str; 2]); 8] = [
        (&[Do("charge v2")], ["charge v2", "charge"]),
        (
            &[Do("charge"), Do("check"), Sleep("wait")],
            ["check", "wait"],
        ),
        (&[Sleep("wait"), Do("ship")], ["ship", "charge"]),
        (&[Do("charge"), Receive], ["paid", "wait"]),
        (&[Owe("refund")], ["refund", "charge"]),
        (&[Do("charge"), Pivot("ship")], ["ship", "wait"]),
        (&[Do("charge"), Continue], ["finished", "wait"]),
        (&[Do("charge")], ["finished", "wait"]),
    ];
    for (change, [new, stored]) in changes {
        let id = runs.start(CHARGED).await;
        runs.end_delay(id).await;
        let drained = runs.drain(&runs.deploy_strict(change), NOW).await;
        assert_failed(
            &drained,
            &[
                JobError::REFUSED_CHANGE,
                new,
                &format!("stored step {stored:?}"),
            ],
        );
        assert_eq!(runs.names(id).await, ["charge", "wait"]);
        assert_eq!(runs.done(&runs.deploy_strict(CHARGED), MINUTE).await, 1);
        assert_eq!(runs.log.all(), ["charge", "ship"]);
    }
    runs.assert_all_tidy(h).await;
}

/// The restart keeps "release", which comes after the step that it repeats.
// Guarantees: DP1
pub(in crate::steps) async fn restarts_reordering_and_later_additions_are_accepted<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let id = runs
        .start(&[Owe("refund"), Do("charge"), Owe("release"), Fail])
        .await;
    runs.play(&[Fail], HOUR).await;
    let restart = runs
        .queue
        .workflow(id)
        .plan_restart("charge")
        .await
        .unwrap();
    restart
        .unwrap()
        .accept_risks()
        .run()
        .await
        .unwrap()
        .unwrap();
    let renamed = runs.deploy_strict(&[Owe("refund"), Do("charge"), Owe("release v2")]);
    assert_failed(
        &runs.drain(&renamed, NOW).await,
        &["release v2", r#""release""#],
    );

    let reordered = &[
        Owe("release"),
        Do("charge"),
        Owe("refund"),
        Pivot("ship"),
        Sleep("wait"),
    ];
    runs.done(&runs.deploy_strict(reordered), MINUTE).await;
    let with_skipped = &[
        Owe("late"),
        Do("charge"),
        Pivot("ship"),
        Sleep("wait"),
        Do("survey"),
    ];
    assert_eq!(runs.done(&runs.deploy_strict(with_skipped), DAY).await, 1);
    assert_eq!(runs.log.all(), ["charge", "charge", "ship", "survey"]);
}

// Guarantees: DP1, DP3
pub(in crate::steps) async fn a_step_that_was_renamed_in_a_branch_is_refused<H: Harness>(h: &H) {
    let runs = open(h).await;
    let deploy = |limit, names: [&'static str; 3]| {
        let log = runs.log.clone();
        runs.strict_worker(async move |run| {
            run.all_of(limit, names.map(|name| log.step(&run, name)))
                .await
                .map(drop)
        })
    };
    for (limit, renamed) in [
        (3, ["charge v2", "reserve", "new"]),
        (2, ["charge v2", "reserve", "audit"]),
        (1, ["charge v2", "reserve v2", "audit v2"]),
    ] {
        let id = runs
            .start(&[Do("charge"), Do("reserve"), Do("audit"), Fail])
            .await;
        runs.end_delay(id).await;
        let drained = runs.drain(&deploy(limit, renamed), NOW).await;
        assert_failed(
            &drained,
            &[JobError::REFUSED_CHANGE, r#"stored step "charge""#],
        );
        assert_eq!(
            runs.done(&deploy(limit, ["charge", "reserve", "audit"]), MINUTE)
                .await,
            1
        );
        assert_eq!(runs.log.all(), ["charge", "reserve", "audit"]);
    }
}

/// The first branch reaches its new step before the second has replayed its stored one.
// Guarantees: DP1
pub(in crate::steps) async fn a_sibling_that_has_not_started_may_still_replay_a_step<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let log = runs.log.clone();
    let worker = runs.strict_worker(async move |run| {
        let branches = ["new", "charge"].map(|name| log.step(&run, name));
        run.all_of(1, branches).await.map(drop)
    });
    runs.start(&[Do("charge"), Fail]).await;
    assert_eq!(runs.done(&worker, MINUTE).await, 1);
    assert_eq!(runs.log.all(), ["charge", "new"]);

    runs.end_delay(runs.start(CHARGED).await).await;
    assert_failed(&runs.drain(&worker, NOW).await, &["new", "wait"]);
    assert_eq!(runs.log.all(), ["charge"]);
}

/// The first call only replays, and is dropped while it holds a lock.
// Guarantees: DP7
pub(in crate::steps) async fn all_branches_are_checked_within_one_attempt<H: Harness>(h: &H) {
    let runs = open(h).await;
    let (store, log) = (runs.store.clone(), runs.log.clone());
    let worker = runs.strict_worker(async move |run| {
        log.add(format!("claim {}", run.claims));
        let all = run.all_of(1, ["new", "charge"].map(|name| log.step(&run, name)));
        let values = store
            .run_locked("account", MINUTE, async |_| all.await)
            .await?;
        Ok(values.map(drop).ok_or("the lock is still held")?)
    });
    runs.start(&[Do("charge"), Fail]).await;
    assert_eq!(runs.done(&worker, MINUTE).await, 1);
    assert_eq!(runs.log.all(), ["charge", "claim 2", "claim 2", "new"]);
}

// Guarantees: DP2
pub(in crate::steps) async fn a_compensation_may_gain_or_lose_empty_fields<H: Harness>(h: &H) {
    let runs = open(h).await;
    let deploy = |json: &str| {
        let refunds = runs
            .store
            .queue("refunds", QueueOpts::default())
            .unwrap()
            .typed();
        let refund: serde_json::Value = serde_json::from_str(json).unwrap();
        runs.strict_worker(async move |mut run| {
            run.add_compensation("refund", refunds.job(&refund)).await?;
            run.sleep("wait", DAY).await?;
            run.point_of_no_return("ship", async || Ok(())).await
        })
    };
    let with_defaults = r#"{"cents":9,"a":null,"b":false,"c":0.0,"d":"","e":[],"f":{"g":0}}"#;
    for (stored, given, refused_for) in [
        (r#"{"cents":9}"#, with_defaults, None),
        (with_defaults, r#"{"cents":9}"#, None),
        (r#"[{"cents":9}]"#, r#"[{"cents":9,"fee":0}]"#, None),
        (r#"{"cents":9}"#, r#"{"cents":9,"fee":1}"#, Some(r#""fee""#)),
        (r#"{"fee":null}"#, r#"{"fee":0}"#, Some(r#""fee""#)),
        (r#"{"Card":0}"#, r#"{"Cash":0}"#, Some(r#""Cash""#)),
        (
            r#"{"route":[1,2]}"#,
            r#"{"route":[2,1]}"#,
            Some(r#""route.0""#),
        ),
        ("[1]", "[1,0]", Some("its payload")),
    ] {
        let id = runs.send(0).await;
        runs.done(&deploy(stored), NOW).await;
        runs.end_delay(id).await;
        if let Some(field) = refused_for {
            assert_failed(
                &runs.drain(&deploy(given), NOW).await,
                &[JobError::REFUSED_CHANGE, field],
            );
        }
        let accepted = refused_for.map_or(given, |_| stored);
        assert_eq!(runs.done(&deploy(accepted), MINUTE).await, 1);
    }
}

// Guarantees: DP2
pub(in crate::steps) async fn a_changed_compensation_is_refused_before_the_pivot<H: Harness>(
    h: &H,
) {
    #[derive(serde::Serialize, Clone, Copy)]
    #[serde(untagged)]
    enum Refund {
        Original { cents: i64, key: i64 },
        Reordered { key: i64, cents: i64 },
    }
    let runs = open(h).await;
    let deploy = |queue, refund: Refund| {
        let refunds = runs
            .store
            .queue(queue, QueueOpts::default())
            .unwrap()
            .typed();
        runs.strict_worker(async move |mut run| {
            run.add_compensation("refund", refunds.job(&refund)).await?;
            run.sleep("before", DAY).await?;
            run.point_of_no_return("ship", async || Ok(())).await?;
            run.sleep("after", DAY).await
        })
    };
    let original = Refund::Original { cents: 90, key: 1 };
    let changes = [
        deploy("refunds v2", original),
        deploy("refunds", Refund::Original { cents: 9, key: 1 }),
    ];
    let id = runs.send(0).await;
    runs.done(&deploy("refunds", original), NOW).await;
    for changed in &changes {
        runs.end_delay(id).await;
        let drained = runs.drain(changed, NOW).await;
        assert_failed(
            &drained,
            &[
                JobError::REFUSED_CHANGE,
                "refund",
                "if the stored job is still right",
            ],
        );
    }
    runs.done(
        &deploy("refunds", Refund::Reordered { key: 1, cents: 90 }),
        MINUTE,
    )
    .await;
    assert_eq!(runs.done(&changes[0], DAY).await, 1);
}

/// Workflows start with and without the step, and then meet the guard in both settings.
// Guarantees: DP6
pub(in crate::steps) async fn will_replay_keeps_each_workflow_on_its_stored_path<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let deploy = |is_on: bool| {
        let log = runs.log.clone();
        runs.strict_worker(async move |mut run| {
            if run.will_replay("check").await? || is_on && !run.will_replay("charge").await? {
                log.step(&run, "check").await?;
            }
            log.step(&run, "charge").await?;
            run.sleep("wait", DAY).await
        })
    };
    for (was_on, path) in [(false, "charge"), (true, "check charge")] {
        for is_on in [false, true] {
            let id = runs.send(0).await;
            runs.done(&deploy(was_on), NOW).await;
            assert_eq!(runs.names(id).await.join(" "), format!("{path} wait"));
            assert_eq!(runs.done(&deploy(is_on), DAY).await, 1);
            assert_eq!(runs.log.take().join(" "), path);
        }
    }
}

/// The new compensation would be refused if the stored one still counted as skipped.
// Guarantees: DP6
pub(in crate::steps) async fn will_replay_finds_every_kind_of_step_until_it_is_reached<
    H: Harness,
>(
    h: &H,
) {
    let runs = open(h).await;
    runs.start(&[Owe("refund"), Do("charge"), Sleep("wait")])
        .await;
    let (log, refunds) = (runs.log.clone(), runs.children());
    let worker = runs.strict_worker(async move |mut run| {
        let names = ["refund", "wait", "ship", ""];
        let answers = futures::future::try_join_all(names.map(|name| run.will_replay(name)));
        assert_eq!(answers.await?, [true, true, false, false]);
        let branch = async {
            let before = run.will_replay("charge").await?;
            log.step(&run, "charge").await?;
            Ok((before, run.will_replay("charge").await?))
        };
        assert_eq!(run.all_of(1, [branch]).await?, [(true, false)]);
        run.sleep("wait", DAY).await?;
        run.add_compensation("release", refunds.job(&7)).await?;
        run.point_of_no_return("ship", async || Ok(())).await
    });
    assert_eq!(runs.done(&worker, DAY).await, 1);
}

// Guarantees: DP7
pub(in crate::steps) async fn a_failed_branch_hides_no_rename<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.start(&[Do("ask"), Do("pay"), Fail]).await;
    let log = runs.log.clone();
    let worker = runs.strict_worker(async move |run| {
        let declined = async { log.step(&run, "ask").await.and(fail("declined")) };
        run.all((declined, log.step(&run, "pay v2")))
            .await
            .map(drop)
    });
    let drained = runs.drain(&worker, 10 * SECOND).await;
    assert_failed(
        &drained,
        &[JobError::REFUSED_CHANGE, "declined", r#"stored step "pay""#],
    );
    assert_eq!(runs.log.all(), ["ask", "pay"]);
}

// Guarantees: DP7
pub(in crate::steps) async fn a_refusal_keeps_a_throttled_branchs_delay<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.start(&[Do("pay"), Fail]).await;
    let log = runs.log.clone();
    let worker = runs.strict_worker(async move |run| {
        let throttled = async {
            if log.add("look up") == 1 {
                return Err(Failure::retry_after(DAY / 2, "429"));
            }
            log.step(&run, "pay").await
        };
        run.all((throttled, log.step(&run, "ship"))).await.map(drop)
    });
    let drained = runs.drain(&worker, DAY / 4).await;
    assert_failed(&drained, &["429", "fix that failure"]);
    assert_eq!(runs.log.all(), ["pay", "look up"]);
    assert_eq!(runs.done(&worker, DAY).await, 1);
}
