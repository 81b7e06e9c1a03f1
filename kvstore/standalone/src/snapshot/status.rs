//! Formats the content of a snapshot like `etcdctl snapshot status`.
//!
//! etcdctl prints a 32-bit hash, so this module prints the first 32 bits of the file's SHA-256.

use std::fmt::Write;

use landbridge_kvstore_server::backup::BackupFile;

/// The output format of `snapshot status`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Format {
    /// Prints the values on one line, separated by commas.
    #[default]
    Simple,
    Table,
    Json,
}

impl Format {
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "simple" => Some(Self::Simple),
            "table" => Some(Self::Table),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}

pub(super) fn render(backup: &BackupFile, format: Format) -> String {
    let [a, b, c, d, ..] = backup.hash;
    text(
        u32::from_be_bytes([a, b, c, d]),
        backup.revision,
        backup.keys,
        backup.size_bytes,
        format,
    )
}

fn text(hash: u32, revision: i64, keys: u64, bytes: u64, format: Format) -> String {
    let row = [
        format!("{hash:x}"),
        revision.to_string(),
        keys.to_string(),
        size(bytes),
    ];
    match format {
        Format::Simple => row.join(", ") + "\n",
        Format::Table => table(["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"], &row),
        Format::Json => {
            format!(
                "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{keys},\"totalSize\":{bytes}}}\n"
            )
        }
    }
}

/// Formats a one-row table with centered headers and right-aligned values.
fn table(headers: [&str; 4], row: &[String; 4]) -> String {
    let mut border = String::new();
    let mut header_line = String::new();
    let mut value_line = String::new();
    for (header, value) in headers.into_iter().zip(row) {
        let width = header.len().max(value.len());
        let padding = (width - header.len()).div_ceil(2);
        let remaining_width = width - padding;

        // Writing to a string cannot fail.
        let _ = write!(border, "+{}", "-".repeat(width + 2));
        let _ = write!(header_line, "| {:padding$}{header:<remaining_width$} ", "");
        let _ = write!(value_line, "| {value:>width$} ");
    }

    format!("{border}+\n{header_line}|\n{border}+\n{value_line}|\n{border}+\n")
}

/// Formats a number of bytes as a human-readable size with at least two digits, in units of 1000.
fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];

    let mut unit_bytes = 1;
    let mut unit_index = 0;
    while bytes / unit_bytes >= 1000 {
        unit_bytes *= 1000;
        unit_index += 1;
    }

    let tenths = (u128::from(bytes) * 10 + u128::from(unit_bytes) / 2) / u128::from(unit_bytes);
    match (unit_index, tenths) {
        (0, _) => format!("{bytes} B"),
        (_, ..100) => format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit_index]),
        _ => format!("{} {}", (tenths + 5) / 10, UNITS[unit_index]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Expected output from etcdctl 3.4 and 3.5.
    #[test]
    fn formats_match_etcdctl() {
        let text = |format| text(0x007e_f846, 485_261, 11_642, 94_208_032, format);
        assert_eq!(text(Format::Simple), "7ef846, 485261, 11642, 94 MB\n");
        assert_eq!(
            text(Format::Json),
            "{\"hash\":8321094,\"revision\":485261,\"totalKey\":11642,\"totalSize\":94208032}\n"
        );
        let table = "\
+--------+----------+------------+------------+
|  HASH  | REVISION | TOTAL KEYS | TOTAL SIZE |
+--------+----------+------------+------------+
| 7ef846 |   485261 |      11642 |      94 MB |
+--------+----------+------------+------------+
";
        assert_eq!(text(Format::Table), table);
    }

    #[test]
    fn sizes_are_human_readable() {
        for (bytes, text) in [
            (0, "0 B"),
            (999, "999 B"),
            (1_056, "1.1 kB"),
            (9_999, "10 kB"),
            (94_550, "95 kB"),
        ] {
            assert_eq!(size(bytes), text);
        }
        assert_eq!(size(u64::MAX), "18 EB");
    }
}
