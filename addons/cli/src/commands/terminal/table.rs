//! Formatting tables.

use comfy_table::{CellAlignment, ColumnConstraint, Table, presets};

use super::escape;

/// Formats a table, right-aligning the columns whose indexes are in `numbers`. Returns the `none`
/// message if there are no rows.
pub(crate) fn table<const N: usize>(
    headings: [&str; N],
    numbers: &[usize],
    rows: Vec<[String; N]>,
    none: &str,
) -> String {
    sparse_table(headings, numbers, &[], rows, none)
}

/// Like [`table`], but hides any `optional` column that is empty in every row.
///
/// Scripts parse these tables, so a new column goes last and is never optional.
pub(crate) fn sparse_table<const N: usize>(
    headings: [&str; N],
    numbers: &[usize],
    optional: &[usize],
    rows: Vec<[String; N]>,
    none: &str,
) -> String {
    if rows.is_empty() {
        return none.to_owned();
    }
    let mut hidden = optional.to_vec();
    hidden.retain(|column| rows.iter().all(|row| row[*column].is_empty()));
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(headings.map(str::to_uppercase));
    table.add_rows(rows.into_iter().map(|row| row.map(|cell| escape(&cell))));
    for column in table.column_iter_mut().enumerate() {
        let (index, column) = column;
        column.set_padding((0, 2));
        if hidden.contains(&index) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
        if numbers.contains(&index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    let lines = table.to_string();
    let lines: Vec<_> = lines.lines().map(str::trim_end).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_aligned_and_show_control_characters() {
        let rows = vec![
            ["a\u{1b}[2J".to_owned(), "7".to_owned()],
            ["b".to_owned(), "10".to_owned()],
        ];
        let shown = table(["name", "jobs"], &[1], rows, "none");
        assert_eq!(
            shown,
            "NAME        JOBS\na\\u{1b}[2J     7\nb             10"
        );
        assert_eq!(table(["name"], &[], Vec::new(), "none"), "none");
    }
}
