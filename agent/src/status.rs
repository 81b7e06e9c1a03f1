//! What the agent says about itself: its report in the store, metrics, and warnings about full maps.

pub(crate) mod crashes;
pub(crate) mod map_pressure;
pub(crate) mod metrics;
pub(crate) mod report;
