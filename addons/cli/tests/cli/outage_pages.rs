//! Finding and repairing failed jobs in the dashboard, without a browser.

use std::ops::Range;

use alkstore::{DAY, HOUR, MINUTE, OnConflict, QueueOpts, Result};
use alkstore_cli::serve::{PageOpts, router};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use axum::response::Response;
use serde_json::{Value, json};

use crate::outage_shop::Shop;
use crate::site::{assert_guarded, get, post, send, shows, values, wait_for};
use crate::stuck_work::dashboards;
use crate::support::{SEED, Target, check, run};

const DEAD: &str = "/queue?name=checkouts&state=dead";
const RETRYING: &str = "/queue?name=checkouts&state=retrying";
const RESTART: &str = "/repair?queue=checkouts&action=restart";
const RUN_NOW: &str = "/repair?queue=checkouts&action=run-now";
const ERROR: &str = "HTTP 503 from &lt;acquirer&gt;";

/// Orders 11 to 13 are dead, and orders 130 and 131 have been failing for ten minutes.
async fn outage() -> Result<Shop> {
    let shop = Shop::open().await?;
    shop.order(11..14).await?;
    shop.clock.advance(HOUR);
    assert_eq!(shop.order(130..132).await?.dead, 3);
    shop.clock.advance(10 * MINUTE);
    Ok(shop)
}

/// Returns a database with copies of the seed's dead job 6, whose error is "connection refused".
fn with_dead_mail(ids: Range<i64>) -> Target {
    let mut records = SEED
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("a record"));
    let mut job = records.find(|record| record["id"] == 6).expect("job 6");
    let mut export = String::new();
    for id in ids {
        job["id"] = json!(id);
        export += &format!("{job}\n");
    }
    let target = Target::sqlite();
    let imported = run(&target.url(), &["import"], export);
    assert!(imported.status.success(), "{imported:?}");
    target
}

pub(crate) async fn submit(site: &Router, path: &str, fields: &[(&str, &str)]) -> Response {
    let form = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(fields)
        .finish();
    let request = Request::post(path).header("content-type", "application/x-www-form-urlencoded");
    send(site, request.body(Body::from(form)).expect("a request")).await
}

pub(crate) fn location(response: &Response) -> String {
    let url = response.headers()["location"].to_str().expect("a URL");
    url.strip_prefix('.').expect("a relative URL").to_owned()
}

/// Posts a repair and continues it to the end. Returns the number of requests and the last page.
async fn repair(site: &Router, path: &str) -> (usize, String) {
    let mut path = path.to_owned();
    for requests in 1..20 {
        let body = to_bytes(submit(site, &path, &[]).await.into_body(), usize::MAX).await;
        let page = String::from_utf8_lossy(&body.expect("a body")).into_owned();
        match values(&page, "method=\"post\" action=\"").first() {
            Some(next) => path = format!("/{next}"),
            None => return (requests, page),
        }
    }
    panic!("the repair doesn't finish: {path}");
}

#[tokio::test]
async fn tabs_show_counts_errors_and_ages_by_the_stores_clock() -> Result<()> {
    let shop = outage().await?;
    let [site, _] = dashboards(&shop.store);
    let counts = [
        "Retrying<span class=\"count warn\"> 2<",
        "Dead<span class=\"count warn\"> 3<",
    ];
    shows(&site, "/queue?name=checkouts", &counts).await;
    let expected = [ERROR, ", for 10 min<", "in 50 min", "Run all now"];
    let page = shows(&site, RETRYING, &expected).await;
    assert_eq!(page.matches("state=retrying&amp;cause=").count(), 1);
    let expected = [ERROR, "10 min ago", "A requeue only replays"];
    let page = shows(&site, DEAD, &expected).await;
    assert_eq!(page.matches("state=dead&amp;cause=").count(), 1);
    let requeue = "/repair?queue=checkouts&action=requeue";
    shows(
        &site,
        requeue,
        &["died of a failed step: 3.", "action=restart"],
    )
    .await;
    let home = wait_for(&site, "/", ">2 retrying</a>").await;
    assert!(!home.contains("<code>alkstore"), "{home}");
    Ok(())
}

