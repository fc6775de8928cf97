//! `doctor`'s commands, and its findings about data that piles up.

use std::path::Path;
use std::process::Command;

use alkstore::{DAY, Policy, QueueOpts, Result, SignalName};
use rstest::rstest;

use crate::deleting::{complete, days_ago, seconds_ago};
use crate::support::{SEED, Target, check, json, run};

const ODD_NAME: &str = "-Bob's $x; *";

/// Returns the commands that a text quotes in backticks.
fn quoted_commands(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').filter(|part| part.starts_with("alkstore "))
}

/// Runs the commands that each finding's advice quotes in a shell. Then runs the finding's own command, and again with
/// `--yes` if it shows a preview.
fn follow_advice(target: &Target) {
    let shell = |command: &str, flag: &str| {
        let script = format!(
            "alkstore() {{ url=$1 verb=$2; shift 2; \"$0\" \"$url\" $verb {flag} \"$@\"; }}; {command}"
        );
        let output = Command::new("sh")
            .args(["-c", &script, env!("CARGO_BIN_EXE_alkstore")])
            .env("ALKSTORE_URL", target.url())
            .output()
            .expect("a shell");
        assert!(output.status.success(), "{command}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    for finding in json(target, "doctor").as_array().expect("a list") {
        for command in quoted_commands(finding["advice"].as_str().expect("advice")) {
            let output = shell(command, "");
            assert!(!output.starts_with("no "), "{command}: {output}");
        }
        let command = finding["command"].as_str().expect("a command");
        if shell(command, "").contains("add --yes") {
            shell(command, "--yes");
        }
    }
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn the_advised_commands_fix_all_that_needs_no_worker(#[case] target: Target) {
    let mut seed = SEED.replace("\"next_at\":4", "\"next_at\":1");
    for name in ["orders", "billing", "digest", "thumbnails", "invoices"] {
        seed = seed.replace(name, ODD_NAME);
    }
    assert!(run(&target.url(), &["import"], seed).status.success());
    follow_advice(&target);
    let left = check(&target, "doctor", 3, "start a worker");
    assert!(!left.contains("paused") && !left.contains("dead"), "{left}");
    // The consumer and the schedule are years behind, but their service may only be switched off.
    for list in ["consumers", "schedules"] {
        check(&target, list, 0, "Bob");
    }
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn overdue_history_is_reported_until_it_is_swept(#[case] target: Target) -> Result<()> {
    complete(&days_ago(&target, 365).await?, ODD_NAME, "ada").await?;
    complete(&days_ago(&target, 31).await?, "monthly", "ada").await?;
    target.run(&["policy", "--remove", "all", "--", ODD_NAME]);
    assert!(!check(&target, "doctor", 3, "overdue").contains("monthly"));
    follow_advice(&target);
    check(&target, "doctor", 0, "nothing found");
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn signals_that_pile_up_during_a_sleep_get_a_hint(#[case] target: Target) -> Result<()> {
    let store = days_ago(&target, 1).await?;
    let queue = store.queue("plans", QueueOpts::default())?.typed();
    let id = queue.job(&()).send().await?;
    let worker = store.worker("w", ());
    let worker = worker.handle(queue.slots(1), async |mut run, ()| {
        run.sleep("month", 30 * DAY).await?;
        Ok(())
    });
    worker.drain_now().await?;
    for (count, expected) in [(1, "nothing found"), (9, "hint: at least 10 signals")] {
        for _ in 0..count {
            queue
                .workflow(id)
                .signal(SignalName::new("usage"), &())
                .await?;
        }
        check(&target, "doctor", 0, expected);
    }
    follow_advice(&target);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn a_busy_queues_fan_ins_hide_no_others(#[case] target: Target) -> Result<()> {
    for (name, count, days) in [("busy", 100, 0), ("stuck", 1, 2)] {
        let store = days_ago(&target, days).await?;
        let queue = store.queue(name, QueueOpts::default())?.typed();
        for _ in 0..count {
            queue.each(&[()]).then(queue.job(&())).send().await?;
        }
    }
    check(&target, "doctor", 3, "its follow-up has waited");
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_advice_for_a_slow_fan_in_cancels_nothing(#[case] target: Target) -> Result<()> {
    let store = days_ago(&target, 2).await?;
    let queue = store.queue("rows", QueueOpts::default())?.typed();
    queue.each(&[(), ()]).then(queue.job(&())).send().await?;
    let queue = target.open().await.queue("rows", QueueOpts::default())?;
    queue.claim_one("w").await?.expect("a member").ack().await?;
    check(&target, "doctor", 3, "1 of 2 members have ended");
    follow_advice(&target);
    assert!(queue.claim_one("w").await?.is_some(), "the member is gone");
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn the_advice_for_a_consumer_of_old_events_keeps_it(#[case] target: Target) -> Result<()> {
    let orders = days_ago(&target, 30).await?.stream("orders")?;
    orders.clone().typed().each(&[1, 2]).send().await?;
    orders.save_offset("billing", 1).await?;
    follow_advice(&target);
    assert_eq!(orders.get_offset("billing").await?, 1);
    let finding = check(&target, "doctor", 3, "alkstore consumers orders");
    assert!(!finding.contains("delete"), "{finding}");
    Ok(())
}

/// Reads the checks' source, so that it also covers the advice for rare findings.
#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn every_command_that_the_advice_quotes_runs(#[case] target: Target) -> Result<()> {
    let target = target.seed();
    let queue = target.open().await.queue("rows", QueueOpts::default())?;
    let queue = queue.typed();
    queue.each(&[()]).then(queue.job(&())).send().await?;
    let fan_in = json(&target, "fan-ins")[0]["id"].to_string();

    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../diagnosis/src/doctor");
    let files = folder.read_dir().expect("the checks");
    let files = files.map(|file| file.expect("a file").path());
    let mut commands = std::collections::BTreeSet::new();
    for file in files.chain([folder.with_extension("rs")]) {
        let source = std::fs::read_to_string(file).expect("the source");
        let words = source.split_whitespace().filter(|word| *word != "\\");
        commands.extend(quoted_commands(&Vec::from_iter(words).join(" ")).map(str::to_owned));
    }
    assert!(commands.len() >= 10, "{commands:?}");
    for command in commands {
        let line = command.replace("QUEUE", "mail").replace("FAN_IN", &fan_in);
        // Job 1 is pending, and job 6 is dead.
        let line = line.replace("ID", if line.contains(" cancel ") { "1" } else { "6" });
        let output = run(&target.url(), &Vec::from_iter(line.split(' ').skip(1)), "");
        let expected = if line.contains(" doctor") { 3 } else { 0 };
        assert_eq!(output.status.code(), Some(expected), "{line}: {output:?}");
    }
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn failed_jobs_are_still_reported_when_no_worker_retries_them(
    #[case] target: Target,
    #[values(Policy::default(), Policy::default().group_limit(20))] policy: Policy,
) -> Result<()> {
    const FINDING: &str = "urgent: 12 ready jobs have failed before, and no worker is active: 503";
    // The backoffs end a minute ago, which is too recent for a backlog to be reported.
    let earlier = seconds_ago(&target, 70).await?;
    for (name, failures) in [("mail", 12), ("few", 2), ("fresh", 0)] {
        let queue = earlier.queue(name, QueueOpts::default())?;
        queue.set_policy(policy).await?;
        let typed = queue.clone().typed();
        typed.each(&[(); 15]).group("acme").send().await?;
        for job in queue.claim_batch("w", failures).await? {
            job.retry("503", Some(10)).await?;
        }
    }
    let findings = check(&target, "doctor", 3, FINDING);
    assert_eq!(findings.matches("urgent").count(), 1, "{findings}");
    assert!(!check(&target, "doctor --hide-data", 3, "failed before").contains("503"));
    assert!(!target.run(&["jobs", "mail", "--retrying"]).contains("503"));
    follow_advice(&target);

    target.run(&["pause", "mail"]);
    assert!(!check(&target, "doctor", 3, "paused").contains("failed before"));
    target.run(&["resume", "mail"]);

    let queue = target.open().await.queue("mail", QueueOpts::default())?;
    let _running = queue.claim_one("w").await?.expect("a job");
    assert!(!json(&target, "doctor").to_string().contains("queue mail"));
    Ok(())
}

/// The jobs that were running when a service was killed keep their leases, as do a healthy worker's long jobs.
#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn failed_jobs_behind_leased_ones_are_reported_without_urgency(
    #[case] target: Target,
    #[values(Policy::default(), Policy::default().limit(2))] policy: Policy,
    #[values("mail", "other")] leased_in: &str,
) -> Result<()> {
    let earlier = seconds_ago(&target, 70).await?;
    let open = |name| earlier.queue(name, QueueOpts::default().lease(DAY));
    let (mail, leased) = (open("mail")?, open(leased_in)?);
    mail.clone().typed().each(&[(); 12]).send().await?;
    for job in mail.claim_batch("w", 12).await? {
        job.retry("503", Some(10)).await?;
    }
    mail.set_policy(policy).await?;
    leased.clone().typed().each(&[(); 2]).send().await?;
    let _running = leased.claim_batch("w", 2).await?;

    let expected = "12 ready jobs have failed before, and no job has started in the last 30s: 503";
    let findings = check(&target, "doctor", 3, expected);
    assert!(!findings.contains("urgent"), "{findings}");
    Ok(())
}

#[tokio::test]
async fn doctor_does_not_wait_for_the_applications_tables() -> Result<()> {
    let target = Target::postgres();
    let store = target.open().await;
    let create = alkstore_sql::query("CREATE TABLE mine (id INT PRIMARY KEY)");
    create.execute(&store).await.expect("created");
    let mut tx = store.begin_tx().await?;
    let lock = alkstore_sql::query("LOCK mine").execute(&mut tx);
    lock.await.expect("locked");
    check(&target, "doctor", 0, "nothing found");
    Ok(())
}

/// This worker records no activity, and holds no lease at the moment that `doctor` looks.
#[tokio::test(flavor = "multi_thread")]
async fn failed_jobs_in_a_moving_queue_are_not_reported() -> Result<()> {
    let target = Target::sqlite();
    let earlier = seconds_ago(&target, 70).await?;
    let mail = earlier.queue("mail", QueueOpts::default())?.typed();
    mail.each(&[(); 12]).send().await?;
    for job in mail.claim_batch("w", 12).await? {
        job.retry("503", Some(10)).await?;
    }
    mail.each(&[(); 3000]).priority(1).send().await?;
    let worker = tokio::spawn(async move {
        while let Ok(Some(job)) = mail.claim_one("w").await {
            job.ack().await.expect("acked");
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    });
    check(&target, "doctor", 0, "nothing found");
    worker.abort();
    Ok(())
}
