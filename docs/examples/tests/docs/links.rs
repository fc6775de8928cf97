//! Checks the links of the documentation, in the repository and in the book.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "../..";
const GUIDE: &str = "../guide";

/// Returns the pages directly in a folder.
fn pages(folder: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("a folder");
    entries
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|kind| kind == "md"))
        .collect()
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
        .filter(|link| !link.contains("://"))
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
    let folders = [
        ROOT,
        "..",
        GUIDE,
        "../reference",
        "../decisions",
        "../benchmarks",
    ];
    let mut broken = Vec::new();
    for page in folders.into_iter().flat_map(pages) {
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

/// mdBook renders only the chapters of the summary, and copies nothing from outside its folder.
#[test]
fn no_link_leaves_the_book() {
    let chapters = links(&Path::new(GUIDE).join("SUMMARY.md"));
    let is_chapter = |name: &str| chapters.iter().any(|(path, _)| path == name);
    for page in pages(GUIDE) {
        let name = page.file_name().expect("a name").to_string_lossy();
        assert!(
            name == "SUMMARY.md" || is_chapter(&name),
            "{name} is no chapter"
        );
        for (path, _) in links(&page) {
            let stays = path.is_empty() || is_chapter(&path) || path.starts_with("images/");
            assert!(
                stays,
                "{name} links to {path}: write its path in the repository as code"
            );
        }
    }
}

#[test]
fn the_files_that_the_book_names_exist() {
    for page in pages(GUIDE) {
        for path in prose(&page)
            .split('`')
            .filter(|code| code.starts_with("docs/"))
        {
            assert!(
                Path::new(ROOT).join(path).exists(),
                "{}: {path}",
                page.display()
            );
        }
    }
}
