//! Warning that a death handler may already have undone a dead job's work.

use alkstore::Result;
use alkstore::worker::StepRetry;
use rstest::rstest;

use super::output::assert_says;
use super::service::{Service, one_attempt};
use crate::site::{shows, values};
use crate::support::Target;

const WARNING: &str = "death handler";

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn every_way_to_rerun_a_job_warns_if_its_queue_has_a_death_handler(
    #[case] target: Target,
) -> Result<()> {
    let service = Service::open(target).await?;
    for (name, has_handler) in [("quotes", false), ("orders", true)] {
        let queue = service.queue(name, one_attempt())?;
        let mut worker = service.worker().handle(queue.slots(1), async |run, order| {
            let ship = async || run.state.call("ship", order);
            match order {
                1 => run.step("ship", ship).await,
                _ => Ok(run.try_step("ship", StepRetry::attempts(1), ship).await??),
            }
        });
        if has_handler {
            worker = worker.handle(queue.deaths(), async |job, dead| {
                job.state.record("refund", dead.payload)
            });
        }
        let to_requeue = queue.job(&1).send().await?;
        let to_restart = queue.job(&2).send().await?;
        let refunds = service.effects(&worker).await?;
        assert_eq!(refunds.len(), if has_handler { 2 } else { 0 });

        let check = |place: &str, text: &str| {
            assert_eq!(text.contains(WARNING), has_handler, "{place}: {text}");
        };
        for line in [
            format!("requeue {name} --all"),
            format!("requeue {name} {to_requeue}"),
            format!("restart {name} --failed"),
            format!("restart {name} --id {to_restart} --from ship"),
        ] {
            check(&line, &service.cli(&line).await);
        }
        for id in [to_requeue, to_restart] {
            check("why", &service.why(id).await);
            check("doctor", &service.findings_about(id).await);
        }
        for path in [
            format!("/repair?queue={name}&action=requeue"),
            format!("/repair?queue={name}&action=restart"),
            format!("/restart?queue={name}&id={to_restart}&step=1"),
            format!("/job?id={to_restart}"),
        ] {
            check(&path, &service.hidden_page(&path).await);
        }
        for path in [format!("/job?id={to_requeue}")] {
            let prompts = requeue_prompts(&shows(&service.site, &path, &[]).await);
            assert!(!prompts.is_empty(), "{path} has no requeue button");
            for prompt in prompts {
                check(&path, &prompt);
            }
        }
        if has_handler {
            let restart = format!("restart {name} --failed");
            assert_eq!(service.json(&restart).await["changed"], 0);
            let accepted = service.json(&format!("{restart} --accept-risks")).await;
            assert_eq!(accepted["changed"], 1);
        }
    }
    assert_says(&service.hidden_page("/").await, WARNING);
    Ok(())
}

/// Returns the question that each requeue button asks, which is empty if it acts at once.
fn requeue_prompts(page: &str) -> Vec<String> {
    page.split("<button")
        .filter_map(|rest| Some(rest.split_once("</button>")?.0))
        .filter(|button| button.contains(">Requeue"))
        .map(|button| values(button, "data-confirm=\"").concat())
        .collect()
}
