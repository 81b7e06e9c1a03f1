//! Reads the annotations that describe a Gateway's clients, and the proxies in front of it.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use landbridge_kvstore_schema::{FrontendSettings, IpPrefix};

use crate::model::annotations::{
    ACCESS_LOG, IDLE_TIMEOUT, PROXY_PROTOCOL, STREAM_TIMEOUT, TRUSTED_HOPS, TRUSTED_PROXIES,
};

const NAMES: [&str; 6] = [
    TRUSTED_PROXIES,
    TRUSTED_HOPS,
    PROXY_PROTOCOL,
    ACCESS_LOG,
    IDLE_TIMEOUT,
    STREAM_TIMEOUT,
];
/// This also covers `trusted-proxy`.
const MAX_TYPO_DISTANCE: usize = 3;
/// Large CDNs publish several hundred ranges.
const MAX_TRUSTED_PROXIES: usize = 1024;
const MAX_TIMEOUT: Duration = Duration::from_hours(24);

/// Returns a Gateway's settings, and a message for each invalid annotation. Such an annotation is ignored,
/// with one exception: if `trusted-proxies` is invalid, misspelt or misplaced, the Gateway trusts no proxy.
///
/// `misplaced` names the annotations that are in the Gateway's metadata instead of in `annotations`.
pub(super) fn frontend_settings(
    annotations: &BTreeMap<String, String>,
    misplaced: &[String],
    defaults: &FrontendSettings,
) -> (FrontendSettings, Vec<String>) {
    let mut settings = defaults.clone();
    let mut problems = Vec::new();

    for (name, text) in annotations {
        if let Some(meant) = misspelt(name) {
            // Without its list of proxies, a Gateway would trust everyone.
            if meant == TRUSTED_PROXIES {
                settings.trusted_proxies.get_or_insert_default();
            }
            problems.push(format!("annotation {name} is unknown, use {meant}"));
        } else if let Err(advice) = apply(&mut settings, name, text.trim()) {
            problems.push(format!(
                "annotation {name} has the invalid value \"{text:.64}\"; {advice}"
            ));
        }
    }

    if misplaced.iter().any(|name| name == TRUSTED_PROXIES) {
        settings.trusted_proxies.get_or_insert_default();
    }
    if let Some((first, others)) = misplaced.split_first() {
        let names = match others.len() {
            0 => first.clone(),
            count => format!("{first} and {count} more"),
        };
        problems.push(format!(
            "annotations in metadata have no effect; move {names} to spec.infrastructure.annotations"
        ));
    }
    (settings, problems)
}

/// Returns the annotation that an unknown one resembles.
fn misspelt(name: &str) -> Option<&'static str> {
    if NAMES.contains(&name) {
        return None;
    }

    // The lengths are compared first, because computing the edit distance takes quadratic time.
    NAMES.into_iter().find(|known| {
        known.len().abs_diff(name.len()) <= MAX_TYPO_DISTANCE
            && strsim::osa_distance(known, name) <= MAX_TYPO_DISTANCE
    })
}

fn apply(settings: &mut FrontendSettings, name: &str, text: &str) -> Result<(), String> {
    match name {
        TRUSTED_HOPS => settings.trusted_hops = hops(text)?,
        PROXY_PROTOCOL => settings.has_proxy_protocol = switch(text)?,
        ACCESS_LOG => settings.has_access_log = switch(text)?,
        IDLE_TIMEOUT => settings.idle_timeout_seconds = Some(seconds(text)?),
        STREAM_TIMEOUT => settings.stream_timeout_seconds = Some(seconds(text)?),
        TRUSTED_PROXIES => {
            settings.trusted_proxies = Some(BTreeSet::new());
            settings.trusted_proxies = Some(cidrs(text)?);
        }
        _ => {}
    }
    Ok(())
}

fn hops(text: &str) -> Result<u8, String> {
    let max = FrontendSettings::MAX_TRUSTED_HOPS;
    let hops = text.parse().ok().filter(|hops| *hops <= max);
    hops.ok_or_else(|| format!("use 0 to {max}"))
}

fn switch(text: &str) -> Result<bool, String> {
    let value = text.to_ascii_lowercase().parse();
    value.map_err(|_| "use \"true\" or \"false\"".to_owned())
}

fn seconds(text: &str) -> Result<NonZeroU32, String> {
    let duration = humantime::parse_duration(text).ok();
    duration
        .filter(|duration| *duration <= MAX_TIMEOUT)
        .and_then(|duration| NonZeroU32::new(duration.as_secs().try_into().ok()?))
        .ok_or_else(|| "use a duration from 1s to 24h".to_owned())
}

fn cidrs(text: &str) -> Result<BTreeSet<IpPrefix>, String> {
    let parse = |part: &str| {
        let part = part.trim();
        part.parse()
            .ok()
            .or_else(|| part.parse().ok().map(IpPrefix::host))
    };
    let cidrs: Option<BTreeSet<_>> = text.split(',').map(parse).collect();

    cidrs.filter(|cidrs| cidrs.len() <= MAX_TRUSTED_PROXIES).ok_or_else(|| {
        format!("no proxy is trusted until it has up to {MAX_TRUSTED_PROXIES} CIDRs, separated by commas")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, text: &str) -> (FrontendSettings, Vec<String>) {
        let annotations = [(name.to_owned(), text.to_owned())].into();
        frontend_settings(&annotations, &[], &FrontendSettings::default())
    }

    #[test]
    fn each_annotation_takes_effect_or_is_reported() {
        let cases = [
            (TRUSTED_HOPS, "2", "17"),
            (PROXY_PROTOCOL, "True", "v2"),
            (ACCESS_LOG, "true", ""),
            (IDLE_TIMEOUT, "10m", "600"),
            (STREAM_TIMEOUT, "1h", "500ms"),
        ];

        for (name, valid, invalid) in cases {
            assert_ne!(read(name, valid).0, FrontendSettings::default(), "{name}");

            let (settings, problems) = read(name, invalid);
            assert_eq!(settings, FrontendSettings::default(), "{name}");
            assert!(problems[0].contains(name));
        }
    }

    #[test]
    fn an_invalid_list_of_proxies_trusts_nobody() {
        let proxy = "192.0.2.1".parse().unwrap();

        assert!(
            read(TRUSTED_PROXIES, "192.0.2.0/24, 2001:db8::1")
                .0
                .trusts(proxy)
        );
        assert!(!read(TRUSTED_PROXIES, "192.0.2.0/24, typo").0.trusts(proxy));

        let (settings, problems) = read("landbridge.io/trusted-proxy", "198.51.100.0/24");
        assert!(!settings.trusts(proxy));
        assert!(problems[0].ends_with(TRUSTED_PROXIES), "{problems:?}");
    }
}
