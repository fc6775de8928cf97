//! Splitting a script into batches of statements.
//!
//! sqlx logs the full text of a slow query, and the server logs that of a failed one, so we don't
//! send a whole script at once. Sending each statement separately would take hundreds of round
//! trips, during which an upgrade holds its table locks.

/// Installs a schema in about a dozen round trips. Only a single statement can exceed this size.
const MAX_BYTES: usize = 16 * 1024;

/// Splits one of our scripts, before its `{quote}` placeholders are filled in. A statement ends at a
/// line that ends with a semicolon, unless that is in a comment or between quotes.
pub(super) fn batches(script: &str) -> Vec<&str> {
    let mut batches = Vec::new();
    let mut batch_start = 0;
    let mut statement_start = 0;
    let mut position = 0;
    let mut is_quoted = false;
    for line in script.split_inclusive('\n') {
        position += line.len();
        is_quoted ^= line.matches("{quote}").count() % 2 == 1;
        if is_quoted || line.contains("--") || !line.trim_end().ends_with(';') {
            continue;
        }
        if position - batch_start > MAX_BYTES && statement_start > batch_start {
            batches.push(&script[batch_start..statement_start]);
            batch_start = statement_start;
        }
        statement_start = position;
    }
    batches.push(&script[batch_start..]);
    batches
}
