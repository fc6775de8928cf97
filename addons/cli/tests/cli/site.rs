//! The page, without a browser.

use alkstore::{EnqueueOpts, QueueOpts};
use alkstore_cli::serve::{PageOpts, router};
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::{Router, response::Response};
use rstest::rstest;
use tower::ServiceExt as _;

use crate::outage_pages::submit;
use crate::support::Target;

pub(crate) async fn send(site: &Router, request: Request<Body>) -> Response {
    site.clone()
        .oneshot(request)
        .await
        .expect("a router does not fail")
}

pub(crate) async fn get(site: &Router, path: &str) -> (StatusCode, String) {
    let request = Request::get(path).body(Body::empty()).expect("a request");
    let response = send(site, request).await;
    (response.status(), body(response).await)
}

pub(crate) async fn body(response: Response) -> String {
    let body = to_bytes(response.into_body(), usize::MAX).await;
    String::from_utf8(body.expect("a body").to_vec()).expect("the page is UTF-8")
}

/// Like [`get`], but lets a preview finish counting, which takes more requests on a slow machine.
pub(crate) async fn load(site: &Router, path: &str) -> (StatusCode, String) {
    let (status, mut page) = get(site, path).await;
    while page.contains("id=\"count\"") {
        assert!(!page.contains("id=\"previewed\""), "{page}");
        let target = resolve(path, &values(&page, "method=\"post\" action=\"").concat());
        let tally = field(&page, "tally");
        page = body(submit(site, &target, &[("tally", &tally)]).await).await;
    }
    (status, page)
}

pub(crate) fn field(page: &str, name: &str) -> String {
    let value = values(page, &format!("name=\"{name}\" value=\"")).concat();
    value.replace("&quot;", "\"")
}

