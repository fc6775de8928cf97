//! Checks `ARCHITECTURE.md` against the source.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const PAGE: &str = include_str!("../../../ARCHITECTURE.md");

/// Returns the first block of text after a heading.
fn block(heading: &str) -> &'static str {
    let (_, section) = PAGE.split_once(heading).expect("the heading");
    let block = section.split("```").nth(1).expect("a block");
    block.trim_start_matches("text").trim()
}

/// Returns the Rust files below a folder, without those of tests.
pub(crate) fn sources(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        _ if path.file_stem().is_some_and(|name| name == "tests") => Vec::new(),
        Ok(entries) => entries
            .flat_map(|entry| sources(&entry.expect("an entry").path()))
            .collect(),
        Err(_) => Vec::from_iter(
            path.extension()
                .filter(|kind| *kind == "rs")
                .map(|_| path.to_owned()),
        ),
    }
}

/// Returns the text of a file without its comments and tests.
fn code(file: &Path) -> String {
    let text = fs::read_to_string(file).expect("a source file");
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    lines
        .filter(|line| !line.trim().starts_with("//"))
        .collect()
}

/// Returns the first segment of each path after `root`.
fn imports<'c>(code: &'c str, root: &'c str) -> impl Iterator<Item = &'c str> {
    let lists = code
        .split(root)
        .skip(1)
        .flat_map(|rest| rest.strip_prefix('{').map_or(vec![rest], list_items));
    lists.filter_map(|path| names(path).next())
}

/// Splits the rest of a `use` list, after its opening brace. Nested lists stay whole.
fn list_items(list: &str) -> Vec<&str> {
    let (mut items, mut start, mut depth) = (Vec::new(), 0, 0);
    for (position, character) in list.char_indices() {
        match (character, depth) {
            (',' | '}', 0) => {
                items.push(&list[start..position]);
                start = position + 1;
                if character == '}' {
                    break;
                }
            }
            ('{', _) => depth += 1,
            ('}', _) => depth -= 1,
            _ => {}
        }
    }
    items
}

fn names(code: &str) -> impl Iterator<Item = &str> {
    let words = code.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty())
}

/// Maps the items that a parent module re-exports to the modules that define them.
fn reexports(parent: &str) -> BTreeMap<&str, &str> {
    let mut modules = BTreeMap::new();
    for statement in parent.split("use ").skip(1) {
        let path = statement.split(';').next().unwrap_or_default();
        if let (Some(module), Some((_, items))) = (names(path).next(), path.rsplit_once("::")) {
            modules.extend(names(items).map(|item| (item, module)));
        }
    }
    modules
}

/// Returns the imports in a crate that don't come from a lower layer in the list after `heading`.
fn upward_imports(heading: &str, root: &str) -> Vec<String> {
    upward_imports_in(heading, root, "crate::", &BTreeMap::new())
}

/// Like [`upward_imports`], for a module's folder `root`. Checks the name after each `prefix`.
fn upward_imports_in(
    heading: &str,
    root: &str,
    prefix: &str,
    reexports: &BTreeMap<&str, &str>,
) -> Vec<String> {
    let mut layers = BTreeMap::new();
    for (layer, line) in block(heading).lines().rev().enumerate() {
        let (modules, _) = line.split_once("   ").expect("a description");
        layers.extend(modules.split_whitespace().map(|module| (module, layer)));
    }
    let root = Path::new(root);
    let (mut checked, mut upward) = (0, Vec::new());
    for file in sources(root) {
        let path = file
            .strip_prefix(root)
            .expect("a file of the crate")
            .with_extension("");
        let module = path
            .iter()
            .next()
            .and_then(|name| name.to_str())
            .expect("a module");
        let layer = layers
            .get(module)
            .unwrap_or_else(|| panic!("{module} is in no layer"));
        let (code, parents) = (code(&file), "super::".repeat(path.iter().count()));
        // A path that starts with the crate's name is a log target, not an import.
        let code = code.replace("\"alkstore::worker::", "");
        for used in imports(&code, prefix).chain(imports(&code, &parents)) {
            let used = reexports.get(used).copied().unwrap_or(used);
            checked += 1;
            if module != "lib"
                && used != module
                && layers.get(used).is_none_or(|other| other >= layer)
            {
                upward.push(format!("{} imports {used}", path.display()));
            }
        }
    }
    assert!(checked > 0, "{} has no imports", root.display());
    upward
}

#[test]
fn no_import_of_core_runs_upward() {
    let upward = upward_imports("## Layers of core", "../../core/src");
    assert!(upward.is_empty(), "{upward:#?}");
}

#[test]
fn only_the_documented_import_of_the_worker_runs_upward() {
    let parent = code(Path::new("../../core/src/worker.rs"));
    let upward = upward_imports_in(
        "## Layers of the worker",
        "../../core/src/worker",
        "worker::",
        &reexports(&parent),
    );
    assert_eq!(upward, ["context imports workflow"]);
}

#[test]
fn only_the_documented_import_of_the_postgres_engine_runs_upward() {
    let upward = upward_imports("## Layers of the Postgres engine", "../../engine-pg/src");
    assert_eq!(upward, ["database imports features"]);
}

#[test]
fn no_import_of_the_sqlite_engine_runs_upward() {
    let upward = upward_imports("## Layers of the SQLite engine", "../../engine-sqlite/src");
    assert!(upward.is_empty(), "{upward:#?}");
}

const ENGINES: [&str; 2] = ["../../engine-sqlite/src", "../../engine-pg/src"];

#[test]
fn each_transition_names_a_file_of_both_engines() {
    let (_, table) = PAGE.split_once("| From | To |").expect("the table");
    // Skip the rest of the header, and the line below it.
    let rows = table.lines().skip(2).take_while(|line| !line.is_empty());
    let rows = Vec::from_iter(rows);
    assert!(!rows.is_empty());
    for row in rows {
        let file = row.rsplit('`').nth(1).expect("a file");
        for engine in ENGINES {
            assert!(
                Path::new(engine).join("queue").join(file).is_file(),
                "{engine}: {row}"
            );
        }
    }
}

#[test]
fn one_file_of_an_engine_ends_jobs() {
    let ends = [
        "DELETE FROM jobs ",
        "INSERT INTO dead_jobs",
        "INSERT INTO done_jobs",
    ];
    for engine in ENGINES.map(Path::new) {
        let mut files = sources(engine);
        files.retain(|file| {
            let code = code(file)
                .replace("{schema}.", "")
                .replace("__alkstore_", "");
            ends.iter().any(|end| code.contains(end))
        });
        assert_eq!(files, [engine.join("queue/end.rs")]);
    }
    // The templates in `queue/end` belong to that file, and no other may end jobs.
    for folder in ["claim", "insert", "watermark"] {
        let folder = Path::new("../../engine-pg/src/queue").join(folder);
        for entry in fs::read_dir(folder).expect("a folder with templates") {
            let file = entry.expect("an entry").path();
            if file.extension().is_some_and(|kind| kind == "sql") {
                let sql = code(&file).replace("{schema}.", "");
                let ends_jobs = ends.iter().any(|end| sql.contains(end));
                assert!(!ends_jobs, "{}", file.display());
            }
        }
    }
}
