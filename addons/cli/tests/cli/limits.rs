//! A change with a limit affects the jobs that its preview showed.

use alkstore::{BoxedEngine, DAY, JobState, Policy, Queue, QueueOpts, Result};
use rstest::rstest;

use crate::support::{Target, check, json};

async fn exports(target: &Target) -> Result<Queue<BoxedEngine>> {
    let queue = target.open().await.queue("exports", QueueOpts::default())?;
    queue.set_policy(Policy::default().keep_done(DAY)).await?;
    Ok(queue)
}

/// Completes `count` new jobs, and returns their ids.
async fn complete(queue: &Queue<BoxedEngine>, count: usize) -> Result<Vec<i64>> {
    let payloads = vec![1; count];
    let ids = queue.clone().typed().each(&payloads).send().await?;
    let jobs = queue.claim_batch("w", 1000).await?;
    assert_eq!(queue.ack_batch(&jobs).await?, count);
    Ok(ids)
}

async fn listed(queue: &Queue<BoxedEngine>, state: JobState) -> Result<Vec<i64>> {
    let jobs = queue.jobs(state, None, 1000).await?.jobs;
    let mut ids = Vec::from_iter(jobs.iter().map(|job| job.id));
    ids.sort_unstable();
    Ok(ids)
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_limited_purge_of_history_spares_newer_results(#[case] target: Target) -> Result<()> {
    let queue = exports(&target).await?;
    let mut ids = complete(&queue, 10).await?;
    let line = "purge exports --history --all --limit 3";
    let preview = json(&target, line);
    let jobs = preview.as_array().expect("a list");
    let previewed = Vec::from_iter(jobs.iter().filter_map(|job| job["id"].as_i64()));

    ids.extend(complete(&queue, 3).await?);
    check(&target, &format!("{line} --yes"), 0, "purged 3 jobs");
    let left = listed(&queue, JobState::Done).await?;
    let deleted = Vec::from_iter(ids.iter().copied().filter(|id| !left.contains(id)));
    assert_eq!(deleted, previewed);
    assert_eq!(deleted, ids[..3]);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_library_purges_the_lowest_ids_of_all_pages(#[case] target: Target) -> Result<()> {
    let queue = exports(&target).await?;
    let ids = complete(&queue, 250).await?;
    assert_eq!(queue.purge_history(|_| true, 0).await?, 0);
    let purge = queue.purge_history(|job| job.id != ids[0], 120);
    assert_eq!(purge.await?, 120);
    let expected = [&ids[..1], &ids[121..]].concat();
    assert_eq!(listed(&queue, JobState::Done).await?, expected);

    // A filter that looks for duplicates must see each job only once.
    let seen = std::sync::Mutex::new(std::collections::HashSet::new());
    let is_repeated = |job: &alkstore::Job| !seen.lock().expect("a set").insert(job.id / 2);
    let pairs = std::collections::HashSet::<_>::from_iter(expected.iter().map(|id| id / 2));
    queue.purge_history(is_repeated, 1000).await?;
    assert_eq!(listed(&queue, JobState::Done).await?.len(), pairs.len());
    Ok(())
}

/// After the preview, a job with a lower id moves to the front of the list.
#[rstest]
#[case::dead("purge exports", JobState::Dead)]
#[case::done("purge exports --history", JobState::Done)]
#[case::live("cancel exports", JobState::Pending)]
#[tokio::test]
async fn a_limited_preview_gives_the_ids_that_select_only_its_jobs(
    #[case] command: &str,
    #[case] state: JobState,
) -> Result<()> {
    let target = Target::sqlite();
    let queue = exports(&target).await?;
    let ids = queue.clone().typed().each(&[1; 31]).send().await?;
    let move_next_job = async || -> Result<()> {
        let job = queue.claim_one("w").await?.expect("a job");
        match state {
            JobState::Dead => job.fail(None).await?,
            _ => job.ack().await?,
        };
        Ok(())
    };
    let slow = queue.claim_one("w").await?.expect("a job");
    if state != JobState::Pending {
        for _ in 0..30 {
            move_next_job().await?;
        }
    }

    // The limit is higher than the number of jobs in a preview's table.
    let previewed = Vec::from_iter(ids[1..26].iter().map(i64::to_string)).join(" ");
    let line = format!("{command} --all --limit 25");
    for flag in ["", " --json"] {
        let text = check(&target, &format!("{line}{flag}"), 0, "");
        assert!(
            text.contains(&format!("with their ids: {previewed}")),
            "{text}"
        );
    }
    match state {
        JobState::Dead => slow.fail(None).await?,
        JobState::Done => slow.ack().await?,
        _ => slow.retry("again", Some(0)).await?,
    };
    check(
        &target,
        &format!("{command} {previewed} --yes"),
        0,
        "25 jobs",
    );
    assert_eq!(
        listed(&queue, state).await?,
        [&ids[..1], &ids[26..]].concat()
    );
    Ok(())
}
