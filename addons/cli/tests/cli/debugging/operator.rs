//! A mounted dashboard, used without a browser.

use alkstore::{BoxedStore, HOUR, JobState, QueueOpts, Result};
use axum::Router;
use futures::future::try_join_all;

use super::service::Service;
use crate::outage_pages::submit;
use crate::site::{body, field, load, values};
use crate::stuck_work::dashboards;
use crate::support::Target;

pub(super) struct Operator {
    pub(super) service: Service,
    pub(super) store: BoxedStore,
    site: Router,
}

impl Operator {
    pub(super) async fn open(target: &Target) -> Result<Self> {
        let service = Service::open(target).await?;
        let store = service.store.clone();
        let [site, _] = dashboards(&store);
        let site = Router::new().nest_service("/ops", site);
        Ok(Self {
            service,
            store,
            site,
        })
    }

    /// Lets `count` jobs of the queue "mail" die, an hour ago.
    pub(super) async fn kill(&self, count: usize, error: &str) -> Result<()> {
        let mail = self.store.queue("mail", QueueOpts::default())?.typed();
        mail.each(&vec![0; count]).send().await?;
        let jobs = mail
            .claim_batch("w", count.try_into().expect("a count"))
            .await?;
        try_join_all(jobs.into_iter().map(|job| job.fail(Some(error)))).await?;
        self.service.clock.advance(HOUR);
        Ok(())
    }

    pub(super) async fn count(&self, state: JobState) -> Result<usize> {
        let mail = self.store.queue("mail", QueueOpts::default())?;
        let (mut count, mut after) = (0, None);
        loop {
            let page = mail.jobs(state, after, 1000).await?;
            (count, after) = (count + page.jobs.len(), page.next);
            if after.is_none() {
                return Ok(count);
            }
        }
    }

    /// Loads a page, and lets a preview finish counting.
    pub(super) async fn open_page(&self, path: &str) -> String {
        load(&self.site, &format!("/ops/{path}")).await.1
    }

    pub(super) async fn confirm(&self, preview: &str) -> String {
        let plan = field(preview, "plan");
        let fields = Vec::from_iter((!plan.is_empty()).then_some(("plan", &*plan)));
        self.post(&button(preview), &fields).await
    }

    /// Submits a form, and returns the page on which a browser would end up.
    pub(super) async fn post(&self, path: &str, fields: &[(&str, &str)]) -> String {
        let mut path = path.to_owned();
        loop {
            let response = submit(&self.site, &format!("/ops/{path}"), fields).await;
            if let Some(target) = response.headers().get("location") {
                return self
                    .open_page(&target.to_str().expect("a URL")["./".len()..])
                    .await;
            }
            let page = body(response).await;
            if !page.contains("id=\"continue\"") {
                return page;
            }
            path = button(&page);
        }
    }
}

/// Returns the URL that a preview's button posts to.
pub(super) fn button(preview: &str) -> String {
    values(preview, "method=\"post\" action=\"").concat()
}

#[track_caller]
pub(super) fn assert_has(page: &str, parts: &[&str]) {
    for part in parts {
        assert!(page.contains(part), "no {part:?} in {page}");
    }
}
