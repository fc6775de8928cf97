//! Checks the list of Cargo features against the manifests.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::Value;

/// Returns the start of a table row for each feature of a workspace's published crates.
fn expected_rows(manifest: &str) -> Vec<String> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--format-version=1"])
        .args(["--manifest-path", manifest])
        .output()
        .expect("Cargo starts");
    assert!(output.status.success(), "{output:?}");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let packages = metadata["packages"].as_array().expect("packages");

    let mut rows = Vec::new();
    for package in packages.iter().filter(|one| one["publish"].is_null()) {
        let name = package["name"].as_str().expect("a name");
        let features = &package["features"];
        let defaults = features["default"].as_array().cloned().unwrap_or_default();
        for feature in features.as_object().expect("features").keys() {
            // Two underscores mark a feature that is only for this repository.
            if feature != "default" && !feature.starts_with("__") {
                let is_default = defaults.iter().any(|default| default == feature);
                let default = if is_default { "on" } else { "off" };
                rows.push(format!("| `{name}` | `{feature}` | {default}"));
            }
        }
    }
    rows
}

#[test]
fn the_page_lists_every_feature_and_its_default() {
    let manifests = ["../../Cargo.toml", "../../addons/drivers/Cargo.toml"];
    let expected = BTreeSet::from_iter(manifests.into_iter().flat_map(expected_rows));
    let listed = include_str!("../../../reference/features.md")
        .lines()
        .filter(|line| line.starts_with("| `"))
        .map(|row| Vec::from_iter(row.split(" | ").take(3)).join(" | "));
    assert_eq!(BTreeSet::from_iter(listed), expected);
}
