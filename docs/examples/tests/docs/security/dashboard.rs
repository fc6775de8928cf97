//! One dashboard for viewers, and one for operators.

use alkstore::worker::Failure;
use alkstore::{BoxedEngine, BoxedStore, QueueDef};
use alkstore_dashboard::serve::{PageOpts, router};
use alkstore_test::TestDb;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use tower::ServiceExt as _;

const MAIL: QueueDef<String> = QueueDef::new("mail");

fn dashboards(store: BoxedStore, viewer_token: &str, operator_token: &str) -> Router {
    let viewers = PageOpts::default().token(viewer_token).hide_data(true);
    let operators = PageOpts::default().token(operator_token);
    Router::new()
        .nest_service("/queues", router(store.clone(), viewers))
        .nest_service("/ops", router(store, operators.allow_changes(true)))
}

/// Sends a request with a bearer token. It is a `POST` if there is a form.
pub(super) async fn request(
    app: &Router,
    token: &str,
    path: &str,
    form: Option<&str>,
) -> Result<(StatusCode, String), Failure> {
    let request = Request::builder()
        .method(if form.is_some() { "POST" } else { "GET" })
        .uri(path)
        .header(header::AUTHORIZATION, format!("Bearer {token}"))
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
        .body(Body::from(form.unwrap_or_default().to_owned()))?;
    let response = app.clone().oneshot(request).await?;
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX).await?;
    Ok((status, String::from_utf8(body.to_vec())?))
}

#[alkstore_test::test]
async fn only_operators_see_data_and_make_changes(db: TestDb<BoxedEngine>) -> Result<(), Failure> {
    let mail = db.store().queue_of(MAIL);
    let id = mail.job(&"ada@example.com".to_owned()).send().await?;
    let app = dashboards(db.store().clone(), "viewer", "operator");

    for (token, prefix, status, shows_data) in [
        ("viewer", "/queues", StatusCode::OK, false),
        ("operator", "/ops", StatusCode::OK, true),
        // A redirect to the login page.
        ("viewer", "/ops", StatusCode::SEE_OTHER, false),
    ] {
        let page = request(&app, token, &format!("{prefix}/job?id={id}"), None).await?;
        assert_eq!(page.0, status, "{token} at {prefix}");
        assert_eq!(page.1.contains("ada@example.com"), shows_data);
    }
    let (_, metrics) = request(&app, "viewer", "/queues/metrics", None).await?;
    assert!(metrics.contains("alkstore_queue_jobs{queue=\"mail\",state=\"ready\"} 1"));

    let form = format!("queue=mail&id={id}");
    for (token, path, status, is_deleted) in [
        ("viewer", "/queues/cancel", StatusCode::FORBIDDEN, false),
        ("viewer", "/ops/cancel", StatusCode::UNAUTHORIZED, false),
        ("operator", "/ops/cancel", StatusCode::SEE_OTHER, true),
    ] {
        assert_eq!(request(&app, token, path, Some(&form)).await?.0, status);
        assert_eq!(mail.get_job(id).await?.is_none(), is_deleted);
    }
    Ok(())
}
