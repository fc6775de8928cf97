//! The pages in a browser. All checks share one session, because starting Chromium takes seconds.

use std::io::Write as _;

use alkstore::{JobState, Result, StopToken};
use alkstore_cli::serve::PageOpts;
use serde_json::json;

use super::service::{END_OF_PLAN, REVERSING_KEY, Service, THROTTLED};
use crate::browser::{Browser, launch};
use crate::outage_browser::serve;
use crate::support::Target;

const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";

/// Fetches every page that links lead to, and returns their number and those that fail or are about a missing job.
const CRAWL: &str = "
    const seen = new Set([location.href]), broken = [];
    for (const url of seen) {
        const answer = await fetch(url), text = await answer.text();
        if (!answer.ok || /This (job )?is no longer stored/.test(text)) broken.push(url);
        const page = new DOMParser().parseFromString(text, 'text/html');
        if (!page.querySelector('header [role=search]')) broken.push(`no search on ${url}`);
        for (const link of page.querySelectorAll('a')) seen.add(new URL(link.getAttribute('href').split('#')[0], url).href);
    }
    return [seen.size, broken];";

struct Visit<'a> {
    browser: &'a Browser,
    service: &'a Service,
    address: String,
}

#[tokio::test]
async fn an_operator_debugs_a_busy_service() -> Result<()> {
    let Some((_driver, browser)) = launch().await else {
        return Ok(());
    };
    let target = Target::sqlite();
    let service = Service::busy(&target).await?;
    let address = serve(&service.store, PageOpts::default().expect_deaths("carts")).await;
    let visit = Visit {
        browser: &browser,
        service: &service,
        address,
    };
    visit.the_overview_puts_the_outage_first().await;
    visit.a_tenant_is_one_click_from_its_queue().await;
    visit.a_timeline_has_values_children_and_durations().await;
    visit
        .a_job_starts_with_its_key_and_ends_with_its_deletion()
        .await?;
    visit.no_link_is_dead().await;
    visit.pages_are_accessible_and_fit_a_phone().await?;
    visit.bulk_buttons_preview_and_fit_their_jobs().await;
    visit.jobs_are_selected_and_deleted_by_keyboard().await?;
    visit.a_long_workflow_shows_its_worker().await?;
    browser.close().await;
    Ok(())
}

