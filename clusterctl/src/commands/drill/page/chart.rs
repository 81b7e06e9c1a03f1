//! Curves over the time of a drill, as SVG.

use std::fmt::Write as _;

use askama::Template;

const WIDTH: f64 = 900.0;
const HEIGHT: f64 = 190.0;
/// Space for the labels.
const LEFT: f64 = 76.0;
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
#[derive(Template)]
#[template(path = "chart.html")]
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
    /// The value at the upper end of the axis.
    fn top(&self) -> f64 {
        let values = self.series.iter().flat_map(|series| &series.values);
        round_up(values.map(|(_, value)| *value).fold(0.0, f64::max))
    }

    /// The position and the width of the fault.
    fn fault_span(&self) -> Option<(f64, f64)> {
        self.fault
            .map(|(start, end)| (self.x(start).round(), (self.x(end) - self.x(start)).round()))
    }

    /// The value and the position of each line across the chart.
    fn grid(&self) -> impl Iterator<Item = (f64, f64)> {
        let top = self.top();
        (0..=GRID)
            .map(move |line| top * f64::from(line) / f64::from(GRID))
            .map(move |value| (value, y(value, top)))
    }

    /// The labels below the chart, with their positions.
    fn seconds(&self) -> impl Iterator<Item = (u64, f64)> {
        let steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600];
        let seconds = self.end_millis / 1000;
        let step = steps
            .into_iter()
            .find(|step| seconds / step <= MAX_LABELS)
            .unwrap_or(7200);
        (0..=seconds / step)
            .map(move |number| (number * step, self.x(number * step * 1000).round()))
    }

    #[expect(clippy::cast_precision_loss, reason = "a drill takes hours at most")]
    fn x(&self, millis: u64) -> f64 {
        LEFT + (WIDTH - LEFT - RIGHT) * millis as f64 / self.end_millis.max(1) as f64
    }

    fn path(&self, series: &Series, top: f64) -> String {
        let mut path = String::new();
        for (millis, value) in &series.values {
            let command = if path.is_empty() { 'M' } else { 'L' };
            let _ = write!(
                path,
                "{command}{:.1} {:.1}",
                self.x(*millis),
                y(*value, top)
            );
        }
        if let (Shape::Area, Some((first, _)), Some((last, _))) =
            (series.shape, series.values.first(), series.values.last())
        {
            let bottom = y(0.0, top);
            let _ = write!(
                path,
                "L{:.1} {bottom:.1}L{:.1} {bottom:.1}Z",
                self.x(*last),
                self.x(*first)
            );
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
        let next = [1.0, 2.0, 5.0]
            .into_iter()
            .map(|digit| digit * power)
            .find(|next| *next >= value);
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
        assert_eq!(
            format!("{rounded:?}"),
            "[1.0, 1.0, 2.0, 5.0, 10.0, 100.0, 200.0, 1.0]"
        );
    }

    #[test]
    fn curves_stay_in_the_chart() {
        let series = Series {
            name: "a".to_owned(),
            class: "c0".to_owned(),
            shape: Shape::Area,
            values: vec![(0, 0.0), (500, 50.0), (1000, 100.0)],
        };
        let chart = Chart {
            title: "Shares",
            unit: "%",
            series: Vec::new(),
            fault: None,
            end_millis: 1000,
        };
        assert_eq!(
            chart.path(&series, 100.0),
            "M76.0 166.0L482.0 92.0L888.0 18.0L888.0 166.0L76.0 166.0Z"
        );
    }
}