/// Returns a page as soon as it contains a text, such as the result of a check in the background.
pub(crate) async fn wait_for(site: &Router, path: &str, text: &str) -> String {
    for _ in 0..200 {
        let (_, page) = get(site, path).await;
        if page.contains(text) {
            return page;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    panic!("{path} lacks {text}: {}", get(site, path).await.1);
}

pub(crate) async fn post(
    site: &Router,
    path: &str,
    headers: &[(&str, &str)],
    form: &str,
) -> StatusCode {
    let mut request =
        Request::post(path).header("content-type", "application/x-www-form-urlencoded");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    send(
        site,
        request
            .body(Body::from(form.to_owned()))
            .expect("a request"),
    )
    .await
    .status()
}

/// Returns a page that must load and contain all of `expected`.
pub(crate) async fn shows(site: &Router, path: &str, expected: &[&str]) -> String {
    let (status, page) = load(site, path).await;
    assert_eq!(status, StatusCode::OK, "{path}: {page}");
    for text in expected {
        assert!(page.contains(text), "{path} lacks {text}: {page}");
    }
    page
}

/// Checks that an action needs `allow_changes`, the token and a request from the same site.
pub(crate) async fn assert_guarded(store: &alkstore::BoxedStore, path: &str, form: &str) {
    let open = PageOpts::default().behind_own_login().allow_changes(true);
    for (opts, origin, status) in [
        (PageOpts::default().behind_own_login(), "same-origin", 403),
        (open.clone().token("secret"), "same-origin", 401),
        (open, "cross-site", 403),
    ] {
        let site = router(store.clone(), opts);
        assert_eq!(
            post(&site, path, &[("sec-fetch-site", origin)], form).await,
            status,
            "{path}"
        );
    }
}

#[tokio::test]
async fn pages_show_everything_and_escape_it() {
    let target = Target::sqlite().seed();
    let site = Router::new().nest(
        "/ops",
        router(target.open().await, PageOpts::default().behind_own_login()),
    );
    for (path, expected) in [
        ("/ops", "outbox:invoices"),
        ("/ops/queue?name=mail", "Ready"),
        ("/ops/queue?name=mail&state=processing", "mailer-1"),
        ("/ops/queue?name=mail&state=dead", "connection refused"),
        ("/ops/streams", "billing"),
        ("/ops/schedules", "@every 1h"),
        ("/ops/locks", "host-1"),
        ("/ops/job?id=6", "&lt;script&gt;"),
        ("/ops/job?id=6&payload=show", "&lt;script&gt;"),
    ] {
        let (status, page) = get(&site, path).await;
        assert_eq!(status, StatusCode::OK, "{path}: {page}");
        assert!(
            page.contains(expected) && !page.contains("<script>"),
            "{path}: {page}"
        );
    }
    assert_eq!(get(&site, "/ops/job?id=99").await.0, StatusCode::NOT_FOUND);
    assert_eq!(get(&site, "/ops/style.css").await.0, StatusCode::OK);
}

#[tokio::test]
async fn changes_need_the_option_and_the_page_itself() {
    let target = Target::sqlite().seed();
    let store = target.open().await;
    let mail = store.queue("mail", QueueOpts::default()).expect("a queue");
    let reads = router(store.clone(), PageOpts::default().behind_own_login());
    assert_eq!(
        post(&reads, "/pause", &[], "queue=mail").await,
        StatusCode::FORBIDDEN
    );
    let writes = router(
        store,
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    for foreign in [
        ("sec-fetch-site", "cross-site"),
        ("origin", "http://evil.example"),
    ] {
        assert_eq!(
            post(&writes, "/pause", &[foreign], "queue=mail").await,
            StatusCode::FORBIDDEN
        );
    }
    assert!(!mail.is_paused().await.expect("it answers"));
    let own = [("sec-fetch-site", "same-origin")];
    assert_eq!(
        post(&writes, "/pause", &own, "queue=mail").await,
        StatusCode::SEE_OTHER
    );
    assert!(mail.is_paused().await.expect("it answers"));
    assert_eq!(
        post(&writes, "/requeue", &own, "queue=mail&id=6").await,
        StatusCode::SEE_OTHER
    );
    let requeued = mail.get_job(6).await.expect("it answers");
    assert_eq!(
        requeued.map(|job| job.state),
        Some(alkstore::JobState::Pending)
    );
    assert_eq!(
        post(&writes, "/purge", &own, "queue=mail&error=mailbox").await,
        StatusCode::SEE_OTHER
    );
    assert_eq!(mail.get_job(7).await.expect("it answers"), None);
    assert_eq!(
        post(&writes, "/cancel", &own, "queue=mail&id=1").await,
        StatusCode::SEE_OTHER
    );
    assert_eq!(mail.get_job(1).await.expect("it answers"), None);
}

#[tokio::test]
async fn an_empty_token_lets_nobody_in() {
    let target = Target::sqlite().seed();
    let site = router(target.open().await, PageOpts::default().token(""));
    let login = post(&site, "/login", &[], "token=").await;
    assert_eq!(login, StatusCode::UNAUTHORIZED);
    let bearer = [("authorization", "Bearer ")];
    let change = post(&site, "/pause", &bearer, "queue=mail").await;
    assert_eq!(change, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn a_token_guards_every_page() {
    let target = Target::sqlite().seed();
    let site = router(target.open().await, PageOpts::default().token("secret"));
    let (status, _) = get(&site, "/queue?name=mail").await;
    assert_eq!(status, StatusCode::SEE_OTHER, "to the form for the token");
    assert_eq!(get(&site, "/login").await.0, StatusCode::OK);
    assert_eq!(
        post(&site, "/login", &[], "token=wrong").await,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        post(&site, "/pause", &[], "queue=mail").await,
        StatusCode::UNAUTHORIZED
    );
    let login = Request::post("/login").header("content-type", "application/x-www-form-urlencoded");
    let login = login.body(Body::from("token=secret")).expect("a request");
    let response = send(&site, login).await;
    let cookie = response.headers()["set-cookie"]
        .to_str()
        .expect("a cookie")
        .to_owned();
    assert!(
        cookie.contains("HttpOnly") && cookie.contains("SameSite=Lax"),
        "{cookie}"
    );
    let cookie = cookie.split(';').next().unwrap_or_default();
    for (name, value) in [("cookie", cookie), ("authorization", "Bearer secret")] {
        let request = Request::get("/").header(name, value).body(Body::empty());
        let response = send(&site, request.expect("a request")).await;
        assert_eq!(response.status(), StatusCode::OK, "{name}");
    }
}

/// Returns the values of the attributes that follow `start`.
pub(crate) fn values(page: &str, start: &str) -> Vec<String> {
    let values = page
        .split(start)
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    values.map(|value| value.replace("&amp;", "&")).collect()
}

/// Resolves a link as a browser does.
fn resolve(path: &str, link: &str) -> String {
    match (
        link.split('#').next().unwrap_or_default(),
        path.rsplit_once('/'),
    ) {
        ("", _) => path.to_owned(),
        (link, Some((folder, _))) if !link.starts_with('/') => {
            format!("{folder}/{}", link.trim_start_matches("./"))
        }
        (link, _) => link.to_owned(),
    }
}

#[tokio::test]
async fn links_and_redirects_work_behind_a_proxy_that_strips_a_prefix() {
    let target = Target::sqlite().seed();
    let store = target.open().await;
    let plain = router(store.clone(), PageOpts::default().behind_own_login());
    let nested = Router::new().nest("/admin", plain.clone());
    for (site, start) in [(&plain, "/ops/"), (&nested, "/ops/admin")] {
        let (mut open, mut seen) = (vec![start.to_owned()], std::collections::BTreeSet::new());
        while let Some(path) = open.pop() {
            let (status, page) = get(
                site,
                path.strip_prefix("/ops").expect("a path of the proxy"),
            )
            .await;
            assert_eq!(status, StatusCode::OK, "{path}");
            let base = resolve(&path, &values(&page, "<base href=\"").concat());
            let links = values(
                &page.replace("<base href", "").replace("src=", "href="),
                "href=\"",
            );
            let links = links.iter().map(|link| resolve(&base, link));
            open.extend(links.filter(|link| seen.insert(link.clone())));
        }
        assert!(seen.len() > 20, "{seen:?}");
    }
    let guarded = router(store, PageOpts::default().token("secret"));
    for (path, prefix) in [("/ops/", ""), ("/ops", "/ops")] {
        let request = Request::get("/")
            .header("x-forwarded-prefix", prefix)
            .body(Body::empty());
        let response = send(&guarded, request.expect("a request")).await;
        let location = response.headers()["location"].to_str().expect("a URL");
        assert_eq!(resolve(path, location), "/ops/login");
    }
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn queues_whose_names_look_alike_are_operated_separately(
    #[case] target: Target,
) -> alkstore::Result<()> {
    let store = target.open().await;
    let site = router(
        store.clone(),
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    for name in ["x", "outbox:x", "x ", "x\n+", "x__alkstore_outbox:"] {
        for queue in [
            &store.queue(name, QueueOpts::default())?,
            store.outbox(name)?.queue(),
        ] {
            let id = queue.enqueue(&1, EnqueueOpts::default()).await?;
            let (_, page) = get(&site, &format!("/job?id={id}")).await;
            let label = values(&page, "name=\"queue\" value=\"").concat();
            assert!(!label.contains(char::is_whitespace), "{label:?}");
            let label = String::from_iter(form_urlencoded::byte_serialize(label.as_bytes()));
            assert!(get(&site, "/").await.1.contains(&format!("name={label}&")));
            post(&site, "/cancel", &[], &format!("queue={label}&id={id}")).await;
            assert_eq!(queue.get_job(id).await?, None, "{label}");
        }
    }
    target.run(&["pause", "__alkstore_queue:outbox:x"]);
    assert!(
        store
            .queue("outbox:x", QueueOpts::default())?
            .is_paused()
            .await?
    );
    store.close().await;
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn schedules_are_paused_resumed_and_run_by_the_page_and_the_command(
    #[case] target: Target,
) -> alkstore::Result<()> {
    let store = target.open().await;
    let reports = store.queue("reports", QueueOpts::default())?.typed();
    reports
        .job(&())
        .cron("report", "30 8 * * *", "Asia/Tokyo")
        .await?;
    assert_eq!(
        target
            .run(&["schedule", "report"])
            .matches("T23:30:00Z")
            .count(),
        1 + 5
    );
    let site = router(
        store.clone(),
        PageOpts::default().behind_own_login().allow_changes(true),
    );
    let path = "/schedules?name=report";

    assert!(
        target
            .run(&["schedule", "report", "pause"])
            .contains("paused")
    );
    let (_, page) = get(&site, "/schedules").await;
    assert!(
        page.contains("Resume") && page.contains("in Asia/Tokyo"),
        "{page}"
    );
    assert_eq!(
        post(&site, path, &[], "change=resume").await,
        StatusCode::SEE_OTHER
    );
    assert!(!target.run(&["schedules"]).contains("paused"));
    post(&site, path, &[], "change=pause").await;
    assert!(target.run(&["schedules"]).contains("paused"));
    assert!(
        !target
            .run(&["schedule", "report", "resume"])
            .contains("paused")
    );

    let reads = router(store, PageOpts::default().behind_own_login());
    assert_eq!(
        post(&reads, path, &[], "change=run").await,
        StatusCode::FORBIDDEN
    );
    post(&site, path, &[], "change=run").await;
    target.run(&["schedule", "report", "run"]);
    assert_eq!(reports.claim_batch("w", 9).await?.len(), 2);

    assert_eq!(
        post(&site, "/schedules?name=x", &[], "change=run").await,
        StatusCode::NOT_FOUND
    );
    let missing = crate::support::run(&target.url(), &["schedule", "x", "run"], "");
    assert_eq!(missing.status.code(), Some(4));
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_command_shows_the_rules_of_a_schedule(#[case] target: Target) -> alkstore::Result<()> {
    let store = target.open().await;
    let sweeps = store.queue("sweeps", QueueOpts::default())?.typed();
    let sweep = sweeps.job(&()).every("sweep", alkstore::HOUR);
    sweep
        .catch_up(alkstore::CatchUp::All)
        .skip_while_live()
        .await?;
    let shown = target.run(&["schedule", "sweep"]);
    assert!(
        shown.contains("@every 1h, catch-up all, no overlap"),
        "{shown}"
    );
    let live = target.run(&["schedule", "sweep", "run"]);
    assert!(live.contains("is queued or running"), "{live}");
    assert_eq!(target.run(&["schedule", "sweep", "run"]), live);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_fan_in_shows_its_progress(#[case] target: Target) {
    let store = target.open().await;
    let rows = store
        .queue("rows", QueueOpts::default())
        .expect("a queue")
        .typed();
    let sent = rows
        .each(&[1, 2])
        .then(rows.job(&0))
        .send()
        .await
        .expect("a fan-in");
    assert!(rows.cancel(sent.members[0]).await.expect("a cancel"));
    let site = router(store, PageOpts::default().behind_own_login());
    let (_, follow_up) = get(&site, &format!("/job?id={}", sent.id)).await;
    assert!(follow_up.contains("max=\"2\" value=\"1\""), "{follow_up}");
    let (_, member) = get(&site, &format!("/job?id={}", sent.members[1])).await;
    assert!(
        member.contains("1 of 2 members have ended, 1 cancelled"),
        "{member}"
    );
    assert!(
        member.contains(&format!("Job {}</a> follows", sent.id)),
        "{member}"
    );
    let (_, waiting) = get(&site, "/queue?name=rows&state=waiting").await;
    assert!(waiting.contains("after its members"), "{waiting}");
}
