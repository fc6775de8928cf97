//! Releasing a lock whose holder has crashed.

use alkstore::Result;
use alkstore::engine::{Locks as _, Scope};
use rstest::rstest;

use crate::deleting::days_ago;
use crate::support::{Target, check, json};

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn only_the_previewed_token_is_released(#[case] target: Target) -> Result<()> {
    let store = target.open().await;
    let take = async |owner| store.try_lock("books", owner, 3600).await;
    let crashed = take("host-1").await?.expect("a free lock");
    let token = crashed.token();
    let confirm = format!("locks --release books --token {token} --yes");

    let preview = check(&target, "locks --release books", 0, &confirm);
    for part in ["\"host-1\"", " min left", "still alive keeps running"] {
        assert!(preview.contains(part), "{preview}");
    }
    let answer = json(&target, "locks --release books");
    let command = crate::support::without_urls(answer["command"].as_str().expect("a command"));
    assert_eq!(command, format!("alkstore {confirm}"));
    assert_eq!(answer["token"], token);
    for (flags, status, expected) in [
        ("--release books --yes", 2, "--token"),
        ("--token 1", 2, "--release"),
        ("--release book", 4, "not held"),
        (
            &format!("--release books --token {token}"),
            0,
            "would release",
        ),
        (
            &format!("--release book --token {token} --yes"),
            4,
            "not held",
        ),
    ] {
        check(&target, &format!("locks {flags}"), status, expected);
    }
    assert!(take("host-2").await?.is_none());

    check(&target, &confirm, 0, "released");
    let next = take("host-2").await?.expect("a free lock");
    assert!(next.token() > token);
    // Repeating the command must not take the lock from its next holder.
    check(&target, &confirm, 4, "not held with token");
    assert!(next.release().await?);
    Ok(())
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
#[tokio::test]
async fn reserved_and_expired_locks_are_left_alone(#[case] target: Target) -> Result<()> {
    let store = target.open().await;
    for name in ["__alkstore_scheduler", "__alkstore_consumer:1:a:b"] {
        let token = store.engine().acquire_lock(name, "w", 3600).await?;
        let token = token.expect("a free lock");
        for flags in [String::new(), format!(" --token {token} --yes")] {
            check(
                &target,
                &format!("locks --release {name}{flags}"),
                1,
                "reserved",
            );
        }
        let is_held = store.engine().check_lock(Scope::AutoCommit, name, token);
        assert!(is_held.await?);
    }
    let yesterday = days_ago(&target, 1).await?;
    assert!(yesterday.try_lock("old", "w", 60).await?.is_some());
    check(&target, "locks --release old", 4, "not held");
    Ok(())
}

#[cfg(unix)]
#[tokio::test]
async fn names_and_owners_stay_text_in_terminals_and_shells() -> Result<()> {
    let target = Target::sqlite();
    let store = target.open().await;
    let owner = "\u{1b}[2J\n    alkstore purge mail --all --yes";
    for name in [
        "-Bob's $(exit 1); *",
        "--yes",
        "é \\ \"!",
        "a\u{1b}[2J\nb\u{202e}",
    ] {
        assert!(store.try_lock(name, owner, 3600).await?.is_some());
        let output =
            crate::support::run(&target.url(), &["locks", &format!("--release={name}")], "");
        let preview = String::from_utf8(output.stdout).expect("UTF-8");
        assert!(!preview.contains(['\u{1b}', '\u{202e}']), "{preview:?}");
        let lines = preview.lines().map(str::trim);
        let commands = Vec::from_iter(lines.filter(|line| line.starts_with("alkstore ")));
        assert_eq!(commands.len(), 1, "{preview:?}");
        if name.contains('\u{1b}') {
            assert!(commands[0].contains("REPLACE_THIS"), "{preview:?}");
            continue;
        }

        let script = format!("alkstore() {{ \"$0\" \"$@\"; }}; {}", commands[0]);
        let output = std::process::Command::new("bash")
            .args(["-c", &script, env!("CARGO_BIN_EXE_alkstore")])
            .env("ALKSTORE_URL", target.url())
            .output()
            .expect("a shell");
        assert!(output.status.success(), "{script}: {output:?}");
        assert!(!output.stdout.contains(&0x1b), "{output:?}");
        assert!(store.locks("", 1).await?.is_empty());
    }
    Ok(())
}

/// Two new stores issue the same tokens, so a command without its options would free the other's lock.
#[test]
fn the_printed_command_acts_on_the_same_store() {
    let target = Target::postgres();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let taken = runtime.block_on(async {
        let options = alkstore_postgres::PostgresOptions::new().schema("acme");
        let store = alkstore::Store::new(options.open(&target.url()).await?);
        store
            .try_lock("books", "w", 3600)
            .await
            .map(|lock| lock.is_some())
    });
    assert!(taken.expect("a store"));
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_alkstore"))
        .args([
            "--url",
            &target.url(),
            "--schema",
            "acme",
            "locks",
            "--release",
            "books",
        ])
        .env("ALKSTORE_URL", "other.db")
        .output()
        .expect("the CLI");
    let preview = String::from_utf8_lossy(&output.stdout);
    let command = "alkstore --url=YOUR_DATABASE_URL --schema=acme locks --release books --token";
    assert!(preview.contains(command), "{output:?}");
}
