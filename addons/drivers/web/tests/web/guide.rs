//! The code that the guide shows or links to. A test in `docs/examples` checks the excerpts.

use alkstore::{QueueOpts, Result, Store};
use alkstore_postgres::Postgres;

/// Build `server` with `.disable_signals().shutdown_timeout(5).run()`, and pass
/// `run_jobs(url, app, stop)` as `jobs`.
pub(super) async fn serve(
    server: actix_web::dev::Server,
    jobs: impl Future<Output = Result<()>>,
) -> anyhow::Result<()> {
    let handle = server.handle();
    let jobs = async {
        let result = jobs.await;
        handle.stop(true).await;
        anyhow::Ok(result?)
    };
    tokio::try_join!(async { Ok(server.await?) }, jobs)?;
    Ok(())
}

#[ignore = "another test runs this one with `DATABASE_URL` set"]
#[sqlx::test]
async fn sends_a_reminder(pool: sqlx::PgPool) -> anyhow::Result<()> {
    use sqlx::ConnectOptions;

    let store = Store::<Postgres>::open(pool.connect_options().to_url_lossy().as_str()).await?;
    let reminders = store.queue("reminders", QueueOpts::default())?.typed::<u64>();
    reminders.job(&7).send().await?;
    alkstore::testing::assert_enqueued(&reminders, |user| *user == 7).await;
    store.close().await; // sqlx can't drop a database that has connections.
    Ok(())
}
