//! The page, without a browser.

use alkstore::{BoxedStore, Drivers};
use alkstore_cli::serve::{PageOpts, router};
use alkstore_sqlite::Sqlite;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::{Router, response::Response};
use tower::ServiceExt as _;

use crate::support::Target;

async fn open(target: &Target) -> BoxedStore {
    let store = Drivers::new().with::<Sqlite>().open(&target.url()).await;
    store.expect("the database opens")
}

async fn send(site: &Router, request: Request<Body>) -> Response {
    site.clone()
        .oneshot(request)
        .await
        .expect("a router does not fail")
}

async fn get(site: &Router, path: &str) -> (StatusCode, String) {
    let request = Request::get(path).body(Body::empty()).expect("a request");
    let response = send(site, request).await;
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX)
        .await
        .expect("a body");
    (
        status,
        String::from_utf8(body.to_vec()).expect("the page is UTF-8"),
    )
}

async fn post(
    site: &Router,
    path: &str,
    headers: &[(&str, &str)],
    form: &'static str,
) -> StatusCode {
    let mut request =
        Request::post(path).header("content-type", "application/x-www-form-urlencoded");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    send(site, request.body(Body::from(form)).expect("a request"))
        .await
        .status()
}

#[tokio::test]
async fn pages_show_everything_and_escape_it() {
    let target = Target::sqlite().seed();
    let site = Router::new().nest("/ops", router(open(&target).await, PageOpts::default()));
    for (path, expected) in [
        ("/ops", "outbox:invoices"),
        ("/ops/queue?name=mail", "Pending"),
        ("/ops/queue?name=mail&state=processing", "mailer-1"),
        ("/ops/queue?name=mail&state=dead", "connection refused"),
        ("/ops/streams", "billing"),
        ("/ops/schedules", "@every 1h"),
        ("/ops/locks", "host-1"),
        ("/ops/job?id=6", "Show the payload"),
        ("/ops/job?id=6&payload=show", "&lt;script&gt;"),
    ] {
        let (status, page) = get(&site, path).await;
        assert_eq!(status, StatusCode::OK, "{path}: {page}");
        assert!(
            page.contains(expected) && !page.contains("<script>"),
            "{path}: {page}"
        );
    }
    let (_, hidden) = get(&site, "/ops/job?id=6").await;
    assert!(!hidden.contains("hacked"), "{hidden}");
    assert_eq!(get(&site, "/ops/job?id=99").await.0, StatusCode::NOT_FOUND);
    assert_eq!(get(&site, "/ops/style.css").await.0, StatusCode::OK);
}

#[tokio::test]
async fn changes_need_the_option_and_the_page_itself() {
    let target = Target::sqlite().seed();
    let store = open(&target).await;
    let mail = store
        .queue("mail", alkstore::QueueOpts::default())
        .expect("a queue");
    let reads = router(store.clone(), PageOpts::default());
    assert_eq!(
        post(&reads, "/pause", &[], "queue=mail").await,
        StatusCode::FORBIDDEN
    );
    let writes = router(store, PageOpts::default().allow_changes(true));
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
    assert_eq!(mail.get_job(6).await.expect("it answers"), None);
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
async fn a_token_guards_every_page() {
    let target = Target::sqlite().seed();
    let site = router(open(&target).await, PageOpts::default().token("secret"));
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
        cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"),
        "{cookie}"
    );
    let cookie = cookie.split(';').next().unwrap_or_default();
    for (name, value) in [("cookie", cookie), ("authorization", "Bearer secret")] {
        let request = Request::get("/").header(name, value).body(Body::empty());
        let response = send(&site, request.expect("a request")).await;
        assert_eq!(response.status(), StatusCode::OK, "{name}");
    }
}
