//! Progress bars for long waits.

use std::sync::LazyLock;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};

/// How often a progress bar is redrawn to update the elapsed time.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// A progress bar on standard error, shown only on a terminal and removed on drop. Printed lines
/// appear above the bar.
#[derive(Debug)]
pub struct Progress(ProgressBar);

impl Progress {
    /// Starts an empty progress bar with a label such as `draining`.
    pub fn start(label: &'static str) -> Self {
        let style = ProgressStyle::with_template("{msg} [{bar:30}] {percent:>3} %  {elapsed}");
        let style = style
            .unwrap_or_else(|_| ProgressStyle::default_bar())
            .progress_chars("=> ");
        let bar = BARS.add(
            ProgressBar::new(1)
                .with_style(style)
                .with_message(label)
                .with_finish(ProgressFinish::AndClear),
        );
        bar.enable_steady_tick(TICK_INTERVAL);
        Self(bar)
    }

    /// Fills the bar to `done` of `total` steps.
    pub fn set(&self, done: u64, total: u64) {
        self.0.update(|state| {
            state.set_len(total.max(1));
            state.set_pos(done);
        });
    }
}

/// Hides all progress bars while `print` writes to the terminal.
pub(crate) fn above_bars<T>(print: impl FnOnce() -> T) -> T {
    BARS.suspend(print)
}
