//! Formats the timestamps stored in heartbeat keys and in the keys that mark a completed sync.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Last second of the year 9999, the latest time that RFC 3339 can express.
const LAST_SECOND: u64 = 253_402_300_799;

/// Formats `time` in UTC with a resolution of seconds: `2026-10-01T08:00:00Z` (RFC 3339 section 5.6).
///
/// Readers only check that a sync marker exists and that a heartbeat changes (Cilium
/// `pkg/kvstore`). Times before 1970 and after 9999 are clamped to that range.
pub fn rfc3339(time: SystemTime) -> String {
    let time = time.clamp(UNIX_EPOCH, UNIX_EPOCH + Duration::from_secs(LAST_SECOND));
    humantime::format_rfc3339_seconds(time).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> String {
        rfc3339(UNIX_EPOCH + Duration::from_secs(seconds))
    }

    #[test]
    fn times_are_in_utc() {
        assert_eq!(at(0), "1970-01-01T00:00:00Z");
        assert_eq!(at(1_790_856_000), "2026-10-01T12:00:00Z");
        // The example of RFC 3339 section 5.8, without its fraction.
        assert_eq!(at(482_196_050), "1985-04-12T23:20:50Z");
    }

    #[test]
    fn leap_days_follow_the_gregorian_calendar() {
        assert_eq!(at(951_782_400), "2000-02-29T00:00:00Z");
        assert_eq!(at(951_868_800), "2000-03-01T00:00:00Z");
        assert_eq!(at(4_107_456_000), "2100-02-28T00:00:00Z");
        assert_eq!(at(4_107_542_400), "2100-03-01T00:00:00Z");
    }

    #[test]
    fn times_out_of_range_are_clamped() {
        assert_eq!(
            rfc3339(UNIX_EPOCH - Duration::from_secs(1)),
            "1970-01-01T00:00:00Z"
        );
        assert_eq!(at(LAST_SECOND + 1), "9999-12-31T23:59:59Z");
    }
}
