//! A bulk change only reaches the jobs that its preview has counted.

use std::time::Duration;

use alkstore::{BoxedEngine, BoxedStore, HOUR, JobState, OnConflict, Queue, QueueOpts, Result};
use axum::Router;
use rstest::rstest;

use super::service::Service;
use crate::outage_pages::submit;
use crate::site::{get, post, shows, values};
use crate::stuck_work::dashboards;
use crate::support::Target;

const REQUEUE: &str = "/repair?queue=mail&action=requeue";

/// A queue with four jobs. They are all enqueued before the preview, so only their time of death tells them apart.
struct Mail {
    queue: Queue<BoxedEngine>,
    site: Router,
}

impl Mail {
    async fn open(store: &BoxedStore) -> Result<Self> {
        let queue = store.queue("mail", QueueOpts::default())?;
        queue.clone().typed().each(&[0; 4]).send().await?;
        let [site, _] = dashboards(store);
        Ok(Self { queue, site })
    }

    async fn fail_two(&self) -> Result<()> {
        for job in self.queue.claim_batch("w", 2).await? {
            assert!(job.fail(Some("bounced")).await?);
        }
        Ok(())
    }

    /// Returns the URL that the preview's button posts to.
    async fn preview(&self, action: &str) -> String {
        let path = format!("/repair?queue=mail&action={action}");
        let page = shows(&self.site, &path, &["<strong>2 jobs<"]).await;
        button_of(&page)
    }

    async fn press(&self, button: &str, expected: &str) {
        let mut target = button.to_owned();
        let page = loop {
            let body = submit(&self.site, &target, &[]).await.into_body();
            let page = axum::body::to_bytes(body, usize::MAX).await;
            let page = String::from_utf8_lossy(&page.expect("a page")).into_owned();
            if !page.contains("id=\"continue\"") {
                break page;
            }
            target = button_of(&page);
        };
        assert!(page.contains(expected), "{expected}: {page}");
    }
}

fn button_of(preview: &str) -> String {
    format!("/{}", values(preview, "method=\"post\" action=\"").concat())
}

