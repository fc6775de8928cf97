//! Commands that are given a misspelt queue, or an outbox without its prefix.

use alkstore::{QueueOpts, Result, StopToken};
use rstest::rstest;

use crate::support::{Target, run};

fn stderr(target: &Target, line: &str, status: i32) -> String {
    let output = run(&target.url(), &Vec::from_iter(line.split(' ')), "");
    assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    String::from_utf8(output.stderr).expect("UTF-8")
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn commands_name_the_outbox_that_was_probably_meant(#[case] target: Target) {
    let target = target.seed();
    assert_eq!(target.run(&["pause", "invoices"]), "invoices is paused\n");
    for (line, status) in [
        ("pause invoices", 0),
        ("pause invoices --json", 0),
        ("jobs invoices --dead", 0),
        ("job 8 --queue invoices", 4),
        ("why 8 --queue invoices", 4),
        ("requeue invoices --all --yes", 0),
        ("purge invoices --all", 0),
        ("cancel invoices --all", 0),
        ("run-now invoices --retrying", 0),
        ("restart invoices --failed", 0),
        ("sweep invoices", 0),
        ("policy invoices --group-limit 1", 0),
        ("resume invoices", 0),
        ("enqueue invoices 1 --group a", 0),
    ] {
        let warning = stderr(&target, line, status);
        assert!(warning.contains("outbox:invoices"), "{line}: {warning}");
    }
    // The queue has a job now.
    for line in ["pause invoices", "pause outbox:invoices", "pause mail"] {
        assert_eq!(stderr(&target, line, 0), "", "{line}");
    }
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn pause_and_resume_note_a_name_without_jobs_or_workers(
    #[case] target: Target,
) -> Result<()> {
    let store = target.open().await;
    let mail = store.queue("mail", QueueOpts::default())?;
    for queue in [mail, store.outbox("alerts")?.queue().clone()] {
        let queue = queue.typed();
        queue.job(&()).send().await?;
        // A drain would record no activity.
        let stop = StopToken::new();
        let worker = store.worker("w", stop.clone());
        let worker = worker.handle(queue.slots(1), async |attempt, ()| {
            attempt.state.cancel();
            Ok(())
        });
        worker.run(stop).await?;
    }
    for verb in ["pause", "resume"] {
        for name in ["mial", "outbox:mail"] {
            let note = stderr(&target, &format!("{verb} {name}"), 0);
            assert!(note.contains("no jobs and no recent worker"), "{note}");
        }
        assert_eq!(stderr(&target, &format!("{verb} mail"), 0), "");
        let warning = stderr(&target, &format!("{verb} alerts"), 0);
        assert!(warning.contains("outbox:alerts"), "{warning}");
    }
    assert_eq!(stderr(&target, "jobs mial", 0), "");
    Ok(())
}
