//! Checks that the docs and scripts name the newest frozen release.

use std::fs;

use crate::schema::{POSTGRES, SQLITE};

fn read(path: &str) -> String {
    fs::read_to_string(format!("../../{path}")).expect("the file exists")
}

/// Returns the newest release's version and commit. In the changelog, it follows the workspace's
/// version, so a version bump is enough to make these tests ask for the other changes.
fn newest_release() -> (String, String) {
    let changelog = read("CHANGELOG.md");
    let mut headings = changelog
        .lines()
        .filter_map(|line| line.strip_prefix("## "));
    let unreleased = concat!(env!("CARGO_PKG_VERSION"), " - Unreleased");
    assert_eq!(headings.next(), Some(unreleased));
    let heading = headings.next().expect("a release");
    let version = heading.split(' ').next().expect("a version");
    let commit = heading.split('`').nth(1).expect("a commit");
    (version.to_owned(), commit.to_owned())
}

#[test]
fn the_upgrade_guide_pins_no_release() {
    // The guide describes its own commit, which a release can't name in advance.
    let guide = read("docs/guide/upgrading.md");
    for prefix in ["rev = \"", "--rev "] {
        assert!(guide.contains(prefix), "the guide has no {prefix}");
        for rest in guide.split(prefix).skip(1) {
            assert_eq!(rest.split(['"', ' ']).next(), Some("COMMIT"));
        }
    }
}

#[test]
fn the_version_table_has_the_pinned_revisions() {
    let (version, commit) = newest_release();
    let guide = read("docs/guide/upgrading.md");
    let start = format!("| {version} | `{commit}` | ");
    let row = guide.lines().find_map(|line| line.strip_prefix(&start));
    let cells = row
        .expect("the release's row")
        .trim_end_matches(" |")
        .split(" | ");
    for (cell, pins) in cells.zip([SQLITE, POSTGRES]) {
        let pinned = format!("revision {}", pins.len());
        assert!(cell.ends_with(&pinned), "{cell}, but {pinned} is pinned");
    }
}

#[test]
fn the_compatibility_checks_cover_the_newest_release() {
    let (_, commit) = newest_release();
    let text = format!("release={commit}");
    for path in [".ci/public-api", ".ci/last-docs", ".ci/last-release"] {
        assert!(read(path).contains(&text), "{path} lacks `{text}`");
    }
}
