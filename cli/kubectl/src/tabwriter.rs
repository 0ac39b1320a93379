//! Aligns columns like Go's `text/tabwriter`: cells end with a tab, and a column is a block of consecutive lines with
//! such a cell.

use crate::terminal_text::escape;

/// Widths of columns.
#[derive(Clone, Copy, Debug)]
pub struct TabwriterOptions {
    /// Minimum width of a column, including padding.
    pub minimum: usize,
    /// Number of blanks after the widest cell.
    pub padding: usize,
}

/// Options for tables, as in `get`.
pub const TABLE: TabwriterOptions = TabwriterOptions {
    minimum: 6,
    padding: 3,
};
/// Options for `describe`.
pub const DESCRIPTION: TabwriterOptions = TabwriterOptions {
    minimum: 0,
    padding: 2,
};

/// Aligns lines whose cells are separated by tabs. Other control characters are escaped.
pub fn align(text: &str, options: TabwriterOptions) -> String {
    let text = text.replace("\r\n", "\n");
    let text = escape(&text);
    let lines: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split('\t').collect())
        .collect();
    let mut out = String::with_capacity(text.len() * 2);
    align_block(&lines, options, &mut Vec::new(), &mut out);
    out
}

/// Aligns lines that share the columns in `widths`. Consecutive lines with one more column share that column's width,
/// too.
fn align_block(
    lines: &[Vec<&str>],
    options: TabwriterOptions,
    widths: &mut Vec<usize>,
    out: &mut String,
) {
    let column = widths.len();
    let has_cell = |line: &Vec<&str>| column + 1 < line.len();
    let mut rest = lines;
    while !rest.is_empty() {
        let without = rest.iter().take_while(|line| !has_cell(line)).count();
        let (lines_without, rest_with) = rest.split_at(without);
        lines_without
            .iter()
            .for_each(|line| write_line(line, widths, out));
        let with = rest_with.iter().take_while(|line| has_cell(line)).count();
        let (lines_with, remaining) = rest_with.split_at(with);
        if !lines_with.is_empty() {
            let cells = lines_with.iter().filter_map(|line| line.get(column));
            let widest = cells
                .map(|cell| width(cell) + options.padding)
                .max()
                .unwrap_or(0);
            widths.push(widest.max(options.minimum));
            align_block(lines_with, options, widths, out);
            widths.pop();
        }
        rest = remaining;
    }
}

/// Writes a line, with all cells but the last padded to the width of their column.
pub(crate) fn write_line(cells: &[&str], widths: &[usize], out: &mut String) {
    for (at, cell) in cells.iter().enumerate() {
        out.push_str(cell);
        if at + 1 < cells.len() {
            let column = widths.get(at).copied().unwrap_or(0);
            out.extend(std::iter::repeat_n(' ', column.saturating_sub(width(cell))));
        }
    }
    out.push('\n');
}

/// Returns the width of text on a terminal, assuming one column per character.
pub fn width(text: &str) -> usize {
    text.chars().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_lines_share_column_widths() {
        let text =
            "Name:\tweb\nNamespace:\tdefault\nLabels:\t<none>\n  a\tb\tc\n  long one\tx\ty\nend\n";
        let expected = "Name:       web\nNamespace:  default\nLabels:     <none>\n  a         b  c\n  long one  x  y\nend\n";
        assert_eq!(align(text, DESCRIPTION), expected);
        assert_eq!(align("A\tB\n\nx\tyy\n", TABLE), "A     B\n\nx     yy\n");
        assert_eq!(align("", TABLE), "");
    }

    #[test]
    fn control_characters_are_escaped_before_widths_are_measured() {
        assert_eq!(
            align("\x1b[2J\ta\r\u{9b}\nb\tc\n", TABLE),
            "^[[2J   a\\r\\u009b\nb       c\n"
        );
    }
}
