//! Previews, the search, and the option that hides the data of jobs.

use alkstore::{EnqueueOpts, QueueOpts, Result};
use alkstore_cli::serve::{PageOpts, router};
use axum::Router;

use crate::policies::hold_a_group;
use crate::site::{get, post, wait_for};
use crate::support::{SEED, Target, run};

#[tokio::test]
async fn jobs_are_found_by_id_or_text() {
    let target = Target::sqlite().seed();
    let site = router(
        target.open().await,
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    for (query, present, absent) in [
        ("search=", "&lt;script&gt;", "Found"),
        (
            "state=pending&search=%3Cscript%3E",
            "in 3 of 3 jobs",
            "<script>",
        ),
        (
            "state=pending&search=acme",
            "in 3 of 3 jobs",
            "Search further",
        ),
        ("search=6", "Job 6</a> is dead", "job?id=1"),
        ("state=pending&search=8", "in 0 of 3 jobs", "job?id=8"),
        ("state=dead&search=MailBox", "job?id=7", "job?id=6"),
        ("state=dead&search=refused", "Select job 6", "Delete all"),
    ] {
        let (_, page) = get(&site, &format!("/queue?name=mail&{query}")).await;
        assert!(
            page.contains(present) && !page.contains(absent),
            "{query}: {page}"
        );
    }
}

#[tokio::test]
async fn a_search_ends_at_its_limit_and_can_be_continued() -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let mail = store.queue("mail", QueueOpts::default())?;
    mail.clone().typed().each(&vec![0; 2001]).send().await?;
    mail.enqueue(&("é".repeat(500) + "needle!"), EnqueueOpts::default())
        .await?;
    let site = router(store, PageOpts::default().behind_own_login());
    let (_, page) = get(&site, "/queue?name=mail&search=needle").await;
    assert!(page.contains("in 0 of 2000 jobs"), "{page}");
    let (before, _) = page.split_once("\">Search further").expect("a link");
    let (_, link) = before.rsplit_once('"').expect("its start");
    let (_, page) = get(&site, &format!("/{}", link.replace("&amp;", "&"))).await;
    assert!(
        page.contains("in 1 of 2 jobs") && page.contains("é…") && !page.contains("needle!"),
        "{page}"
    );
    Ok(())
}

/// Returns all pages of a database with one queue and a few jobs.
async fn all_pages(site: &Router, queue: &str) -> String {
    let mut pages = wait_for(site, "/", " findings").await;
    let lists = ["waiting", "pending", "processing", "dead", "done"]
        .map(|state| format!("/queue?name={queue}&state={state}"));
    let jobs = (1..9).map(|id| format!("/job?id={id}&payload=show&output=show"));
    for path in jobs
        .chain(lists)
        .chain(["/metrics", "/streams", "/schedules"].map(String::from))
    {
        pages += &get(site, &path).await.1;
    }
    pages
}

#[tokio::test]
async fn hidden_data_is_on_no_page() {
    let (plain, grouped) = (Target::sqlite(), Target::sqlite());
    let seed = SEED.replace(
        r#""unique_key":null,"last_error":"H"#,
        r#""unique_key":"key-7","last_error":"H"#,
    );
    assert!(run(&plain.url(), &["import"], seed).status.success());
    drop(hold_a_group(&grouped).await);
    for (target, queue, secrets) in [
        (
            plain,
            "mail",
            &[
                "hacked",
                "tenant",
                "acme",
                "refused",
                "key-7",
                "type=\"search",
                "cause=",
            ][..],
        ),
        (grouped, "sync", &["&lt;ada", "receipt", "refused"]),
    ] {
        for hide in [false, true] {
            let site = router(
                target.open().await,
                PageOpts::default()
                    .behind_own_login()
                    .allow_changes(true)
                    .hide_data(hide),
            );
            let pages = all_pages(&site, queue).await;
            for secret in secrets {
                assert_eq!(pages.contains(secret), !hide, "{secret}");
            }
        }
    }
}

#[tokio::test]
async fn hidden_data_cannot_be_searched_or_filtered() {
    let target = Target::sqlite().seed();
    let site = router(
        target.open().await,
        PageOpts::default()
            .behind_own_login()
            .allow_changes(true)
            .hide_data(true),
    );
    assert_eq!(get(&site, "/queue?name=mail&search=acme").await.0, 403);
    for path in ["/requeue", "/purge"] {
        assert_eq!(
            post(&site, path, &[], "queue=mail&error=refused").await,
            403
        );
    }
    assert_eq!(get(&site, "/job?id=6").await.0, 200);
    assert_eq!(post(&site, "/requeue", &[], "queue=mail").await, 303);
    let (_, requeued) = get(&site, "/job?id=6").await;
    assert!(requeued.contains("<dd>pending</dd>"), "{requeued}");
}
