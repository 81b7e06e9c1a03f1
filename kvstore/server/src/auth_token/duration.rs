//! Parses durations as Go does.

use std::time::Duration;

/// Parses a duration such as `10m` or `1h30m`. Returns `None` if it is invalid or negative.
pub(super) fn parse(text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 7] = [
        ("ns", 1e-9),
        ("us", 1e-6),
        ("µs", 1e-6),
        ("ms", 1e-3),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
    ];

    if text == "0" {
        return Some(Duration::ZERO);
    }

    let mut rest = text;
    let mut seconds = 0.0;
    // Each iteration consumes one number and its unit. At least one such pair is required.
    loop {
        let number_len = rest.find(|letter: char| !letter.is_ascii_digit() && letter != '.')?;
        let (number, after_number) = rest.split_at(number_len);
        let unit_len = after_number
            .find(|letter: char| letter.is_ascii_digit() || letter == '.')
            .unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit_len);

        let (_, unit_seconds) = UNITS.iter().find(|(name, _)| *name == unit)?;
        seconds += number.parse::<f64>().ok()? * unit_seconds;
        rest = after_unit;
        if rest.is_empty() {
            break;
        }
    }
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        assert_eq!(parse("10m"), Some(Duration::from_mins(10)));
        assert_eq!(parse("1h30m"), Some(Duration::from_mins(90)));
        assert_eq!(parse("1.5s"), Some(Duration::from_millis(1500)));
        assert_eq!(parse("0"), Some(Duration::ZERO));
        assert_eq!(parse("0s"), Some(Duration::ZERO));
        for invalid in ["", "10", "m", "10x", "-1s", "1s2"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
