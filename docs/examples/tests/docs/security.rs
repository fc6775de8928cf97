//! Runs the code of the guide's page on security.

mod dashboard;
mod encryption;
mod errors;
#[cfg(unix)]
mod postgres;
mod sealed;
mod search;
#[cfg(unix)]
mod server_log;

const PAGE: &str = include_str!("../../../guide/security.md");

/// Returns a page's code blocks in one language.
fn blocks(page: &'static str, language: &str) -> Vec<&'static str> {
    let blocks = page.split("```").filter_map(|block| block.split_once('\n'));
    let blocks = blocks.filter(|(tag, _)| *tag == language);
    blocks.map(|(_, code)| code).collect()
}

/// Returns the SQL block that contains `text`, from the page or the Postgres reference.
#[cfg(unix)]
fn sql_block(text: &str) -> &'static str {
    let pages = [PAGE, include_str!("../../../reference/postgres.md")];
    let mut found = pages.into_iter().flat_map(|page| blocks(page, "sql"));
    let block = found.find(|sql| sql.contains(text));
    block.expect("a page has the SQL")
}

#[test]
fn the_pages_rust_blocks_are_copies_of_tested_code() {
    // The page is narrower than the sources, so rustfmt breaks its lines elsewhere, and adds
    // trailing commas where it does.
    let unformatted = |code: &str| {
        let code = String::from_iter(code.split_whitespace());
        let code = code.replace("pub(super)", "pub");
        code.replace(",)", ")").replace(",}", "}")
    };
    let sources = [
        include_str!("security/dashboard.rs"),
        include_str!("security/encryption.rs"),
        include_str!("security/errors.rs"),
    ];
    let sources = unformatted(&sources.concat());
    let blocks = blocks(PAGE, "rust,ignore");
    assert_eq!(blocks.len(), PAGE.matches("```rust").count());
    assert!(!blocks.is_empty());
    for code in blocks {
        assert!(sources.contains(&unformatted(code)), "{code}");
    }
}