#[tokio::test]
async fn an_exact_key_is_found_in_any_queue_and_state() -> Result<()> {
    let shop = outage().await?;
    let [site, _] = dashboards(&shop.store);
    let request = Request::get("/find?text=+order-13").body(Body::empty());
    let found = location(&send(&site, request.expect("a request")).await);
    assert_eq!(found, "/job?id=3&queue=checkouts&seen");
    shows(
        &site,
        "/queue?name=checkouts&search=order-13",
        &["Job 3</a> is dead", "order-131"],
    )
    .await;
    let (status, page) = get(&site, "/find?text=%3Corder-1%3E").await;
    assert_eq!(status, 404);
    assert!(page.contains("&lt;order-1&gt;"), "{page}");

    let mail = shop.store.queue("mail", QueueOpts::default())?.typed();
    mail.job(&())
        .unique("order-13", OnConflict::Keep)
        .send()
        .await?;
    shows(
        &site,
        "/find?text=order-13",
        &["queue=checkouts", "queue=mail"],
    )
    .await;
    Ok(())
}

#[tokio::test]
async fn a_repair_is_guarded_and_only_changes_the_selected_jobs() -> Result<()> {
    let shop = outage().await?;
    let [site, _] = dashboards(&shop.store);
    shop.end_outage();
    for (path, count) in [(RESTART, "<strong>3 jobs<"), (RUN_NOW, "<strong>2 jobs<")] {
        assert_guarded(&shop.store, path, "").await;
        for invalid in ["eror=x", "group=%3C", "after=%3C", "tally=x"] {
            assert_eq!(
                post(&site, &format!("{path}&{invalid}"), &[], "").await,
                400,
                "{invalid}"
            );
        }
        shows(&site, path, &[count, ERROR]).await;
    }
    let read_only = router(shop.store.clone(), PageOpts::default().behind_own_login());
    assert!(
        !shows(&read_only, RESTART, &[])
            .await
            .contains("method=\"post\"")
    );
    assert_eq!(shop.drain().await?.done, 0);

    let (_, page) = repair(&site, &format!("{RESTART}&error=order-12")).await;
    assert!(page.contains("Restarted 1 job."), "{page}");
    assert_eq!(shop.drain().await?.done, 1);
    let group = values(&shows(&site, DEAD, &[]).await, "state=dead&amp;cause=").concat();
    let (_, page) = repair(&site, &format!("{RESTART}&group={group}")).await;
    assert!(page.contains("Restarted 2 jobs."), "{page}");
    assert_eq!(shop.drain().await?.done, 2);
    Ok(())
}

#[tokio::test]
async fn an_outage_is_repaired_without_revealing_hidden_data() -> Result<()> {
    let shop = outage().await?;
    let [site, hidden] = dashboards(&shop.store);
    let mut pages = wait_for(&hidden, "/", ">2 retrying</a>").await;
    let suspended = "/queue?name=checkouts&state=suspended&wait=charge";
    let cancel = "/cancel-jobs?queue=checkouts";
    for path in [DEAD, RETRYING, RESTART, RUN_NOW, suspended, cancel] {
        pages += &shows(&hidden, path, &["job?id="]).await;
    }
    let group = values(&shows(&site, DEAD, &[]).await, "state=dead&amp;cause=").concat();
    for secret in ["acquirer", "order-", group.as_str()] {
        assert!(!pages.contains(secret), "{secret}: {pages}");
    }
    for path in [
        format!("{RESTART}&group={group}"),
        format!("{RUN_NOW}&error=503"),
    ] {
        assert_eq!(get(&hidden, &path).await.0, 403);
        assert_eq!(post(&hidden, &path, &[], "").await, 403);
    }
    let mail = shop.store.queue("mail", QueueOpts::default())?.typed();
    mail.job(&())
        .unique("4711", OnConflict::Keep)
        .send()
        .await?;
    for (text, status) in [("order-13", 403), ("4711", 404), ("3", 303)] {
        assert_eq!(
            get(&hidden, &format!("/find?text={text}")).await.0,
            status,
            "{text}"
        );
    }

    shop.end_outage();
    repair(&hidden, RESTART).await;
    repair(&hidden, RUN_NOW).await;
    assert_eq!(shop.drain().await?.done, 5);
    Ok(())
}

