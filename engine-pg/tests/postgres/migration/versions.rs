//! The schema version only rises when a feature needs it.

use std::time::Duration;

use alkstore::engine::Transfer as _;
use alkstore::worker::StepRetry;
use alkstore::{DAY, Migrate, Policy, QueueOpts, ScheduleOpts};
use alkstore_postgres::PostgresOptions;

use crate::support::{database, empty_database, open, queue};

/// Earlier releases check only the version, and this one accepts later revisions.
#[tokio::test]
async fn revisions_leave_the_version_until_something_needs_them() {
    let database = empty_database();
    let (url, run) = (database.url(), |sql: &str| database.sql(sql));
    let checking = || PostgresOptions::new().migrate(Migrate::Check);
    let migrations = checking().migrations().unwrap();
    for migration in migrations.iter().filter(|one| !one.is_additive) {
        run(&migration.sql);
    }
    let error = checking()
        .open(&url)
        .await
        .expect_err("revisions are missing");
    assert!(
        format!("{error:#}").contains("up to version 4,"),
        "{error:#}"
    );

    let store = open(&database).await;
    let fact = async |name| store.stats().await.expect("statistics").facts[name];
    let newest = migrations.last().expect("a migration").version;
    assert_eq!(fact("schema_revision").await, newest);
    let hour = Duration::from_secs(3600);
    let slow = QueueOpts::default().backoff_base(hour);
    for (opts, version) in [(slow.clone(), 4), (slow.backoff_max(hour), 6)] {
        let opts = ScheduleOpts::default().queue_opts(opts);
        store
            .schedule("s", "@every 1h", "q", &1, opts)
            .await
            .expect("scheduled");
        assert_eq!(fact("schema_version").await, version);
    }

    run("UPDATE alkstore.schema_version SET revision = 99");
    checking().open(&url).await.expect("a later revision");
    open(&database).await;
    assert_eq!(fact("schema_revision").await, 99);
}

#[tokio::test]
async fn the_first_schedule_with_rules_raises_the_version() {
    for is_cron in [true, false] {
        let database = empty_database();
        let store = open(&database).await;
        let version = async || store.stats().await.unwrap().facts["schema_version"];
        let queue = store.queue("q", QueueOpts::default()).unwrap().typed();
        let cron = || queue.job(&1).cron("s", "@daily", "UTC");
        cron().await.unwrap();
        assert_eq!(version().await, 11);
        let schedule = match is_cron {
            true => cron().skip_while_live(),
            false => queue.job(&1).every("s", alkstore::HOUR),
        };
        schedule.await.unwrap();
        assert_eq!(version().await, 18);
    }
}

#[tokio::test]
async fn the_first_cron_schedule_or_pause_raises_the_version() {
    for is_cron in [true, false] {
        let database = empty_database();
        let store = open(&database).await;
        let version = async || store.stats().await.unwrap().facts["schema_version"];
        store
            .schedule("s", "@every 1h", "q", &1, ScheduleOpts::default())
            .await
            .unwrap();
        store.run_schedule("s").await.unwrap();
        store.resume_schedule("s").await.unwrap();
        assert_eq!(version().await, 4);
        if is_cron {
            let queue = store.queue("q", QueueOpts::default()).unwrap();
            queue
                .typed()
                .job(&1)
                .cron("c", "@daily", "UTC")
                .await
                .unwrap();
        } else {
            store.pause_schedule("s").await.unwrap();
        }
        assert_eq!(version().await, 11);

        // A process of an earlier release sets these columns when it registers the name.
        let mut tx = store.begin_tx().await.unwrap();
        let replace = sqlx::query("UPDATE alkstore.schedules SET interval_s = 60, next_at = 5");
        let error = replace
            .execute(tx.connection())
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("schedule_needs_a_later_release"), "{error}");
    }
}

#[tokio::test]
async fn workflow_control_raises_the_version_when_stored_or_imported() {
    let source = database();
    let target = database();
    let store = open(&source).await;
    let copy = open(&target).await;
    let flows = queue(&store, "flows").typed::<String>();
    let worker = store
        .worker("w", ())
        .handle(flows.slots(1), async |mut run, feature| {
            let retry = StepRetry::attempts(if feature == "retry" { 2 } else { 1 }).backoff(DAY);
            match &*feature {
                "continuation" => return run.continue_with(&"").await,
                "retry" | "failure" => run
                    .try_step::<(), _>("try", retry, async || Err("no".into()))
                    .await?
                    .unwrap_or(()),
                _ => run.try_step("try", retry, async || Ok(())).await??,
            }
            run.sleep("pause", DAY).await
        });
    let features = [
        ("requeue", 4),
        ("success", 21),
        ("retry", 25),
        ("failure", 25),
        ("continuation", 25),
        ("request", 25),
        ("kept", 25),
        ("policy", 25),
    ];
    for (feature, expected) in features {
        let id = flows.job(&feature.to_owned()).send().await.unwrap();
        match feature {
            "requeue" => {
                flows
                    .claim_one("w")
                    .await
                    .unwrap()
                    .unwrap()
                    .fail(None)
                    .await
                    .unwrap();
                flows.requeue(id).await.unwrap().unwrap();
            }
            "kept" => flows
                .set_policy(Policy::default().keep_done(DAY))
                .await
                .unwrap(),
            "policy" => flows
                .set_policy(Policy::default().resume_priority(1))
                .await
                .unwrap(),
            _ => drop(worker.drain_now().await.unwrap()),
        }
        if matches!(feature, "request" | "kept") {
            flows.workflow(id).request_cancel().await.unwrap();
        }
        store
            .copy_to(&copy, feature)
            .await
            .unwrap()
            .finish(drop)
            .await
            .unwrap();
        for (store, database) in [(&store, &source), (&copy, &target)] {
            assert_eq!(
                store.stats().await.unwrap().facts["schema_version"],
                expected,
                "{feature}"
            );
            store.engine().clear("").await.unwrap();
            database.sql("UPDATE alkstore.schema_version SET version = 4");
        }
    }
}
