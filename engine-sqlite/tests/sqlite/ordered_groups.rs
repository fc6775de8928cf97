//! The fast paths for ordered groups: finding a group's next job, and acking in a transaction.

use alkstore::engine::{Notify as _, Topic};
use alkstore::{DAY, Policy, QueueOpts, Result};
use fastrand::Rng;

use crate::support::{Files, soon};

const GROUPS: [&str; 4] = ["a", "b", "c", "d"];

/// Runs random operations, and returns what each claim and ack observed.
async fn history(seed: u64, uses_fast_paths: bool) -> Result<Vec<String>> {
    let mut rng = Rng::with_seed(seed);
    let files = Files::new();
    let store = files.open().await;
    let queue = store.queue("work", QueueOpts::default())?;
    let typed = queue.clone().typed::<u8>();
    let mut policy = Policy::default().group_limit(1);
    policy.hold_on_dead = seed & 1 != 0;
    policy.keep_done_s = (seed & 2 != 0).then_some(3600);
    queue.set_policy(policy).await?;
    for group in GROUPS {
        // A delayed job forces its group onto the general path.
        let id = typed.job(&0).group(group).delay(DAY).send().await?;
        if uses_fast_paths {
            queue.cancel(id).await?;
        }
    }
    let mut history = Vec::new();
    let mut claimed = Vec::new();
    for _ in 0..200 {
        match rng.u8(..10) {
            0..3 => {
                let job = typed.job(&0).group(GROUPS[rng.usize(..GROUPS.len())]);
                job.priority(rng.i64(0..2)).send().await?;
            }
            3..6 => {
                claimed.extend(queue.claim_batch("w", rng.i64(1..4)).await?);
                let ids = Vec::from_iter(claimed.iter().map(|job| job.id));
                history.push(format!("claimed {ids:?}"));
            }
            6..9 if !claimed.is_empty() => {
                let job = claimed.remove(rng.usize(..claimed.len()));
                let id = job.id;
                if rng.u8(..8) == 0 {
                    queue.cancel(id).await?;
                }
                let applied = if rng.u8(..5) == 0 {
                    job.fail(None).await?
                } else if uses_fast_paths {
                    let mut tx = store.begin_tx().await?;
                    tx.ack_tx(&job).await? && tx.commit().await.map(|()| true)?
                } else {
                    job.ack().await?
                };
                let state = queue.get_job(id).await?.map(|job| job.state);
                history.push(format!("settled {id}: {applied}, {state:?}"));
            }
            _ => {
                let _ = queue.requeue_where(|_| true, 10).await?;
            }
        }
    }
    Ok(history)
}

#[tokio::test]
async fn the_fast_paths_agree_with_the_general_ones() -> Result<()> {
    for seed in alkstore_contract_tests::dials::seeds(0, 8, 80) {
        assert_eq!(
            history(seed, true).await?,
            history(seed, false).await?,
            "seed {seed}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn an_ack_in_a_transaction_never_commits_without_its_wake() -> Result<()> {
    let files = Files::new();
    let store = files.open().await;
    let queue = store.queue("work", QueueOpts::default())?;
    queue.set_policy(Policy::default().group_limit(1)).await?;
    queue
        .clone()
        .typed()
        .each(&[1, 2])
        .group("a")
        .send()
        .await?;
    let job = queue.claim_one("w").await?.expect("a job");
    let other = files.open().await;
    let mut wakes = other.engine().listen(Topic::queue("work")).await?;

    let mut tx = store.begin_tx().await?;
    let refuse = "CREATE TRIGGER refuse BEFORE INSERT ON __alkstore_topics
        BEGIN SELECT RAISE(ABORT, 'refused'); END";
    sqlx::query(refuse).execute(tx.connection()).await.unwrap();
    assert!(tx.ack_tx(&job).await.is_err());
    let allow = "DROP TRIGGER refuse";
    sqlx::query(allow).execute(tx.connection()).await.unwrap();
    assert!(tx.ack_tx(&job).await?);
    assert_eq!(tx.get_job_tx("work", job.id).await?, None);
    tx.commit().await?;
    assert!(soon(wakes.recv()).await.is_some());
    Ok(())
}
