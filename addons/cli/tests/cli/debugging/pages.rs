//! Filters, selections and values, without a browser.

use alkstore::{DAY, HOUR, JobState, Result};
use rstest::rstest;

use super::service::{END_OF_PLAN, Service, THROTTLED};
use crate::outage_pages::location;
use crate::site::{assert_guarded, get, post, send, shows, values};
use crate::stuck_work::dashboards;
use crate::support::Target;

async fn cli(service: &Service, line: &str) -> (u8, String) {
    let words = Vec::from_iter(["alkstore"].into_iter().chain(line.split(' ')));
    let (status, text) = alkstore_cli::__run_on(&service.store, &words)
        .await
        .expect("it runs");
    (status, Vec::from_iter(text.split_whitespace()).join(" "))
}

fn tokens(page: &str) -> Vec<String> {
    values(page, "name=\"job\" value=\"")
}

/// Ticks jobs and presses a button. Returns the URL that the preview's own button posts to.
async fn select(site: &axum::Router, queue: &str, action: &str, tokens: &[String]) -> String {
    let url = format!(
        "/selection?queue={queue}&action={action}&job={}",
        tokens.join("&job=")
    );
    let request = axum::http::Request::get(url).body(axum::body::Body::empty());
    let preview = location(&send(site, request.expect("a request")).await);
    let page = shows(site, &preview, &["This is only a preview"]).await;
    format!("/{}", values(&page, "method=\"post\" action=\"").concat())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn both_tools_count_each_job_once_and_find_a_tenant(#[case] target: Target) -> Result<()> {
    let service = Service::busy(&target).await?;
    let [site, hidden] = dashboards(&service.store);
    for (state, count) in [
        ("waiting", 2),
        ("retrying", 4),
        ("suspended", 4),
        ("delayed", 1),
        ("ready", 0),
        ("all", 11),
    ] {
        let page = shows(&site, &format!("/queue?name=agents&state={state}"), &[]).await;
        assert_eq!(tokens(&page).len(), count, "{state}");
    }
    shows(
        &site,
        "/",
        &[
            ">2 waiting<",
            ">4 retrying<",
            ">4 suspended<",
            ">1 delayed<",
        ],
    )
    .await;
    let (_, stats) = cli(&service, "stats").await;
    assert!(stats.contains("DELAYED PROCESSING LAPSED DEAD WAITING DONE STATE POLICY SUSPENDED RETRYING agents 0 - 1 0 0 0 2 0 group-limit 4, free-group-on-wait 4 4"), "{stats}");

    let (_, groups) = cli(&service, "jobs agents --by-group").await;
    assert!(
        groups.contains("globex 6 2 4 0 429 Too Many Requests"),
        "{groups}"
    );
    let (_, jobs) = cli(&service, "jobs agents --waiting --group initech").await;
    assert!(
        jobs.contains("initech/2") && !jobs.contains("acme"),
        "{jobs}"
    );

    let run_now = format!("/repair?queue=agents&action=run-now&job_group={THROTTLED}");
    shows(&site, &run_now, &["<strong>4 jobs<"]).await;
    shows(
        &site,
        &run_now.replace(THROTTLED, "acme"),
        &["<strong>0 jobs<"],
    )
    .await;
    let agent = service.id(&service.agents, "acme/1").await?;
    let plan = format!("/value?id={agent}&part=step.1");
    shows(
        &site,
        &plan,
        &[&END_OF_PLAN.replace('<', "&lt;").replace('>', "&gt;")],
    )
    .await;
    for path in [
        "/queue?name=agents&group=acme",
        "/queue?name=agents&cause=1",
        "/find?text=acme",
        &run_now,
        &plan,
    ] {
        assert_eq!(get(&hidden, path).await.0, 403, "{path}");
    }
    for path in [
        "/queue?name=agents".to_owned(),
        format!("/job?id={agent}"),
        format!("/value?id={agent}&part=children.3"),
    ] {
        let page = shows(&hidden, &path, &[]).await;
        for secret in ["acme", THROTTLED, "Too Many", "word", "browse", "results"] {
            assert!(!page.contains(secret), "{secret} on {path}: {page}");
        }
    }
    for path in [
        "/queue?name=agents&state=x",
        "/queue?name=agents&cause=x",
        "/queue?name=agents&after=x",
        "/value?id=1&part=x.y",
        "/selection?queue=agents",
    ] {
        let (status, page) = get(&site, path).await;
        assert!(
            status == 400 && page.contains("role=\"alert\">"),
            "{path}: {page}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn routine_deaths_need_not_fail_doctor() -> Result<()> {
    let target = Target::sqlite();
    let service = Service::open(&target).await?;
    service.carts.job(&String::new()).send().await?;
    service.agents.job(&"acme".to_owned()).send().await?;
    service.worker().drain_for(&service.clock, HOUR).await?;
    assert_eq!(cli(&service, "doctor --expect-deaths carts").await.0, 3);
    let (status, text) = cli(
        &service,
        "doctor --expect-deaths carts --expect-deaths tools",
    )
    .await;
    assert!(status == 0 && text.contains("1 dead job"), "{text}");
    let child = service
        .tools
        .jobs(JobState::Dead, None, 1)
        .await?
        .jobs
        .remove(0);
    let (_, why) = cli(&service, &format!("why {}", child.id)).await;
    assert!(
        why.contains("moves on") && why.contains("alkstore purge"),
        "{why}"
    );
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_selection_changes_only_its_jobs_and_nothing_once_it_is_stale(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::busy(&target).await?;
    let [site, _] = dashboards(&service.store);
    let listed =
        async |list: &str| tokens(&shows(&site, &format!("/queue?name={list}"), &[]).await);
    let retrying = listed("agents&state=retrying").await;
    let (run_now, cancel) = (
        select(&site, "agents", "run-now", &retrying[..1]).await,
        select(&site, "agents", "cancel", &retrying[..2]).await,
    );
    assert_guarded(&service.store, &run_now, "").await;
    assert_eq!(post(&site, &run_now, &[], "").await, 303);
    assert_eq!(service.worker().drain_now().await?.snoozed, 1);
    for stale in [run_now, cancel] {
        assert_eq!(post(&site, &stale, &[], "").await, 409);
    }
    assert_eq!(listed("agents&state=retrying").await.len(), 4);

    // Of these, a requeue only applies to a dead job that wasn't rolled back, and a deletion to the one that was.
    let orders = listed("orders").await;
    let requeue = format!(
        "/repair?queue=orders&action=requeue&jobs={}",
        orders.join(",")
    );
    assert_eq!(post(&site, &requeue, &[], "").await, 400);
    assert_eq!(
        post(
            &site,
            &select(&site, "orders", "purge", &orders).await,
            &[],
            ""
        )
        .await,
        303
    );
    assert_eq!(listed("orders").await, orders[..2]);
    Ok(())
}

#[tokio::test]
async fn a_large_queue_says_that_its_groups_come_from_a_sample() -> Result<()> {
    let target = Target::sqlite();
    let service = Service::open(&target).await?;
    let payloads = vec![String::new(); 2500];
    service.agents.each(&payloads).group("big").send().await?;
    let last = service
        .agents
        .job(&String::new())
        .group("small")
        .delay(DAY)
        .send()
        .await?;
    let [site, _] = dashboards(&service.store);
    shows(&site, "/queue?name=agents", &["in a sample of"]).await;
    let page = shows(&site, "/queue?name=agents&group=small", &["Search further"]).await;
    let further = values(&page, "href=\"")
        .into_iter()
        .find(|link| link.contains("after="));
    shows(
        &site,
        &format!("/{}", further.expect("a link")),
        &[&format!("Select job {last}")],
    )
    .await;
    Ok(())
}

#[tokio::test]
async fn a_continued_workflow_is_not_charged_for_its_past() -> Result<()> {
    let target = Target::sqlite();
    let service = Service::open(&target).await?;
    let id = service.agents.job(&"first".to_owned()).send().await?;
    let worker =
        service
            .store
            .worker("w", ())
            .handle(service.agents.slots(1), async |mut run, turn| {
                run.step("read", async || Ok(())).await?;
                run.sleep("idle", if turn == "first" { HOUR } else { DAY })
                    .await?;
                run.continue_with(&"second").await
            });
    worker.drain_for(&service.clock, 4 * HOUR).await?;
    let [site, _] = dashboards(&service.store);
    let page = shows(&site, &format!("/job?id={id}"), &["(3 h)"]).await;
    assert!(!page.contains("60 min"), "{page}");

    // Once its sleep has ended, the workflow is only listed as ready.
    service.clock.advance(DAY);
    shows(
        &site,
        "/queue?name=agents&state=suspended",
        &["No suspended jobs"],
    )
    .await;
    Ok(())
}

#[tokio::test]
async fn a_child_without_a_stored_parent_is_not_simply_requeued() -> Result<()> {
    let target = Target::sqlite();
    let service = Service::busy(&target).await?;
    service
        .agents
        .workflow_by_key("acme/1")
        .signal_untyped("approved", &())
        .await?;
    assert_eq!(service.worker().drain_now().await?.done, 1);
    service.agents.sweep_expired().await?;
    for child in service.tools.jobs(JobState::Dead, None, 9).await?.jobs {
        let (_, why) = cli(&service, &format!("why {}", child.id)).await;
        assert!(why.contains("parent"), "{why}");
    }
    Ok(())
}

#[tokio::test]
async fn jobs_beyond_the_sample_are_not_said_to_be_delayed() -> Result<()> {
    let target = Target::sqlite();
    let service = Service::open(&target).await?;
    service
        .carts
        .each(&vec![String::new(); 1300])
        .delay(HOUR)
        .send()
        .await?;
    let [site, _] = dashboards(&service.store);
    shows(&site, "/", &["1300 delayed or retrying"]).await;
    let (_, queues) = cli(&service, "queues").await;
    assert!(
        queues.contains("RETRYING") && queues.ends_with("0+"),
        "{queues}"
    );
    Ok(())
}
