//! A store with more names than `Store::stats` lists.

use alkstore_cli::serve::{PageOpts, router};
use rstest::rstest;

use crate::site::{get, shows, wait_for};
use crate::support::{SEED, Target, check, run};

/// The seed with a late schedule, and a thousand names of each kind that sort before its own.
fn records() -> String {
    let mut lines = vec![SEED.trim().replace("\"next_at\":4", "\"next_at\":1")];
    for name in ["thumbnails", "digest", "report", "orders"] {
        let line = SEED.lines().find(|line| line.contains(name)).expect(name);
        lines.extend((1000..2000).map(|number| {
            line.replace(name, &format!("a{number}"))
                .replace("\"token\":9", &format!("\"token\":{number}"))
        }));
    }
    lines.join("\n")
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn no_name_is_missed_and_cut_lists_say_so(#[case] target: Target) {
    let imported = run(&target.url(), &["import"], records());
    assert!(imported.status.success(), "{imported:?}");
    let findings = check(&target, "doctor --json", 3, "consumer billing of orders");
    for subject in ["schedule digest", "queue thumbnails", "queue mail"] {
        assert!(findings.contains(subject), "{subject}");
    }
    check(&target, "consumers orders", 0, "billing");
    check(&target, "queues --json", 0, "thumbnails");
    check(&target, "stats", 0, "cut: queues, streams, schedules");
    assert!(!check(&target, "stats --all --json", 0, "orders").contains("truncated"));

    let site = router(target.open().await, PageOpts::default().behind_own_login());
    for list in ["streams", "schedules", "locks"] {
        shows(
            &site,
            &format!("/{list}"),
            &[&format!("there are more {list}")],
        )
        .await;
    }
    let metrics = shows(&site, "/metrics", &[]).await;
    for (list, value) in [
        ("queues", 1),
        ("streams", 1),
        ("schedules", 1),
        ("consumers", 0),
    ] {
        let sample = format!("alkstore_list_truncated{{list=\"{list}\"}} {value}");
        assert!(metrics.contains(&sample), "{sample}");
    }
    let overview = wait_for(&site, "/", "consumer billing of orders").await;
    assert!(
        overview.contains("there are more queues") && overview.contains("there are more findings")
    );
    assert!(get(&site, "/find?text=acme").await.1.contains("thumbnails"));
}
