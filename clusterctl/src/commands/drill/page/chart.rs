//! Draws the time series of a failure drill as SVG charts.

use std::fmt::Write as _;
use std::ops::Range;

use askama::Template;

const WIDTH: f64 = 900.0;
const HEIGHT: f64 = 190.0;
/// The left margin, which holds the labels of the y-axis.
const LEFT: f64 = 76.0;
const BOTTOM: f64 = 24.0;
/// The top margin. It holds the "fault" label, which the curves would otherwise hide.
const TOP: f64 = 18.0;
const RIGHT: f64 = 12.0;
/// The number of horizontal grid lines above the zero line.
const GRID: u32 = 2;
/// The maximum number of labeled intervals on the time axis.
const MAX_LABELS: u64 = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Line,
    Area,
}

/// One time series in a chart.
pub(super) struct Series {
    pub(super) name: String,
    /// The CSS class that sets the colour of the series.
    pub(super) class: String,
    pub(super) shape: Shape,
    /// The data points, each as a pair of the milliseconds since the start of the drill and the
    /// value at that time.
    pub(super) values: Vec<(u64, f64)>,
}

/// An SVG time series chart with a legend, as shown in the HTML report of a drill.
#[derive(Template)]
#[template(path = "chart.html")]
pub(super) struct Chart {
    pub(super) title: &'static str,
    pub(super) unit: &'static str,
    /// The series in drawing order. Later series cover earlier series.
    pub(super) series: Vec<Series>,
    /// The period of the fault, in milliseconds since the start of the drill.
    pub(super) fault: Option<Range<u64>>,
    pub(super) end_millis: u64,
}

impl Chart {
    /// Returns the value at the upper end of the y-axis.
    fn top(&self) -> f64 {
        let values = self.series.iter().flat_map(|series| &series.values);
        round_up(values.map(|(_, value)| *value).fold(0.0, f64::max))
    }

    /// Returns the x coordinate and the width of the rectangle that marks the period in which the
    /// drill injected its fault.
    fn fault_span(&self) -> Option<(f64, f64)> {
        let fault = self.fault.as_ref()?;
        let start_x = self.x(fault.start);
        let width = self.x(fault.end) - start_x;
        Some((start_x.round(), width.round()))
    }

    /// Returns the value and the y coordinate of each horizontal grid line.
    fn grid(&self) -> impl Iterator<Item = (f64, f64)> {
        let top = self.top();
        (0..=GRID)
            .map(move |line| top * f64::from(line) / f64::from(GRID))
            .map(move |value| (value, y(value, top)))
    }

    /// Returns the labels of the time axis in seconds, each with its x coordinate.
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

    /// Returns the SVG path data of a series. For a series that is drawn as a filled area, the path
    /// returns to its start along the x-axis.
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

/// Rounds up to 1, 2 or 5 times a power of ten, which keeps axis labels short. Returns at least 1.
fn round_up(value: f64) -> f64 {
    let mut power = 1.0;
    loop {
        let next = [1.0, 2.0, 5.0]
            .into_iter()
            .map(|digit| digit * power)
            .find(|next| *next >= value);
        match next {
            Some(next) if next.is_finite() => return next,
            // Fall back to 1 if rounding up overflows, which cannot happen for a real latency.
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
