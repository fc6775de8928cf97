//! Checks the links of the documentation.
//!
//! `docs/book.py` adds every linked file to the book, so a relative link that works in the
//! repository works there too. `.ci/book` checks the resulting HTML, and the links to the API docs.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "../..";
const BOOK: &str = "..";

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(folder).expect("a folder");
    entries.map(|entry| entry.expect("an entry").path())
}

fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|kind| kind == "md")
}

/// Returns the pages in a folder and its subfolders.
fn pages(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in entries(folder) {
        if path.is_dir() {
            found.extend(pages(&path));
        } else if is_page(&path) {
            found.push(path);
        }
    }
    found
}

/// Returns the text of a page without its blocks of code.
fn prose(page: &Path) -> String {
    let text = fs::read_to_string(page).expect("a page");
    text.split("```").step_by(2).collect()
}

/// Returns the links of a page to files of the repository, each as a path and an anchor.
fn links(page: &Path) -> Vec<(String, String)> {
    prose(page)
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .filter(|link| !link.contains("://") && !link.starts_with("../api/"))
        .map(|link| link.split_once('#').unwrap_or((link, "")))
        .map(|(path, anchor)| (path.to_owned(), anchor.to_owned()))
        .collect()
}

fn has_anchor(page: &Path, anchor: &str) -> bool {
    let text = prose(page).to_lowercase();
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    headings.any(|heading| {
        let name = heading.trim_start_matches(['#', ' ']).replace(' ', "-");
        name.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "") == anchor
    })
}

#[test]
fn each_link_leads_to_a_file_and_a_heading() {
    let top_level = entries(Path::new(ROOT)).filter(|path| is_page(path));
    let mut broken = Vec::new();
    for page in top_level.chain(pages(Path::new(BOOK))) {
        for (path, anchor) in links(&page) {
            let target = match path.as_str() {
                "" => page.clone(),
                path => page.with_file_name(path),
            };
            if !target.exists() || !anchor.is_empty() && !has_anchor(&target, &anchor) {
                broken.push(format!("{}: {path}#{anchor}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_summary_lists_every_page() {
    let book = Path::new(BOOK);
    let summary = book.join("SUMMARY.md");
    let chapters = Vec::from_iter(links(&summary).iter().map(|(path, _)| book.join(path)));
    let mut missing = pages(book);
    missing.retain(|page| *page != summary && !chapters.contains(page));
    assert!(missing.is_empty(), "{missing:#?}");
}

/// Returns whether inline code names a page, an example or one of our source files.
fn is_pointer(code: &str) -> bool {
    let path = Path::new(ROOT).join(code);
    let is_source = path
        .extension()
        .is_some_and(|kind| kind == "rs" || kind == "sql");
    is_page(&path) || code.starts_with("docs/examples/") || is_source && path.exists()
}

#[test]
fn every_pointer_is_a_link() {
    let readme = Path::new(ROOT).join("README.md");
    let mut unlinked = Vec::new();
    for page in pages(Path::new(BOOK)).into_iter().chain([readme]) {
        let text = prose(&page);
        let mut parts = text.split('`').skip(1);
        while let (Some(code), Some(after)) = (parts.next(), parts.next()) {
            if is_pointer(code) && !after.starts_with("](") {
                unlinked.push(format!("{}: {code}", page.display()));
            }
        }
    }
    assert!(unlinked.is_empty(), "{unlinked:#?}");
}