impl Visit<'_> {
    async fn open(&self, path: &str) {
        self.browser.open(&format!("{}/{path}", self.address)).await;
    }

    /// These pages refresh by themselves, which could replace a link just before a click.
    async fn follow(&self, xpath: &str) {
        self.browser.open(&self.browser.link(xpath).await).await;
    }

    async fn texts(&self, selector: &str) -> Vec<String> {
        let script = format!(
            "return [...document.querySelectorAll({selector:?})].map((one) => one.textContent)"
        );
        serde_json::from_value(self.browser.eval(&script).await).expect("texts")
    }

    async fn tab_to(&self, selector: &str) {
        for _ in 0..60 {
            self.browser.press(TAB).await;
            if self
                .browser
                .eval(&format!(
                    "return document.activeElement.matches({selector:?})"
                ))
                .await
                == true
            {
                return;
            }
        }
        panic!("the keyboard doesn't reach {selector}");
    }

    async fn the_overview_puts_the_outage_first(&self) {
        self.open("").await;
        self.browser.find("//*[@aria-label='Findings']").await;
        let urgent = self.texts(".findings > ul > li.urgent").await.concat();
        assert!(
            urgent.contains("in group \"globex\"") && urgent.contains("429"),
            "{urgent}"
        );
        assert!(
            !urgent.contains("carts") && !urgent.contains("tools"),
            "{urgent}"
        );
        assert!(
            self.texts("details li.hints")
                .await
                .concat()
                .contains("carts: 2 dead jobs")
        );
        assert!(
            self.texts("details li.unhealthy")
                .await
                .concat()
                .contains("parent")
        );
        let colours = "return new Set([...document.querySelectorAll('.findings li strong')].map((one) => getComputedStyle(one).color)).size";
        assert_eq!(self.browser.eval(colours).await, 3);

        let states = ["2 waiting", "4 retrying", "4 suspended", "1 delayed"];
        assert_eq!(
            self.texts(".queues tbody tr:first-child .badge").await,
            states
        );
    }

    async fn a_tenant_is_one_click_from_its_queue(&self) {
        self.follow("//th/a[.='agents']").await;
        let tabs = [
            "All 11",
            "Waiting 2",
            "Retrying 4",
            "Suspended 4",
            "Delayed 1",
        ];
        assert_eq!(self.texts(".tabs a").await, tabs);
        let heights = "return Math.max(...[...document.querySelectorAll('.jobs tr')].map((row) => row.offsetHeight))";
        assert!(self.browser.eval(heights).await.as_u64() < Some(40));
        assert_eq!(
            self.texts(".ranking tbody th").await[0],
            "globex 429 Too Many Requests"
        );

        self.follow("//table[@class='ranking']//a").await;
        assert_eq!(self.texts(".jobs tbody .group").await, [THROTTLED; 6]);
        self.follow("//table[@class='errors']//a").await;
        assert_eq!(self.texts(".jobs tbody .status").await, ["retrying"; 4]);

        self.browser.fill("text", &format!("nobody{ENTER}")).await;
        self.browser.find("//h1[.='Not found']").await;
        self.browser.fill("text", &format!("initech{ENTER}")).await;
        self.browser
            .find("//input[@name='group'][@value='initech']")
            .await;
    }

    async fn a_timeline_has_values_children_and_durations(&self) {
        self.follow("//table[@class='jobs']//th/a").await;
        let children = self.texts(".children li").await;
        assert!(
            children[0].contains("dead502 from <browser>") && children[0].contains("browse\""),
            "{children:?}"
        );
        assert!(children[1].contains("done\"3 <results>\""), "{children:?}");
        assert_eq!(
            self.texts(".children li a").await.len(),
            1,
            "the done child is gone"
        );
        assert_eq!(
            self.texts(".took").await,
            ["<1 s", "<1 s", "15 min", "5 min"]
        );
        assert!(self.texts(".summary dd").await[1].starts_with("tools (15 min)"));

        assert!(!self.texts("main").await[0].contains(END_OF_PLAN));
        self.tab_to("#step-1 summary").await;
        self.browser.press(ENTER).await;
        assert!(
            self.browser
                .text("//*[@id='step-1']//pre")
                .await
                .contains(END_OF_PLAN)
        );
    }

    async fn a_job_starts_with_its_key_and_ends_with_its_deletion(&self) -> Result<()> {
        let id = self.service.id(&self.service.orders, REVERSING_KEY).await?;
        self.open(&format!("job?id={id}")).await;
        let parts = self.texts("h1, .title .badge, #why, main button").await;
        assert_eq!(parts[..2], [r"order-\u202e9", "retrying"]);
        assert!(parts[2].contains("503 from the acquirer"), "{parts:?}");
        assert_eq!(parts[parts.len() - 1], "Roll back and delete");
        assert!(!self.texts("main").await[0].contains("alkstore-saga"));
        for path in ["", "queue?name=orders"] {
            self.open(path).await;
            let text = self.texts("main").await.concat();
            assert!(
                text.contains(r"order-\u202e9") && !text.contains('\u{202e}'),
                "{text}"
            );
        }
        Ok(())
    }

    async fn no_link_is_dead(&self) {
        self.open("all-queues").await;
        let crawled = self.browser.eval(CRAWL).await;
        assert!(crawled[0].as_u64() > Some(50), "{crawled}");
        assert_eq!(crawled[1], json!([]));
    }

    async fn pages_are_accessible_and_fit_a_phone(&self) -> Result<()> {
        let axe = std::env::var_os("ALKSTORE_AXE")
            .map(|path| std::fs::read_to_string(path).expect("axe.min.js"));
        if axe.is_none() {
            writeln!(
                std::io::stderr(),
                "SKIPPED: axe-core was not run, since ALKSTORE_AXE doesn't name its script"
            )
            .ok();
        }
        let emulate = async |cmd: &str, params| {
            self.browser
                .post(
                    "/goog/cdp/execute",
                    &json!({ "cmd": cmd, "params": params }),
                )
                .await
        };
        let agent = format!(
            "job?id={}",
            self.service.id(&self.service.agents, "acme/1").await?
        );
        for (scheme, width) in [("dark", 390), ("light", 1280)] {
            emulate(
                "Emulation.setEmulatedMedia",
                json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] }),
            )
            .await;
            emulate(
                "Emulation.setDeviceMetricsOverride",
                json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false }),
            )
            .await;
            for path in [
                "",
                "queue?name=agents",
                &agent,
                "repair?queue=carts&action=purge",
            ] {
                self.open(path).await;
                let overflow = "document.querySelectorAll('details').forEach((one) => (one.open = true));
                    return [document.documentElement, ...document.querySelectorAll('.card')].some((box) => box.scrollWidth > box.clientWidth)";
                assert_eq!(
                    self.browser.eval(overflow).await,
                    false,
                    "{path} at {width} px"
                );
                if let Some(axe) = &axe {
                    let serious = "return (await axe.run()).violations.filter((one) => ['serious', 'critical'].includes(one.impact))
                        .map((one) => `${one.id}: ${one.nodes.map((node) => node.html)}`)";
                    assert_eq!(
                        self.browser.eval(&format!("{axe};\n{serious}")).await,
                        json!([]),
                        "{path}, {scheme}"
                    );
                }
            }
        }
        Ok(())
    }

    async fn bulk_buttons_preview_and_fit_their_jobs(&self) {
        self.open("queue?name=orders&state=dead").await;
        assert_eq!(
            self.texts(".toolbar .button, #selection button").await,
            ["Delete all…", "Delete…"]
        );
        self.open("queue?name=tools&state=dead").await;
        assert_eq!(
            self.texts("form[method=post] button").await,
            ["Pause the queue"]
        );
        self.follow("//a[.='Requeue all…']").await;
        // These jobs are a join's children.
        self.follow("//a[starts-with(., 'Accept the risk')]").await;
        self.browser
            .status("This would requeue 4 jobs. This is only a preview.")
            .await;
    }

    async fn jobs_are_selected_and_deleted_by_keyboard(&self) -> Result<()> {
        self.open("queue?name=carts&state=dead").await;
        self.tab_to("[name=job]").await;
        self.browser.press(" ").await;
        self.browser.status("1 selected").await;
        self.tab_to("button[value=purge]").await;
        self.browser.press(ENTER).await;
        self.browser.status("This would delete 1 job.").await;
        self.browser.confirm("Delete 1 job").await;
        self.browser.status("Deleted 1 job.").await;
        self.browser.find("//a[@aria-current][.='Dead 1']").await;
        let left = self.service.carts.jobs(JobState::Dead, None, 9).await?.jobs;
        assert_eq!(left[0].payload, b"\"a\"");
        Ok(())
    }

    async fn a_long_workflow_shows_its_worker(&self) -> Result<()> {
        let crawls = self
            .service
            .store
            .queue("crawls", alkstore::QueueOpts::default())?
            .typed::<()>();
        crawls.job(&()).send().await?;
        let stop = StopToken::new();
        let worker = self.service.store.worker("crawler", stop.clone()).handle(
            crawls.slots(1),
            async |mut run, ()| {
                run.step("fetch", async || Ok(())).await?;
                run.state.cancel();
                run.sleep("pause", alkstore::DAY).await
            },
        );
        worker.run(stop).await?;
        self.open("queue?name=crawls").await;
        self.browser
            .find("//*[@aria-label='Workers']//td[starts-with(., 'crawler')]")
            .await;
        self.browser.find("//span[starts-with(., 'active ')]").await;
        Ok(())
    }
}
