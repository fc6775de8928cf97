//! Setting a workflow's output.

use super::*;

/// A replay skips the step, so the workflow would succeed without its output.
// Guarantees: WC15
pub(in crate::steps) async fn an_output_inside_a_step_fails_the_workflow_at_once<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    let undo = runs.undo();
    let worker = runs.with_undo(runs.worker(async move |run, kind, log| {
        let set = || {
            log.add("effect");
            Ok::<_, Failure>(run.output(&7)?)
        };
        let body = async || set();
        match kind {
            0 => run.step("step", body).await,
            1 => (run.try_step("step", StepRetry::attempts(3), body).await).map(drop),
            2 => (run.all_of(2, [run.step("step", body)]).await).map(drop),
            3 => run.step("step", || std::future::ready(set())).await,
            4 => {
                let on_thread = || std::thread::scope(|scope| scope.spawn(set).join().unwrap());
                run.step("step", async || on_thread()).await
            }
            _ => {
                let refund = "refund".to_owned();
                run.add_compensation("refund", undo.job(&refund)).await?;
                run.point_of_no_return("ship", body).await
            }
        }
    }));
    for kind in 0..6 {
        let id = runs.send(kind).await;
        // A requeue mustn't find the step saved, and succeed without the output.
        for is_requeued in [false, true] {
            if is_requeued {
                runs.requeue(id).await;
            }
            let drained = runs.drain(&worker, HOUR).await;
            assert_eq!(drained.dead, 1, "case {kind}");
            assert!(errors(&drained)[0].contains("`output` was called inside a step"));
            assert_eq!(runs.log.take(), ["effect"], "case {kind}");
        }
    }
}

// Guarantees: WC15
pub(in crate::steps) async fn a_branch_sets_the_output_while_a_sibling_is_in_a_step<H: Harness>(
    h: &H,
) {
    let runs = open(h).await;
    runs.set_policy(Policy::default().keep_done(DAY)).await;
    let worker = runs.worker(async |run, kind, _| {
        let (has_begun, has_output) = (Notify::new(), Notify::new());
        let slow = run.step("slow", async || {
            has_begun.notify_one();
            has_output.notified().await;
            Ok(())
        });
        let quick = async {
            has_begun.notified().await;
            run.output(&7)?;
            has_output.notify_one();
            Ok(())
        };
        match kind {
            0 => run.all((slow, quick)).await.map(drop),
            _ => futures::try_join!(slow, quick).map(drop),
        }
    });
    for kind in 0..2 {
        let id = runs.send(kind).await;
        assert_eq!(runs.drain(&worker, NOW).await.done, 1);
        let job = runs.queue.get_job(id).await.unwrap().unwrap();
        assert_eq!(job.output_as::<i64>().unwrap(), Some(7));
    }
}
