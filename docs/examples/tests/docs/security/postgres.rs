//! The page's SQL for a read-only role, and for row-level security.

use alkstore::worker::Failure;
use alkstore::{JobState, QueueDef, Store, StreamDef};
use alkstore_dashboard::serve::{PageOpts, router};
use alkstore_postgres::Postgres;
use alkstore_test_postgres::PostgresServer;
use axum::http::StatusCode;

use super::dashboard::request;
use super::sql_block;

const MAIL: QueueDef<String> = QueueDef::new("mail");
const ORDERS: StreamDef<u64> = StreamDef::new("orders");

#[tokio::test]
async fn the_read_only_role_reads_everything_and_changes_nothing() -> Result<(), Failure> {
    let server = PostgresServer::shared();
    let database = server.create_database();
    let owner = Store::<Postgres>::open(&database.url()).await?;
    let owners_mail = owner.queue_of(MAIL);
    let id = owners_mail.job(&"ada".to_owned()).send().await?;
    owner.stream_of(ORDERS).event(&7).send().await?;

    // Roles belong to the whole server, which other tests and test runs share.
    let role = format!("viewer_of_{}", database.name());
    database.sql(&sql_block("CREATE ROLE viewer").replace("viewer", &role));

    let url = server.url_of_role(&role, "change-me", database.name());
    let store = Store::<Postgres>::open(&url).await?;
    assert_eq!(store.stats().await?.queues.len(), 1);
    let mail = store.queue_of(MAIL);
    let jobs = mail.jobs(JobState::Pending, None, 2).await?.jobs;
    assert_eq!(jobs[0].payload, b"\"ada\"");

    let mut export = store.export();
    while export.next().await?.is_some() {}
    drop(export);

    // The role can't give this event its offset, which must not break the pages.
    database.sql("SELECT alkstore.append('orders', '8')");
    let app = router(
        store.clone().boxed(),
        PageOpts::default().behind_own_login(),
    );
    for (path, text) in [
        ("/", "mail"),
        ("/queue?name=mail", "mail"),
        (&format!("/job?id={id}"), "ada"),
        ("/streams", "orders"),
        ("/schedules", "Schedules"),
        ("/locks", "Locks"),
        ("/metrics", "queue=\"mail\""),
    ] {
        let (status, page) = request(&app, "", path, None).await?;
        assert_eq!(status, StatusCode::OK, "{path}: {page}");
        assert!(page.contains(text), "{page}");
        assert!(!page.contains("permission denied"), "{page}");
    }

    let enqueued = mail.job(&"bob".to_owned()).send().await;
    for error in [enqueued.unwrap_err(), mail.cancel(id).await.unwrap_err()] {
        let error = format!("{error:#}");
        assert!(error.contains("permission denied"), "{error}");
    }
    let left = owners_mail.jobs(JobState::Pending, None, 2).await?.jobs;
    assert_eq!(Vec::from_iter(left.iter().map(|job| job.id)), [id]);

    store.close().await;
    owner.close().await;
    database.sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
    Ok(())
}

#[tokio::test]
async fn row_level_security_is_refused_until_it_is_disabled() -> Result<(), Failure> {
    let server = PostgresServer::shared();
    let database = server.create_database();
    let owner = Store::<Postgres>::open(&database.url()).await?;
    let mail = owner.queue_of(MAIL);
    mail.job(&"ada".to_owned()).send().await?;
    owner.close().await;
    let role = format!("app_of_{}", database.name());
    database.sql(&format!(
        "CREATE ROLE {role} LOGIN PASSWORD 'secret';
         GRANT USAGE ON SCHEMA alkstore TO {role};
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA alkstore TO {role};
         GRANT USAGE ON ALL SEQUENCES IN SCHEMA alkstore TO {role};
         ALTER TABLE alkstore.jobs ENABLE ROW LEVEL SECURITY"
    ));

    let url = server.url_of_role(&role, "secret", database.name());
    assert!(Store::<Postgres>::open(&url).await.is_err());

    database.sql(sql_block("DISABLE ROW LEVEL SECURITY"));
    let store = Store::<Postgres>::open(&url).await?;
    let mail = store.queue_of(MAIL);
    let worker = store.worker("test", ());
    let worker = worker.handle(mail.slots(1), async |_, _| Ok(()));
    assert_eq!(worker.drain_now().await?.done, 1);

    store.close().await;
    database.sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
    Ok(())
}
