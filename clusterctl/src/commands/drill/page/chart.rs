//! Curves over the time of a drill, as SVG.

use std::fmt::Write as _;

use super::html;

const WIDTH: f64 = 900.0;
const HEIGHT: f64 = 190.0;
/// Space for the labels.
const LEFT: f64 = 48.0;
const BOTTOM: f64 = 24.0;
/// With room for the label of the fault: the curves would hide it.
const TOP: f64 = 18.0;
const RIGHT: f64 = 12.0;
/// Lines across a chart.
const GRID: u32 = 2;
/// Labels below a chart, at most.
const MAX_LABELS: u64 = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Line,
    Area,
}

/// Values over time.
pub(super) struct Series {
    pub(super) name: String,
    /// Class of the style, which has the colour.
    pub(super) class: String,
    pub(super) shape: Shape,
    /// Milliseconds since the start, and the value.
    pub(super) values: Vec<(u64, f64)>,
}

/// One chart with a legend.
pub(super) struct Chart {
    pub(super) title: &'static str,
    pub(super) unit: &'static str,
    /// Later ones cover earlier ones.
    pub(super) series: Vec<Series>,
    /// Start and end of the fault.
    pub(super) fault: Option<(u64, u64)>,
    pub(super) end_millis: u64,
}

impl Chart {
    pub(super) fn svg(&self) -> String {
        let values = self.series.iter().flat_map(|series| &series.values);
        let top = round_up(values.map(|(_, value)| *value).fold(0.0, f64::max));
        let mut svg = format!(
            "<figure><h2>{title}</h2><svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" aria-label=\"{title} in {unit}\">",
            title = self.title,
            unit = self.unit
        );
        for series in &self.series {
            let path = self.path(series, top);
            let shape = if series.shape == Shape::Line { "line" } else { "area" };
            let _ = write!(svg, "<path class=\"series {shape} {}\" d=\"{path}\"/>", series.class);
        }
        if let Some((start, end)) = self.fault {
            let (start, end) = (self.x(start), self.x(end));
            let (width, height) = (end - start, HEIGHT - TOP - BOTTOM);
            let _ = write!(
                svg,
                "<rect class=\"fault\" x=\"{start:.1}\" y=\"{TOP}\" width=\"{width:.1}\" height=\"{height}\"/>\
                 <text x=\"{:.1}\" y=\"{:.1}\">fault</text>",
                start + 4.0,
                TOP - 5.0
            );
        }
        self.draw_axes(&mut svg, top);
        svg.push_str("</svg><figcaption class=\"legend\">");
        for series in self.series.iter().rev() {
            let _ = write!(svg, "<span><i class=\"{}\"></i>{}</span>", series.class, html(&series.name));
        }
        svg.push_str("</figcaption></figure>\n");
        svg
    }

    fn draw_axes(&self, svg: &mut String, top: f64) {
        for line in 0..=GRID {
            let value = top * f64::from(line) / f64::from(GRID);
            let at = y(value, top);
            let _ = write!(
                svg,
                "<path class=\"grid\" d=\"M{LEFT} {at:.1}H{}\"/><text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{value} {}</text>",
                WIDTH - RIGHT,
                LEFT - 6.0,
                at + 4.0,
                self.unit
            );
        }
        let steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600];
        let seconds = self.end_millis / 1000;
        let step = steps.into_iter().find(|step| seconds / step <= MAX_LABELS).unwrap_or(7200);
        for second in (0..=seconds).step_by(usize::try_from(step).unwrap_or(1)) {
            let at = self.x(second * 1000);
            let _ = write!(
                svg,
                "<text x=\"{at:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{second} s</text>",
                HEIGHT - 6.0
            );
        }
    }

    #[expect(clippy::cast_precision_loss, reason = "a drill takes hours at most")]
    fn x(&self, millis: u64) -> f64 {
        LEFT + (WIDTH - LEFT - RIGHT) * millis as f64 / self.end_millis.max(1) as f64
    }

    fn path(&self, series: &Series, top: f64) -> String {
        let mut path = String::new();
        for (millis, value) in &series.values {
            let command = if path.is_empty() { 'M' } else { 'L' };
            let _ = write!(path, "{command}{:.1} {:.1}", self.x(*millis), y(*value, top));
        }
        if let (Shape::Area, Some((first, _)), Some((last, _))) =
            (series.shape, series.values.first(), series.values.last())
        {
            let bottom = y(0.0, top);
            let _ = write!(path, "L{:.1} {bottom:.1}L{:.1} {bottom:.1}Z", self.x(*last), self.x(*first));
        }
        path
    }
}

fn y(value: f64, top: f64) -> f64 {
    let bottom = HEIGHT - BOTTOM;
    bottom - (bottom - TOP) * value / top
}

/// Returns the next 1, 2 or 5 with zeros, so that labels are short. At least 1.
fn round_up(value: f64) -> f64 {
    let mut power = 1.0;
    loop {
        let next = [1.0, 2.0, 5.0].into_iter().map(|digit| digit * power).find(|next| *next >= value);
        match next {
            Some(next) if next.is_finite() => return next,
            // No latency is that long.
            Some(_) => return 1.0,
            None => power *= 10.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_axis_ends_with_a_round_number() {
        let rounded = [0.0, 0.3, 1.5, 3.0, 5.1, 100.0, 101.0, f64::INFINITY].map(round_up);
        assert_eq!(format!("{rounded:?}"), "[1.0, 1.0, 2.0, 5.0, 10.0, 100.0, 200.0, 1.0]");
    }

    #[test]
    fn curves_stay_in_the_chart() {
        let series = Series {
            name: "a".to_owned(),
            class: "c0".to_owned(),
            shape: Shape::Area,
            values: vec![(0, 0.0), (500, 50.0), (1000, 100.0)],
        };
        let chart = Chart { title: "Shares", unit: "%", series: Vec::new(), fault: None, end_millis: 1000 };
        assert_eq!(chart.path(&series, 100.0), "M48.0 166.0L468.0 92.0L888.0 18.0L888.0 166.0L48.0 166.0Z");
    }
}
