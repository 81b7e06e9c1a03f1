//! The one threshold at which all limits are reported, so that operators can act before they apply.

/// How much of a limit is in use. Both fields have the same unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub used: usize,
    pub capacity: usize,
}

impl Usage {
    /// Whether more than 80 % are in use. The chart's alerts have the same threshold.
    pub const fn is_nearly_full(self) -> bool {
        self.used.saturating_mul(5) > self.capacity.saturating_mul(4)
    }

    /// Returns the share that is in use, which is 1 at the limit.
    #[expect(clippy::cast_precision_loss, reason = "all limits are below 2^52")]
    pub fn ratio(self) -> f64 {
        self.used as f64 / self.capacity.max(1) as f64
    }
}