#[rstest]
#[tokio::test]
async fn later_deaths_are_spared(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
    #[values(("purge", "Deleted 2 jobs."), ("requeue", "Requeued 2 jobs."))] action: (&str, &str),
    #[values(Duration::ZERO, HOUR)] delay: Duration,
) -> Result<()> {
    let service = Service::open(&target).await?;
    let mail = Mail::open(&service.store).await?;
    mail.fail_two().await?;
    service.clock.advance(HOUR);
    let button = mail.preview(action.0).await;
    service.clock.advance(delay);
    mail.fail_two().await?;
    mail.press(&button, action.1).await;
    // Another tab has the same preview, and any requeued jobs have died again.
    mail.fail_two().await?;
    mail.press(&button, " 0 jobs.").await;
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_preview_separates_the_deaths_just_before_and_after_it(
    #[case] target: Target,
) -> Result<()> {
    let mail = Mail::open(&target.open().await).await?;
    mail.fail_two().await?;
    let button = mail.preview("purge").await;
    mail.fail_two().await?;
    mail.press(&button, "Deleted 2 jobs.").await;
    let dead = mail.queue.jobs(JobState::Dead, None, 9).await?.jobs;
    assert_eq!(dead.len(), 2);
    Ok(())
}

/// A frozen worker commits its deaths late, with the time at which it began to write them.
#[rstest]
#[tokio::test]
async fn a_death_that_commits_after_the_preview_is_spared(
    #[values(Target::sqlite(), Target::postgres())] target: Target,
    #[values("purge", "requeue")] action: &str,
) -> Result<()> {
    // On a stopped clock, all four jobs die at the same time.
    let mail = Mail::open(&Service::open(&target).await?.store).await?;
    mail.fail_two().await?;
    let button = mail.preview(action).await;
    mail.fail_two().await?;
    mail.press(&button, " 2 jobs.").await;
    let dead = mail.queue.jobs(JobState::Dead, None, 9).await?.jobs;
    assert_eq!(dead.len(), 2);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn confirming_a_cancel_twice_deletes_no_further_jobs(#[case] target: Target) -> Result<()> {
    let mail = Mail::open(&target.open().await).await?;
    let path = "/cancel-jobs?queue=mail&limit=2";
    let button = button_of(&shows(&mail.site, path, &["<strong>2 jobs<"]).await);
    for _ in 0..2 {
        assert_eq!(post(&mail.site, &button, &[], "").await, 303);
        let pending = mail.queue.jobs(JobState::Pending, None, 9).await?.jobs;
        assert_eq!(pending.len(), 2);
    }
    Ok(())
}

#[tokio::test]
async fn a_preview_with_a_limit_is_only_applied_once() -> Result<()> {
    let target = Target::sqlite();
    let service = Service::open(&target).await?;
    let mail = Mail::open(&service.store).await?;
    mail.fail_two().await?;
    mail.fail_two().await?;
    service.clock.advance(HOUR);
    let button = mail.preview("purge&limit=2").await;
    mail.press(&button, "Deleted 2 jobs.").await;
    mail.press(&button, "Deleted 0 jobs.").await;
    Ok(())
}

/// Lets a job with this key die.
async fn fail_with_key(queue: &Queue<BoxedEngine>, key: &str) -> Result<()> {
    let typed = queue.clone().typed();
    typed.job(&0).unique(key, OnConflict::Keep).send().await?;
    let job = queue.claim_one("w").await?.expect("the job");
    assert!(job.fail(None).await?);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_requeue_takes_one_job_per_key_as_previewed(#[case] target: Target) -> Result<()> {
    let service = Service::open(&target).await?;
    let queue = service.store.queue("mail", QueueOpts::default())?;
    // The key's two jobs are read in different batches, so the worker can finish one before the other is read.
    fail_with_key(&queue, "key").await?;
    // Keys on these would slow the preview, which only compares the keys that it reads within one request.
    queue.clone().typed().each(&[0; 150]).send().await?;
    for job in queue.claim_batch("w", 150).await? {
        assert!(job.fail(None).await?);
    }
    fail_with_key(&queue, "key").await?;
    service.clock.advance(HOUR);
    let [site, _] = dashboards(&service.store);
    let mail = Mail { queue, site };
    let link = "accept_risks=true";
    shows(&mail.site, REQUEUE, &["<strong>150 jobs<", link]).await;
    let accepted = format!("{REQUEUE}&{link}");
    let page = shows(&mail.site, &accepted, &["<strong>151 jobs<", "1 skipped"]).await;
    let finish_jobs = async {
        loop {
            let jobs = mail.queue.claim_batch("w", 100).await?;
            mail.queue.ack_batch(&jobs).await?;
            tokio::task::yield_now().await;
        }
    };
    let button = button_of(&page);
    tokio::select! {
        () = mail.press(&button, "Requeued 151 jobs.</p><ul><li>1 skipped") => Ok(()),
        failure = finish_jobs => failure,
    }
}

#[rstest]
#[case::all("")]
#[case::ticked("&jobs=1.1.dead,2.1.dead")]
#[tokio::test]
async fn a_key_that_is_freed_after_the_preview_stays_skipped(#[case] jobs: &str) -> Result<()> {
    let target = Target::sqlite();
    let service = Service::open(&target).await?;
    let queue = service.store.queue("mail", QueueOpts::default())?;
    for key in ["a", "b"] {
        fail_with_key(&queue, key).await?;
    }
    let typed = queue.clone().typed();
    let live = typed.job(&0).unique("a", OnConflict::Keep).send().await?;
    service.clock.advance(HOUR);
    let [site, _] = dashboards(&service.store);
    let page = shows(
        &site,
        &format!("{REQUEUE}{jobs}"),
        &["<strong>1 job<", "1 skipped"],
    )
    .await;
    assert!(queue.cancel(live.id).await?);
    post(&site, &button_of(&page), &[], "").await;
    let dead = queue.jobs(JobState::Dead, None, 9).await?.jobs;
    assert_eq!(Vec::from_iter(dead.iter().map(|job| job.id)), [1]);
    Ok(())
}

#[tokio::test]
async fn jobs_beyond_a_limit_are_not_reported_as_key_conflicts() -> Result<()> {
    let target = Target::sqlite();
    let service = Service::open(&target).await?;
    let queue = service.store.queue("mail", QueueOpts::default())?;
    for key in ["a", "b", "c"] {
        fail_with_key(&queue, key).await?;
    }
    service.clock.advance(HOUR);
    let [site, _] = dashboards(&service.store);
    let mail = Mail { queue, site };
    let button = mail.preview("requeue&limit=2").await;
    mail.press(&button, "Requeued 2 jobs.").await;
    mail.press(&button, "or were skipped.</p><h2>").await;
    Ok(())
}

#[tokio::test]
async fn a_damaged_link_is_refused_with_its_reason() -> Result<()> {
    let target = Target::sqlite();
    let mail = Mail::open(&target.open().await).await?;
    mail.fail_two().await?;
    let purge = "/repair?queue=mail&action=purge";
    for bound in ["", "&last_id=9", "&dead_by=9999999999"] {
        let status = post(&mail.site, &format!("{purge}{bound}"), &[], "").await;
        assert_eq!(status, 400, "{bound}");
    }
    for (option, reason) in [
        ("tally=x", "Start again from the queue"),
        ("plan=1.x", "invalid parameter"),
        ("state=pending", "“state”"),
        ("retry_for=9", "“retry_for”"),
    ] {
        let (status, page) = get(&mail.site, &format!("{purge}&{option}")).await;
        assert!(status == 400 && page.contains(reason), "{option}: {page}");
    }
    let (status, page) = get(&mail.site, "/restart?id=x&step=1").await;
    assert!(
        status == 400 && page.contains("invalid parameter"),
        "{page}"
    );
    mail.preview("purge").await;
    Ok(())
}