#[tokio::test]
async fn an_action_returns_to_its_tab_search_and_position() -> Result<()> {
    let target = with_dead_mail(1..61);
    let store = target.open().await;
    let [site, _] = dashboards(&store);
    let first = shows(&site, "/queue?name=mail&state=dead&search=refused", &[]).await;
    let links = values(&first, "href=\"");
    let second = links
        .iter()
        .find(|link| link.contains("after="))
        .expect("a link");
    let page = shows(&site, &format!("/{second}"), &["Select job 5\""]).await;
    let back = values(&page, "name=\"back\" value=\"").remove(0);
    for (path, id) in [("/requeue", "5"), ("/purge", "6")] {
        let fields = [("queue", "mail"), ("id", id), ("back", back.as_str())];
        let url = location(&submit(&site, path, &fields).await);
        assert!(url.starts_with(&format!("/{second}&done=")), "{url}");
        let page = shows(&site, &url, &[" 1 job.", "Select job 7\""]).await;
        assert!(
            !page.contains("Delete all") && !page.contains("Select job 60\""),
            "{page}"
        );
    }

    let mail = store.queue("mail", QueueOpts::default())?.typed();
    let id = mail
        .job(&"later".to_owned())
        .delay(DAY)
        .send()
        .await?
        .to_string();
    let list = "/queue?name=mail&state=pending&search=later";
    let back = values(&shows(&site, list, &[]).await, "name=\"back\" value=\"").concat();
    for path in ["/run-now", "/cancel"] {
        let fields = [
            ("queue", "mail"),
            ("id", id.as_str()),
            ("claims", "0"),
            ("back", back.as_str()),
        ];
        let url = location(&submit(&site, path, &fields).await);
        assert!(url.starts_with(&format!("{list}&done=")), "{url}");
    }

    for back in ["//other.example/", "https://other.example/?name=x&new=1"] {
        let fields = [("queue", "mail"), ("id", "999"), ("back", back)];
        let url = location(&submit(&site, "/requeue", &fields).await);
        let expected = "/queue?name=mail&done=requeued&count=0&skipped=";
        assert!(url.starts_with(expected), "{url}");
    }
    Ok(())
}

#[tokio::test]
async fn requeue_all_and_delete_all_offer_to_continue() {
    for (path, button) in [
        ("/requeue", "Requeue the rest"),
        ("/purge", "Delete the rest"),
    ] {
        let target = with_dead_mail(1..10_003);
        let site = router(
            target.open().await,
            PageOpts::default().behind_own_login().allow_changes(true),
        );
        let fields = [("queue", "mail"), ("error", "refused")];
        let url = location(&submit(&site, path, &fields).await);
        let expected = [" 10000 jobs.", "remain: 2.", button, "&amp;error=refused"];
        shows(&site, &url, &expected).await;
        let url = location(&submit(&site, path, &fields).await);
        let page = shows(&site, &url, &[" 2 jobs.", "No dead jobs"]).await;
        assert!(!page.contains(button), "{page}");
    }
}

#[tokio::test]
async fn a_large_repair_continues_until_all_jobs_are_done() {
    let target = with_dead_mail(1..1102);
    let site = router(
        target.open().await,
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    shows(&site, "/queue?name=mail&state=dead", &["> 1000+<"]).await;
    let path = "/repair?queue=mail&action=requeue";
    shows(&site, path, &["<strong>1101 jobs<"]).await;
    let (requests, page) = repair(&site, path).await;
    assert!(requests > 1);
    assert!(page.contains("Finished. Requeued 1101 jobs."), "{page}");
    shows(&site, "/queue?name=mail&state=dead", &["No dead jobs"]).await;
}

#[tokio::test]
async fn a_repair_names_the_first_jobs_that_it_skips() {
    // These jobs aren't workflows, so a restart skips them all. The longer list takes two requests.
    let reason = "no failed step to restart from";
    for (count, named, more) in [(2, 2, ""), (1101, 5, " and others")] {
        let target = with_dead_mail(1..count + 1);
        let ids = Vec::from_iter(1..=named);
        let names = Vec::from_iter(ids.iter().map(|id| format!("job {id}"))).join(", ");
        let line = format!("{count} skipped: {reason} ({names}{more})");
        check(&target, "restart mail --failed", 0, &line);
        let report = crate::support::json(&target, "restart mail --failed --yes");
        assert_eq!(report["skipped"][reason], count);
        assert_eq!(report["skipped_ids"][reason], json!(ids));

        let links = (ids.iter()).map(|id| format!("<a href=\"job?id={id}&amp;seen\">job {id}</a>"));
        let links = Vec::from_iter(links).join(", ");
        let expected = format!("{count} skipped: {reason} ({links}{more})");
        let [site, _] = dashboards(&target.open().await);
        let path = "/repair?queue=mail&action=restart";
        shows(&site, path, &[links.as_str()]).await;
        let (_, page) = repair(&site, path).await;
        assert!(page.contains(&expected), "{page}");
    }
}
