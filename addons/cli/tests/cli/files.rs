//! Exports to files, and imports of files that are cut off, too large, or saved by other programs.

use rstest::rstest;

use crate::commands::entries;
use crate::support::{SEED, Target, run};

const FIRST_RELEASE: &str = include_str!("../releases/stored/export-1658019.jsonl");

fn head(file: &str, lines: usize) -> String {
    file.split_inclusive('\n').take(lines).collect()
}

/// Imports a file, checks the exit status, and returns the standard error.
fn import(target: &Target, file: impl AsRef<[u8]>, status: i32) -> String {
    let output = run(&target.url(), &["import"], file);
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn a_file_that_is_cut_off_fails_and_the_import_can_be_repeated(#[case] target: Target) {
    let source = Target::sqlite();
    let locks = (10..1100).map(|n| {
        format!(
            r#"{{"record":"lock","name":"{n}","owner":"o","token":{n},"expires_at":4000000000}}"#
        ) + "\n"
    });
    import(&source, String::from_iter(locks) + SEED, 0);
    let file = source.run(&["export"]);
    for lines in [0, 5, 1050] {
        assert!(import(&target, head(&file, lines), 1).contains("cut off"));
    }
    assert_eq!(import(&target, &file, 0), "");
    assert_eq!(entries(&target), entries(&source));
}

#[test]
fn events_whose_stream_has_another_name_are_reported_with_their_line() {
    let file = Target::sqlite().seed().run(&["export"]);
    let line = 1 + file
        .lines()
        .position(|line| line.contains(r#""record":"event""#))
        .expect("an event");
    let renamed = file.replace(r#""name":"orders""#, r#""name":"sales""#);
    let error = import(&Target::sqlite(), renamed, 1);
    assert!(
        error.contains(&format!("line {line}"))
            && error.contains("\"orders\"")
            && !error.contains("cut off"),
        "{error}"
    );
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn a_file_without_an_end_mark_is_checked_by_its_streams(#[case] target: Target) {
    assert!(import(&target, head(FIRST_RELEASE, 12), 1).contains("cut off"));
    let copy = Target::sqlite();
    import(&copy, target.run(&["export"]), 0);
    assert!(
        copy.run(&["queues"]).contains("__alkstore_import"),
        "it is partial too"
    );
    assert!(!import(&target, FIRST_RELEASE, 0).contains("cut off"));
    assert_eq!(entries(&target).len(), 17);
}

#[test]
fn an_import_without_an_end_mark_warns_if_the_file_seems_cut_off() {
    assert!(import(&Target::sqlite(), head(FIRST_RELEASE, 9), 0).contains("seems cut off"));
}

#[test]
fn files_of_editors_and_shells_import_like_the_clean_one() {
    let source = Target::sqlite();
    import(&source, FIRST_RELEASE, 0);
    let clean = source.run(&["export"]);
    let windows = format!("\u{feff}{}", clean.replace('\n', " \r\n\r\n"));
    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for file in [utf16, windows.into_bytes(), clean.trim_end().into()] {
        let target = Target::sqlite();
        import(&target, file, 0);
        assert_eq!(target.run(&["export"]), clean);
    }
}

#[rstest]
#[case::sqlite(Target::sqlite())]
#[case::postgres(Target::postgres())]
fn a_stored_key_above_the_limit_and_a_header_with_a_nul_are_imported(#[case] target: Target) {
    let key = "k".repeat((1 << 20) + 1);
    let file = SEED.replace("customer-7", &key).replace("acme", r"a\u0000");
    import(&target, &file, 0);
    let exported = target.run(&["export"]);
    assert!(exported.contains(&key) && exported.contains(r#""a\u0000""#));
}

#[test]
fn a_long_line_names_its_limit_and_the_option() {
    let output = run(
        &Target::sqlite().url(),
        &["import", "--max-line-bytes=99"],
        SEED,
    );
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        error.contains("limit of 99 bytes: raise the limit with --max-line-bytes"),
        "{error}"
    );
}

#[test]
fn a_name_that_no_call_accepts_is_refused() {
    let target = Target::sqlite();
    assert!(import(&target, SEED.replace("report", ""), 1).contains("empty"));
    assert!(import(&target, SEED.replace("mail", &"m".repeat(256)), 1).contains("255 bytes"));
    import(&target, SEED.replace("invoices", &"i".repeat(255)), 0);
}

#[rstest]
#[case::sqlite(Target::sqlite(), Target::sqlite())]
#[case::postgres(Target::postgres(), Target::postgres())]
fn an_export_to_a_new_file_imports_intact(#[case] source: Target, #[case] target: Target) {
    import(&source, SEED.replace("acme", "Zoë 日本語 😀"), 0);
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("data.jsonl");
    let path = file.to_str().expect("UTF-8");
    assert_eq!(source.run(&["export", "--file", path]), "");
    let written = std::fs::read_to_string(&file).expect("the export");
    assert!(written.contains("Zoë 日本語 😀"));
    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt as _;
        assert_eq!(file.metadata().expect("its mode").mode() & 0o077, 0);
    }
    target.run(&["import", "--file", path]);
    assert_eq!(entries(&target), entries(&source));

    std::fs::write(&file, "kept").expect("another file");
    let refused = run(&source.url(), &["export", "--file", path], "");
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains(path));
    assert_eq!(std::fs::read(&file).expect("the file"), b"kept");
}

#[tokio::test]
async fn a_failed_export_leaves_no_file() {
    let source = Target::sqlite().seed();
    let store = source.open().await;
    store.close().await;
    let file = format!("{}.jsonl", source.url());
    let failed = alkstore_cli::__run_on(&store, &["alkstore", "export", "--file", &file]).await;
    let error = failed.expect_err("the store is closed").to_string();
    assert!(error.contains("closed"), "{error}");
    assert!(!std::path::Path::new(&file).exists());
}

#[test]
fn importing_a_missing_file_creates_no_database() {
    let target = Target::sqlite();
    let file = format!("{}.jsonl", target.url());
    let output = run(&target.url(), &["import", "--file", &file], "");
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains(&file));
    assert!(!std::path::Path::new(&target.url()).exists());
}

#[test]
fn every_command_finds_the_file_of_an_encoded_url() {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::create_dir(folder.path().join("Application Support")).expect("a folder");
    let path = folder.path().display().to_string().replace('\\', "/");
    for scheme in ["sqlite", "SQLite"] {
        let path = path.trim_start_matches('/');
        let url = format!("{scheme}:///{path}/Application%20Support/app.db");
        for command in ["migrate", "queues"] {
            let output = run(&url, &[command], "");
            assert!(output.status.success(), "{command} {url}: {output:?}");
        }
    }
}

#[test]
fn a_missing_database_is_named_by_its_decoded_path() {
    // Domain accounts have home folders with such names.
    let home = tempfile::TempDir::with_prefix("user@domain").expect("a folder");
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_alkstore"))
        .args(["--url", "sqlite://no%20such.db", "queues"])
        .current_dir(&home)
        .output()
        .expect("the command runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("no such.db"), "{error}");
}

#[test]
fn a_missing_database_is_not_named_if_it_has_an_encoded_password() {
    for path in ["u%3Asecret%40h/db", "h%3A5432%3Adb%3Au%3Asecret"] {
        let output = run(&format!("sqlite://{path}"), &["queues"], "");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            error.contains("no database") && !error.contains("secret"),
            "{error}"
        );
    }
}

#[test]
fn a_dash_stands_for_standard_output_and_input() {
    let export = Target::sqlite().seed().run(&["export", "--file", "-"]);
    let output = run(&Target::sqlite().url(), &["import", "--file", "-"], &export);
    assert!(output.status.success(), "{output:?}");
}
