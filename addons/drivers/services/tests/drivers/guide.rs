//! Checks the guide's blocks that can't be doctests, since the main workspace has neither an ORM nor
//! sqlx's optional features.

const PAGE: &str = include_str!("../../../../../docs/guide/drivers.md");
const SOURCES: [&str; 2] = [
    include_str!("../../src/with_sea_orm.rs"),
    include_str!("../../src/with_tokio_postgres.rs"),
];

#[test]
fn every_example_is_copied_from_a_service() {
    assert!(check_copies(PAGE, "rust", &SOURCES.concat()) >= SOURCES.len());
}

#[test]
fn the_examples_for_both_databases_are_copied_from_their_tests() {
    let page = include_str!("../../../../../docs/guide/any-engine.md");
    let sources = [
        include_str!("any_engine/races.rs"),
        include_str!("migrations.rs"),
    ];
    assert!(check_copies(page, "rust,ignore", &sources.concat()) >= sources.len());
}

/// Asserts that `sources` contains each block whose tag starts with `tag`, and returns their number.
fn check_copies(page: &str, tag: &str, sources: &str) -> usize {
    // The page is narrower than the sources, so rustfmt breaks its lines elsewhere, and adds
    // trailing commas where it does.
    let unformatted = |code: &str| {
        let code = String::from_iter(code.split_whitespace());
        code.replace(",)", ")")
    };
    let sources = unformatted(sources);
    let blocks = page.split("```").filter(|block| block.starts_with(tag));
    for block in blocks.clone() {
        let (_, code) = block.split_once('\n').expect("a code block");
        assert!(sources.contains(&unformatted(code)), "{code}");
    }
    blocks.count()
}
