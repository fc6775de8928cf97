//! Changing a handler in one release.

use alkstore::JobError;

use super::*;

const OLD: Script = &[
    Owe("refund"),
    Do("survey"),
    Do("charge"),
    Sleep("wait"),
    Pivot("ship"),
];

/// Inserts "check" into [`OLD`], removes "survey" and renames "charge".
fn changed<E: Engine>(runs: &Runs<E>) -> Worker<E, ()> {
    let undo = runs.undo();
    runs.worker(async move |mut run, _, log| {
        run.add_compensation("refund", undo.job(&"refund".to_owned()))
            .await?;
        if run.will_replay("survey").await? {
            log.step(&run, "survey").await?;
        }
        if run.is_new("check").await? {
            log.step(&run, "check").await?;
        }
        let is_old = run.will_replay("charge").await?;
        log.step(&run, if is_old { "charge" } else { "pay" })
            .await?;
        run.sleep("wait", DAY).await?;
        run.point_of_no_return("ship", async || Ok(log.add("ship")))
            .await
            .map(drop)
    })
}

/// The old code takes each workflow to another point. After the deploy, it runs once more, as in a revert.
// Guarantees: DP8
pub(in crate::steps) async fn one_release_inserts_removes_and_renames_steps<H: Harness>(h: &H) {
    let runs = open(h).await;
    let paths: [(Script, &str, bool); 4] = [
        (&[Fail], "check pay ship", true),
        (&[Owe("refund"), Fail], "check pay ship", true),
        (
            &[Owe("refund"), Do("survey"), Fail],
            "survey check pay ship",
            true,
        ),
        (OLD, "survey charge ship", false),
    ];
    for (before, path, is_on_new_path) in paths {
        let id = runs.start(before).await;
        runs.done(&changed(&runs), MINUTE).await;
        let reverted = runs.play(OLD, 2 * DAY).await;
        if is_on_new_path {
            assert_failed(&reverted, &[JobError::REFUSED_CHANGE]);
            assert_eq!(runs.done(&changed(&runs), MINUTE).await, 1);
        }
        assert!(runs.is_gone(id).await);
        assert_eq!(runs.log.all().join(" "), path);
    }
}

// Guarantees: DP8
pub(in crate::steps) async fn is_new_keeps_its_first_answer_and_is_asked_before_all<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    runs.start(&[Do("charge"), Fail]).await;
    let worker = runs.worker(async |run, _, log| {
        assert!(!run.is_new("before").await?);
        log.step(&run, "charge").await?;
        assert!(!run.is_new("before").await?);
        assert!(run.is_new("after").await?);
        assert_eq!(run.all_of(1, [run.is_new("after")]).await?, [true]);
        run.all_of(1, [run.is_new("unknown")]).await.map(drop)
    });
    let drained = runs.drain(&worker, 10 * SECOND).await;
    assert_failed(&drained, &["unknown", "ask before `all`"]);
}

// Guarantees: DP1, DP8
pub(in crate::steps) async fn is_new_lets_a_compensation_precede_a_stored_one<H: Harness>(h: &H) {
    let runs = open(h).await;
    runs.start(&[Owe("refund"), Fail]).await;
    let undo = runs.undo();
    let worker = runs.worker(async move |run, _, _| {
        for name in ["release", "refund"] {
            if name == "refund" || run.is_new(name).await? {
                run.add_compensation(name, undo.job(&name.to_owned()))
                    .await?;
            }
        }
        Err(Failure::permanent("fraud"))
    });
    assert_eq!(runs.drain(&worker, MINUTE).await.dead, 1);
    assert_eq!(runs.compensate(NOW).await, ["release", "refund"]);
}
