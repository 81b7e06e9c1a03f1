//! Draws the ratios of `docs/benchmarks.md` as bars.

use std::fmt::Write as _;

const ROW_HEIGHT: usize = 30;
/// The position of the ratio 1, and the distance to the ratio 2.
const EVEN: f64 = 520.0;
const DOUBLING: f64 = 90.0;

/// Returns an SVG picture of the first table. The scale is logarithmic, so that twice as good and half as good are equally long.
pub(super) fn ratios(page: &str) -> String {
    let table = page
        .lines()
        .skip_while(|line| !line.starts_with("|---"))
        .skip(1);
    let rows: Vec<Vec<&str>> = table
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.split('|').map(str::trim).collect())
        .collect();
    let height = (rows.len() + 2) * ROW_HEIGHT;
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 860 {height}" font-family="sans-serif" font-size="13" fill="#1c2024">
<rect width="860" height="{height}" rx="6" fill="#fff"/>
<text x="{EVEN}" dx="-8" y="24" text-anchor="end" fill="#60646c">← the peer is better</text>
<text x="{EVEN}" dx="8" y="24" fill="#60646c">Landbridge is better →</text>
"##
    );
    for (number, row) in rows.iter().enumerate() {
        let [_, what, peer, _, _, ratio, ..] = row[..] else {
            panic!("{row:?}")
        };
        let length = ratio.parse::<f64>().unwrap().log2() * DOUBLING;
        let (y, x, width) = (
            (number + 2) * ROW_HEIGHT - 6,
            EVEN + length.min(0.0),
            length.abs(),
        );
        let colour = if length < 0.0 { "#f5a623" } else { "#3e63dd" };
        writeln!(
            svg,
            r##"<text x="16" y="{y}">{what}</text><text x="280" y="{y}" fill="#60646c">{peer}</text>
<rect x="{x:.0}" y="{}" width="{width:.0}" height="18" fill="{colour}"/><text x="{:.0}" dx="8" y="{y}">{ratio} ×</text>"##,
            y - 14,
            x + width
        )
        .unwrap();
    }
    format!(
        "{svg}<path d=\"M{EVEN} 12V{}\" stroke=\"#60646c\"/>\n</svg>\n",
        height - 18
    )
}
