//! Checks that deprecated items are hidden from rustdoc, and that the reference names their successors.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::architecture::sources;

const PAGE: &str = include_str!("../../../reference/deprecated.md");
const CRATES: [&str; 9] = [
    "core",
    "engine-sqlite",
    "engine-pg",
    "macros",
    "cli",
    "addons/dashboard",
    "addons/diagnosis",
    "contract-tests",
    "addons/drivers/sea-orm",
];

/// Returns the path and text of each source file in the published crates.
fn files() -> impl Iterator<Item = (PathBuf, String)> {
    let paths = CRATES.map(|name| sources(&Path::new("../..").join(name).join("src")));
    paths.into_iter().flatten().map(|path| {
        let text = fs::read_to_string(&path).expect("a source file");
        (path, text)
    })
}

fn is_deprecation(line: &str) -> bool {
    line.trim().starts_with("#[deprecated")
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_alphanumeric() && !"_$".contains(c))
        .filter(|word| !word.is_empty())
}

/// Returns the name of the item or field that a line declares.
fn declared(line: &str) -> Option<&str> {
    let keywords = [
        "pub", "async", "const", "fn", "struct", "enum", "trait", "type",
    ];
    let is_item = keywords.contains(&line.split_whitespace().next()?);
    words(line).find(|word| is_item && !keywords.contains(word))
}

/// Returns the name of the type or trait whose members follow a line.
fn owner(line: &str) -> Option<&str> {
    let Some(header) = line.trim().strip_prefix("impl") else {
        return declared(line).filter(|_| line.starts_with("pub "));
    };
    let mut depth = 0;
    let name = header.trim_start_matches(|c| {
        depth += i32::from(c == '<') - i32::from(c == '>');
        depth > 0 || c == '>'
    });
    words(name).next()
}

/// Returns the deprecated names of a file, with the type before that of a member.
fn deprecated(text: &str) -> Vec<String> {
    let (mut names, mut within) = (Vec::new(), "");
    for (number, line) in text.lines().enumerate() {
        within = owner(line).unwrap_or(within);
        if !is_deprecation(line) {
            continue;
        }
        match text
            .lines()
            .skip(number)
            .find_map(declared)
            .expect("an item")
        {
            // A macro declares one for each line `Old => New` of its call.
            "$old" => {
                let renames = text
                    .lines()
                    .filter_map(|line| line.trim().split_once(" => "));
                let former = renames.filter(|(old, _)| old.chars().all(char::is_alphanumeric));
                names.extend(former.map(|(old, _)| format!("{within}::{old}")));
            }
            name if line.starts_with(' ') => names.push(format!("{within}::{name}")),
            name => names.push(name.to_owned()),
        }
    }
    names
}

#[test]
fn the_table_has_exactly_the_deprecated_names() {
    let found: BTreeSet<_> = files().flat_map(|(_, text)| deprecated(&text)).collect();
    let listed: BTreeSet<_> = PAGE
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split_once(" | "))
        .flat_map(|(names, _)| names.split('`').skip(1).step_by(2).map(str::to_owned))
        .collect();
    let missing = Vec::from_iter(found.difference(&listed));
    let unknown = Vec::from_iter(listed.difference(&found));
    assert!(
        !found.is_empty() && missing.is_empty() && unknown.is_empty(),
        "not in the table: {missing:?}; not deprecated: {unknown:?}"
    );
}

#[test]
fn every_deprecated_item_is_hidden() {
    let (mut hidden, mut visible) = (0, Vec::new());
    for (path, text) in files() {
        let mut previous = "";
        for (number, line) in (1..).zip(text.lines()) {
            if is_deprecation(line) {
                match previous.trim() {
                    "#[doc(hidden)]" => hidden += 1,
                    _ => visible.push(format!("{}:{number}", path.display())),
                }
            }
            previous = line;
        }
    }
    assert!(
        hidden > 0 && visible.is_empty(),
        "put `#[doc(hidden)]` on the line before `#[deprecated]` at {visible:#?}"
    );
}
