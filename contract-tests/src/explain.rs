//! Telling an engine's author what a failed case checks.
//!
//! The text is the comment above the case. We read it from this crate's source when a case fails,
//! so it costs no build time.

use std::fs;
use std::path::Path;

/// Prints nothing for an unknown case, or if the test program runs on a machine without the source.
#[allow(
    clippy::print_stderr,
    reason = "the test runner shows this with the failure"
)]
pub(crate) fn print(case: &str) {
    let Some((mechanism, name)) = case.split_once("::") else {
        return;
    };
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("src")
        .join(mechanism);
    let signature = format!("async fn {name}<");
    if let Some(text) =
        find(&folder.with_extension("rs"), &signature).or_else(|| find(&folder, &signature))
    {
        eprintln!("\n{case} checks:\n{text}");
    }
}

/// Returns the comment and location of a function in this file or folder.
fn find(path: &Path, signature: &str) -> Option<String> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .flatten()
            .find_map(|entry| find(&entry.path(), signature));
    }
    let source = fs::read_to_string(path).ok()?;
    let (before, _) = source.split_once(signature)?;
    let lines = Vec::from_iter(before.lines());
    let mut text = String::new();
    for line in lines.rsplit(|line| line.is_empty()).next()? {
        if line.starts_with("//") {
            text.extend([" ", line.trim_start_matches('/'), "\n"]);
        }
    }
    Some(format!(
        "{text}  at {}:{}",
        path.display(),
        before.split('\n').count()
    ))
}
