//! Writes a published page of results.

use std::path::Path;

use crate::Result;

/// Start of a section's heading.
const HEADING: &str = "\n## ";

/// Writes a page, but keeps the file's sections that the new text doesn't have. A run on one engine
/// can so refresh its own figures without losing the other's.
pub(crate) fn update(file: &Path, text: &str) -> Result<()> {
    let old = match file.exists() {
        true => std::fs::read_to_string(file)?,
        false => String::new(),
    };
    Ok(std::fs::write(file, merge(&old, text))?)
}

fn merge(old: &str, new: &str) -> String {
    let mut parts: Vec<_> = old.split(HEADING).collect();
    let mut new = new.split(HEADING);
    parts[0] = new.next().unwrap_or_default();
    let mut position = 0;
    for section in new {
        let title = section.lines().next();
        match parts.iter().position(|old| old.lines().next() == title) {
            Some(same) => {
                position = same;
                parts[position] = section;
            }
            None => {
                position += 1;
                parts.insert(position, section);
            }
        }
    }
    parts.join(HEADING)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sections_that_were_not_measured_are_kept() {
        let new = "new\n\n## A\n3\n\n## B\n4\n";
        assert_eq!(merge("", new), new);
        assert_eq!(
            merge("old\n\n## A\n1\n\n## C\n2\n", new),
            format!("{new}\n## C\n2\n")
        );
    }
}
