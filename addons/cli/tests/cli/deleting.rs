//! Deleting history, keys, consumers and schedules, and sweeping.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use alkstore::testing::Clock;
use alkstore::{BoxedStore, DAY, OnConflict, Policy, QueueOpts, Result, StopToken, Store};
use alkstore_postgres::PostgresOptions;
use alkstore_sqlite::SqliteOptions;
use rstest::rstest;

use crate::support::{Target, check};

pub(crate) async fn days_ago(target: &Target, days: i64) -> Result<BoxedStore> {
    seconds_ago(target, days * 86_400).await
}

pub(crate) async fn seconds_ago(target: &Target, seconds: i64) -> Result<BoxedStore> {
    let clock = Clock::from_offset(Arc::new(AtomicI64::new(-seconds)));
    let url = target.url();
    Ok(match target {
        Target::Sqlite(_) => {
            Store::new(SqliteOptions::new().clock(&clock).open(&url).await?).boxed()
        }
        Target::Postgres(_) => {
            Store::new(PostgresOptions::new().clock(&clock).open(&url).await?).boxed()
        }
    })
}

/// Completes a job whose key and group are `tenant`. The job and its key are kept for a day.
pub(crate) async fn complete(store: &BoxedStore, queue: &str, tenant: &str) -> Result<i64> {
    let queue = store.queue(queue, QueueOpts::default())?;
    queue.set_policy(Policy::default().keep_done(DAY)).await?;
    let typed = queue.clone().typed();
    let job = typed
        .job(&())
        .group(tenant)
        .unique(tenant, OnConflict::Keep);
    let id = job.unique_for(DAY).send().await?.id;
    queue.claim_one("w").await?.expect("a job").ack().await?;
    Ok(id)
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn history_and_keys_are_deleted_separately(#[case] target: Target) -> Result<()> {
    let store = target.open().await;
    let ada = complete(&store, "q", "ada").await?;
    complete(&store, "q", "bob").await?;
    complete(&store, "q", "eve").await?;
    let queue = store.queue("q", QueueOpts::default())?;
    let typed = queue.clone().typed();
    let dead = typed.job(&()).send().await?;
    queue
        .claim_one("w")
        .await?
        .expect("a job")
        .fail(None)
        .await?;
    let live = typed
        .job(&())
        .unique("live", OnConflict::Keep)
        .send()
        .await?
        .id;

    let before = target.run(&["export"]);
    for (flags, status, expected) in [
        (
            "--history --all",
            0,
            "`wait` will find nothing. Their keys stay reserved",
        ),
        ("--history --yes", 2, "required"),
        ("--history --group= --yes", 2, "--group"),
        ("--history --error x --yes", 4, "No history matches"),
        (
            &format!("--history {dead} {live} --yes"),
            4,
            "2 skipped: not in this queue's history",
        ),
        (&format!("{ada} --yes"), 4, "add --history"),
        ("--group ada --yes", 0, "purged 0"),
        ("--free-key ada", 0, "add --yes"),
        ("--free-key ada --all --yes", 2, "cannot be used"),
        ("--free-key ad", 4, "no reserved key"),
        ("--free-key live --yes", 1, "live job"),
    ] {
        check(&target, &format!("purge q {flags}"), status, expected);
    }
    assert_eq!(target.run(&["export"]), before);

    check(&target, "policy q --remove all", 0, "no policy");
    for flags in [
        &format!("--history {ada}"),
        "--history --group bob",
        "--all",
        "--history --all",
    ] {
        check(
            &target,
            &format!("purge q {flags} --yes"),
            0,
            "purged 1 job",
        );
    }
    check(&target, "purge q --free-key ada --yes", 0, "deleted");
    check(
        &target,
        "purge q --free-key ada --yes",
        4,
        "no reserved key",
    );
    let after = target.run(&["export"]);
    assert_eq!(
        ["\"ada\"", "\"bob\"", "\"live\""].map(|key| after.contains(key)),
        [false, true, true]
    );
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn consumers_schedules_and_overdue_jobs_are_deleted_after_a_yes(
    #[case] target: Target,
) -> Result<()> {
    let target = target.seed();
    complete(&days_ago(&target, 3).await?, "old", "ada").await?;
    for (line, status, expected) in [
        ("policy old --remove all", 0, "no policy"),
        ("sweep old", 0, "add --yes"),
        ("sweep unknown --yes", 0, "check the queue's name"),
        ("sweep old --yes", 0, "1 purged"),
        ("consumers --delete billing --yes", 2, "STREAM"),
        ("consumers order --delete billing --yes", 4, "no consumer"),
        ("consumers orders --delete billing", 0, "didn't move"),
        ("consumers orders --delete billing --yes", 0, "deleted"),
        ("consumers", 0, "no consumers"),
        ("schedules --delete diges --yes", 4, "no schedule"),
        ("schedules --delete digest", 0, "add --yes"),
        ("schedules --delete digest --yes", 0, "deleted"),
        ("schedules", 0, "no schedules"),
    ] {
        check(&target, line, status, expected);
    }
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_deletions_preview_shows_that_the_consumer_runs(#[case] target: Target) -> Result<()> {
    let (store, stop) = (target.open().await, StopToken::new());
    let orders = store.stream("orders")?;
    let events = orders.clone().typed::<i64>();
    events.each(&[1; 2000]).send().await?;
    let worker = store
        .worker("w", ())
        .handle_tx(events.consumer("billing"), async |_, _, _| {
            tokio::time::sleep(Duration::from_millis(20)).await;
            Ok(())
        })
        // This one is busy with its first event, so only its lock shows that it runs.
        .handle(events.consumer("mail"), async |_, _| {
            std::future::pending::<()>().await;
            Ok(())
        });
    let preview = async |name: &str, expected: &str| {
        let words = ["alkstore", "consumers", "orders", "--delete", name];
        let mut text = String::new();
        // The consumer may not have started yet.
        for _ in 0..10 {
            text = alkstore_cli::__run_on(&store, &words)
                .await
                .expect("a preview")
                .1;
            if text.contains(expected) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        assert!(text.contains(expected), "{text}");
        assert!(text.contains("repeats their effects"), "{text}");
    };
    let previews = async {
        tokio::join!(
            preview("billing", "offset is moving"),
            preview("mail", "a worker holds its lock"),
        )
    };
    tokio::select! {
        ended = worker.run(stop) => panic!("the worker has ended: {ended:?}"),
        _ = previews => {}
    }
    assert_eq!(orders.consumers("", 9).await?.len(), 2);
    Ok(())
}
