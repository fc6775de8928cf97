//! Checks `GUARANTEES.md` against the `// Guarantees: Q3, Q7` comments on the contract cases.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use alkstore_contract_tests::{__cover, Erased, cases};

const PAGE: &str = include_str!("../../../../docs/GUARANTEES.md");

/// Returns the ids in the first column of the page's tables.
fn listed_ids() -> impl Iterator<Item = &'static str> {
    PAGE.lines()
        .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next())
        .filter(|cell| cell.ends_with(|c: char| c.is_ascii_digit()))
}

/// Returns the text of a file, or of all files under a directory.
fn read_all(path: &Path) -> String {
    if path.is_file() {
        return fs::read_to_string(path).unwrap();
    }
    let entries = fs::read_dir(path).unwrap();
    entries
        .map(|entry| read_all(&entry.unwrap().path()))
        .collect()
}

/// Returns a `(case, id)` pair for each id in a comment. A comment belongs to the next function.
fn tags() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src");
    let mut tags = Vec::new();
    for entry in fs::read_dir(root).unwrap() {
        let path = entry.unwrap().path();
        let module = path.file_stem().unwrap().to_str().unwrap();
        for tagged in read_all(&path).split("\n// Guarantees: ").skip(1) {
            let (ids, rest) = tagged.split_once('\n').unwrap();
            let (_, signature) = rest.split_once("async fn ").unwrap();
            let (name, _) = signature.split_once(['<', '(']).unwrap();
            for id in ids.split(',') {
                tags.push((format!("{module}::{name}"), id.trim().to_owned()));
            }
        }
    }
    tags
}

#[test]
fn each_guarantee_is_listed_once_and_has_a_case_in_the_cover() {
    let cover = BTreeSet::from_iter(__cover::<Erased>().into_iter().map(|(case, _)| case));
    let in_cover = tags()
        .into_iter()
        .filter(|(case, _)| cover.contains(&**case));
    let tested = BTreeSet::from_iter(in_cover.map(|(_, id)| id));
    let mut ids = BTreeSet::new();
    for id in listed_ids() {
        assert!(ids.insert(id), "{id} is listed twice");
        assert!(
            tested.contains(id),
            "mark one of the cases for {id} with `#[cover]`"
        );
    }
    assert!(!ids.is_empty());
}

#[test]
fn each_case_names_known_guarantees() {
    let ids: BTreeSet<_> = listed_ids().collect();
    let cases = cases();
    let mut untagged = BTreeSet::from_iter(cases.iter().copied());
    for (case, id) in tags() {
        assert!(ids.contains(&*id), "{case} names the unknown id {id}");
        assert!(cases.contains(&&*case), "{case} is not in the suite");
        untagged.remove(&*case);
    }
    assert!(
        untagged.is_empty(),
        "add a `// Guarantees: <ids>` line above {untagged:?}"
    );
}
