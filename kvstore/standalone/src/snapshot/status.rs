//! Formats the content of a snapshot like `etcdctl snapshot status`.
//!
//! The hash has 32 bits there, so this prints the first 32 bits of the file's SHA-256.

use landbridge_kvstore_server::backup::BackupFile;

/// An output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Format {
    /// One line, separated by commas.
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

pub(super) fn of(backup: &BackupFile, format: Format) -> String {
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

/// Headers are centered, and values are aligned to the right.
fn table(headers: [&str; 4], row: &[String; 4]) -> String {
    let columns: Vec<(&str, &str, usize)> = headers
        .into_iter()
        .zip(row)
        .map(|(header, value)| (header, value.as_str(), header.len().max(value.len())))
        .collect();
    let line = |cell: &dyn Fn(&(&str, &str, usize)) -> String| {
        columns.iter().map(cell).collect::<String>()
    };
    let border = line(&|(_, _, width)| format!("+{}", "-".repeat(width + 2))) + "+\n";
    let headers = line(&|(header, _, width)| {
        let left = (width - header.len()).div_ceil(2);
        format!("| {:left$}{header:<rest$} ", "", rest = width - left)
    }) + "|\n";
    let values = line(&|(_, value, width)| format!("| {value:>width$} ")) + "|\n";
    format!("{border}{headers}{border}{values}{border}")
}

/// A human-readable size with at least two digits, in units of 1000.
fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    // Bytes in the unit, and the index of the unit.
    let (mut one, mut unit) = (1, 0);
    while bytes / one >= 1000 {
        one *= 1000;
        unit += 1;
    }
    let tenths = (u128::from(bytes) * 10 + u128::from(one) / 2) / u128::from(one);
    match (unit, tenths) {
        (0, _) => format!("{bytes} B"),
        (_, ..100) => format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit]),
        _ => format!("{} {}", (tenths + 5) / 10, UNITS[unit]),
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
