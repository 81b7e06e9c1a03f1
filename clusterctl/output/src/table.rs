//! Renders tables with aligned columns, as `kubectl get` does.

use anstream::adapter::strip_str;
use unicode_width::UnicodeWidthStr;

use crate::print_line;

/// The number of spaces between two table columns.
const GAP: usize = 2;

/// Renders a table. Each column is as wide as its longest value, not counting colour codes.
pub fn table<Row: AsRef<[String]>>(header: &[&str], rows: &[Row]) -> String {
    let header: Vec<String> = header.iter().map(|&title| title.to_owned()).collect();
    let lines = || std::iter::once(&header[..]).chain(rows.iter().map(AsRef::as_ref));

    let widest = |column: usize| {
        lines()
            .filter_map(|line| line.get(column))
            .map(|cell| width(cell))
            .max()
    };
    let widths: Vec<usize> = (0..header.len())
        .map(|column| widest(column).unwrap_or_default())
        .collect();

    let aligned = |line: &[String]| {
        let cells = line.iter().zip(&widths);
        let padded =
            cells.map(|(cell, widest)| format!("{cell}{}", " ".repeat(widest + GAP - width(cell))));
        padded.collect::<String>().trim_end().to_owned()
    };
    lines().map(aligned).collect::<Vec<_>>().join("\n")
}

/// Prints rows under a header.
///
/// # Errors
/// If standard output cannot be written.
pub fn print_table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> anyhow::Result<()> {
    print_line(table(&header, &rows.into_iter().collect::<Vec<_>>()))
}

fn width(cell: &str) -> usize {
    strip_str(cell).to_string().width()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Tone;

    #[test]
    fn columns_are_aligned_without_counting_colours() {
        let row = |state: String, name: &str| [state, name.to_owned()];
        let rows = [
            row(Tone::Good.paint("ok"), "a"),
            row("NotReady".to_owned(), "北"),
            row(String::new(), ""),
        ];
        let text = strip_str(&table(&["STATE", "NAME"], &rows)).to_string();
        assert_eq!(text, "STATE     NAME\nok        a\nNotReady  北\n");
    }
}
