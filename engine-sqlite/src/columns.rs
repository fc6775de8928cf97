//! Finding a column's position from its name at compile time.
//!
//! Reading a row by name searches its columns for every value, so frequent reads use positions. If
//! a select list is assembled from parts, or several lists share a decoder, a new column could shift
//! those positions unnoticed. [`position!`] derives them from the SQL instead, and fails the build
//! if a name is missing or the lists disagree.

/// Constants can't allocate. A longer list fails the build, so raise this when needed.
const MAX_COLUMNS: usize = 40;

/// The names of a list's columns, in order.
pub(crate) struct Columns {
    names: [&'static [u8]; MAX_COLUMNS],
    len: usize,
}

impl Columns {
    /// Parses a list of columns, or a `SELECT` up to its `FROM`. A column's name is its last word
    /// outside parentheses, so give expressions an alias.
    pub(crate) const fn of(sql: &'static str) -> Self {
        let mut names: [&[u8]; MAX_COLUMNS] = [&[]; MAX_COLUMNS];
        let (mut column, mut depth) = (0, 0);
        let mut rest = sql.as_bytes();
        while !rest.is_empty() {
            let token;
            (token, rest) = rest.split_at(token_len(rest));
            match token {
                b"(" => depth += 1,
                b")" => depth -= 1,
                _ if depth > 0 || token[0].is_ascii_whitespace() => {}
                b"FROM" => break,
                b"," => {
                    assert!(!matches!(names[column], b"*"), "name the columns of `*`");
                    column += 1;
                }
                _ => names[column] = token,
            }
        }
        let len = column + 1;
        Self { names, len }
    }
}

/// Returns the length of the word, string literal or other character that starts `sql`.
const fn token_len(sql: &[u8]) -> usize {
    let mut len = 1;
    if sql[0] == b'\'' {
        while sql[len] != b'\'' {
            len += 1;
        }
        len += 1;
    } else if is_in_word(sql[0]) {
        while len < sql.len() && is_in_word(sql[len]) {
            len += 1;
        }
    }
    len
}

const fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

const fn is_any(column: &[u8], mut names: &[&str]) -> bool {
    while let [name, others @ ..] = names {
        let name = name.as_bytes();
        if name.len() == column.len() {
            let mut same = 0;
            while same < name.len() && name[same] == column[same] {
                same += 1;
            }
            if same == name.len() {
                return true;
            }
        }
        names = others;
    }
    false
}

/// Implements [`position!`], which turns these panics into compile errors.
pub(crate) const fn find(lists: &[Columns], names: &[&str]) -> usize {
    const NOT_FOUND: usize = usize::MAX;
    let mut found = NOT_FOUND;
    let mut rest = lists;
    while let [list, others @ ..] = rest {
        let mut column = 0;
        while column < list.len {
            if is_any(list.names[column], names) {
                assert!(
                    found == NOT_FOUND || found == column,
                    "the column has two positions"
                );
                found = column;
            }
            column += 1;
        }
        rest = others;
    }
    assert!(found != NOT_FOUND, "no list has the column");
    rest = lists;
    while let [list, others @ ..] = rest {
        let name = list.names[found];
        assert!(
            is_any(name, names) || matches!(name, b"NULL"),
            "a list has neither the column nor `NULL` in its place"
        );
        rest = others;
    }
    found
}

/// The position of a column in each of some [`Columns`], as a constant. A list that lacks the column
/// must have `NULL` in its place. Pass several names if the lists use one position for different
/// columns.
macro_rules! position {
    ($lists:expr, $($name:expr),+) => {{
        // Unlike a `const` block, an item is also evaluated by `cargo check`.
        const POSITION: usize = $crate::columns::find(&$lists, &[$($name),+]);
        POSITION
    }};
}
pub(crate) use position;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_top_level_commas_separate_columns() {
        const LISTS: [Columns; 1] = [Columns::of(
            "SELECT t.run_id, (SELECT max(id, 1) FROM u) AS top, ',(', id\nFROM t ORDER BY 1, top",
        )];
        assert_eq!(position!(LISTS, "run_id"), 0);
        assert_eq!(position!(LISTS, "top"), 1);
        assert_eq!(position!(LISTS, "id"), 3);
    }

    #[test]
    fn lists_can_share_a_position_or_leave_it_null() {
        let lists = ["a, NULL", "a, b", "a, 'c'"].map(Columns::of);
        assert_eq!(find(&lists, &["b", "'c'"]), 1);
    }

    #[test]
    #[should_panic = "two positions"]
    fn a_column_that_shifts_in_one_list_is_rejected() {
        find(&["a, b", "a, NULL, b"].map(Columns::of), &["b"]);
    }

    #[test]
    #[should_panic = "in its place"]
    fn a_column_that_one_list_omits_is_rejected() {
        find(&["a, b", "a"].map(Columns::of), &["b"]);
    }

    #[test]
    #[should_panic = "no list has"]
    fn an_unknown_column_is_rejected() {
        find(&[Columns::of("a, bc")], &["b"]);
    }

    #[test]
    #[should_panic = "name the columns"]
    fn columns_after_a_wildcard_are_rejected() {
        Columns::of("SELECT *, a FROM t");
    }
}
