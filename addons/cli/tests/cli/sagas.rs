//! Showing, deleting and restarting sagas, and restarts that could repeat a payment.

use alkstore::worker::{Failure, StepRetry};
use alkstore::{BoxedStore, DAY, JobState, QueueOpts, Result};
use rstest::rstest;

use crate::site::{post, shows};
use crate::stuck_work::dashboards;
use crate::support::{Target, check, json};

const OWES: &str = r#"owes "release" in undo, "<refund>" in undo"#;

/// Runs an order for each fate. Nothing runs their compensations.
async fn start<const N: usize>(
    target: &Target,
    fates: [&str; N],
) -> Result<(BoxedStore, [i64; N])> {
    let store = target.open().await;
    let orders = store
        .queue("orders", QueueOpts::default())?
        .typed::<String>();
    let undo = store.queue("undo", QueueOpts::default())?.typed::<String>();
    let mut ids = [0; N];
    for (id, fate) in ids.iter_mut().zip(fates) {
        *id = orders.job(&fate.to_owned()).max_attempts(1).send().await?;
    }
    let worker = store.worker("shop", ());
    let worker = worker.handle(orders.slots(1), async move |mut run, fate: String| {
        let card = "card-secret".to_owned();
        run.add_compensation("<refund>", undo.job(&card)).await?;
        run.step("charge", async || Ok(())).await?;
        run.add_compensation("release", undo.job(&card)).await?;
        match fate.as_str() {
            "waits" => run.sleep("wait", DAY).await,
            "outage" => Err(Failure::from("outage")),
            "fraud" => Err(Failure::permanent("fraud")),
            _ => {
                run.point_of_no_return("ship", async || Err(Failure::from("no reply")))
                    .await
            }
        }
    });
    worker.drain_now().await?;
    Ok((store, ids))
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_cli_shows_sagas_and_warns_before_deleting_them(#[case] target: Target) -> Result<()> {
    let fates = ["waits", "outage", "fraud", "ships"];
    let (store, [waiting, owing, undone, in_doubt]) = start(&target, fates).await?;
    let undo = store.queue("undo", QueueOpts::default())?;
    let release = undo.claim_one("w").await?.expect("a compensation");
    assert!(release.fail(None).await?);

    let ok = |line: &str, expected: &str| check(&target, line, 0, expected);
    ok("jobs orders", OWES);
    ok("jobs undo --dead", &format!("undoes workflow {undone}"));
    ok(&format!("job {undone}"), "saga rolled back");
    let shown = ok(&format!("job {in_doubt}"), "ship pivot begun, may have");
    assert!(!shown.contains("wait"), "{shown}");
    let shown = json(&target, &format!("job {owing}"));
    assert_eq!(shown["saga_state"], "owing");
    assert_eq!(shown["owes"][1]["name"], "<refund>");

    let findings = json(&target, "doctor");
    let findings = findings.as_array().expect("a list").iter();
    assert_eq!(
        Vec::from_iter(findings.filter_map(|one| one["finding"].as_str())),
        [
            "1 dead workflow is in doubt",
            "1 dead workflow still owes compensations",
            "1 dead compensation",
            "1 dead workflow was rolled back",
        ]
    );

    ok(
        &format!("cancel orders {waiting}"),
        "runs its compensations",
    );
    ok("cancel orders --all", "owe compensations: 1.");
    ok("purge orders --all", "owe compensations: 1.");
    ok("purge orders --all", "in doubt: 1.");
    ok(
        &format!("purge orders {in_doubt}"),
        "compensations: 1. Deleting one rolls it back",
    );
    ok("requeue orders --all", "1 skipped: rolled back");
    ok(&format!("requeue orders {undone}"), "rolled back: 1.");
    ok(
        &format!("request-cancel orders --id {in_doubt}"),
        "is ignored",
    );
    for (id, reason) in [(undone, "never run again"), (in_doubt, "must not forget")] {
        let line = format!("restart orders --id {id} --from charge --yes");
        check(&target, &line, 1, reason);
    }

    ok(&format!("purge orders {owing} --yes"), "purged 1 job");
    ok("jobs undo --waiting", &format!("undoes workflow {owing}"));
    let parked = undo.jobs(JobState::Waiting, None, 10).await?.jobs;
    let chain = parked.last().and_then(|job| job.fan_in).expect("a fan-in");
    check(&target, &format!("fan-ins --cancel {chain}"), 1, "in order");
    ok("purge orders --all --yes", "purged 1 job");
    ok(&format!("job {in_doubt}"), "saga in doubt");
    Ok(())
}

#[tokio::test]
async fn the_dashboard_warns_about_sagas_even_if_data_is_hidden() -> Result<()> {
    let target = Target::sqlite();
    let (store, [waiting, undone, in_doubt]) = start(&target, ["waits", "fraud", "ships"]).await?;
    let sites = dashboards(&store);
    for (site, shows_data) in sites.iter().zip([true, false]) {
        let expected = ["&lt;refund&gt;&quot; in undo", "run its compensations?"];
        let page = shows(site, &format!("/job?id={waiting}"), &expected).await;
        assert_eq!(page.contains("card-secret"), shows_data, "{page}");
        let page = shows(site, &format!("/job?id={undone}"), &["was rolled back"]).await;
        assert!(
            !page.contains("Requeue") && !page.contains("Restart"),
            "{page}"
        );
        let page = shows(site, &format!("/job?id={in_doubt}"), &["check that first"]).await;
        assert!(
            page.contains("Requeue") && !page.contains("Restart"),
            "{page}"
        );
        let link = format!("undoes workflow {undone}");
        shows(site, "/queue?name=undo", &[link.as_str()]).await;
        shows(site, "/repair?queue=orders&action=purge", &["in doubt: 1."]).await;
        shows(
            site,
            "/cancel-jobs?queue=orders",
            &["owe compensations: 1."],
        )
        .await;
    }

    let orders = store.queue("orders", QueueOpts::default())?;
    let id = orders.requeue(in_doubt).await?.expect("a new job");
    let claim = orders.claim_one("w").await?.expect("the requeued job");
    assert_eq!(claim.id, id);
    let form = format!("queue=orders&id={id}");
    assert_eq!(post(&sites[0], "/cancel", &[], &form).await, 409);
    let preview = check(&target, &format!("cancel orders {id}"), 0, "in doubt: 1.");
    assert!(!preview.contains("rolls it back"), "{preview}");
    for selection in [id.to_string(), "--all".to_owned()] {
        let line = format!("cancel orders {selection} --yes");
        check(&target, &line, 1, "Let it finish");
    }
    Ok(())
}

#[tokio::test]
async fn a_restart_needs_its_risks_accepted_and_can_discard_unconsumed_signals() -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let queue = store.queue("pay", QueueOpts::default())?.typed::<u8>();
    let ids = queue.each(&[0, 1]).send().await?;
    let worker = store.worker("bank", ());
    let worker = worker.handle(queue.slots(1), async |run, _: u8| {
        run.step("debit", async || Ok(())).await?;
        let closed = async || Err::<(), _>(Failure::from("closed"));
        let paid = run.try_step("pay", StepRetry::attempts(1), closed).await?;
        run.step("refund", async || Ok(())).await?;
        paid.map_err(Failure::permanent)
    });
    assert_eq!(worker.drain_now().await?.dead, 2);
    for &id in &ids {
        queue
            .workflow(id)
            .signal_untyped("approved", &"twice")
            .await?;
    }

    let restart = format!("restart pay --id {} --from debit", ids[0]);
    check(&target, &restart, 0, "twice");
    check(&target, &format!("{restart} --yes"), 1, "--accept-risks");
    let confirmed = format!("{restart} --accept-risks --discard-unconsumed-signals --yes");
    check(&target, &confirmed, 0, "restarted");

    let [site, hidden] = dashboards(&store);
    let form = format!("queue=pay&id={}&step=1", ids[1]);
    let preview = format!("/restart?{form}");
    shows(&site, &preview, &["twice", "a repeated key"]).await;
    assert!(
        !shows(&hidden, &preview, &["approved"])
            .await
            .contains("twice")
    );
    let discard = "&accept_risks=true&discard_unconsumed_signals=true&unconsumed_signals=";
    for (fields, status) in [
        (String::new(), 409),
        (format!("{discard}0"), 400),
        (format!("{discard}1"), 303),
    ] {
        let form = format!("{form}{fields}");
        assert_eq!(post(&site, "/restart", &[], &form).await, status, "{form}");
    }
    for id in ids {
        let job = queue.workflow(id).get().await?.expect("the restarted job");
        assert!(store.signals(&job).await?.is_empty());
    }
    Ok(())
}
