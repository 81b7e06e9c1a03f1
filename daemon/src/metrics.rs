//! Metrics in the `OpenMetrics` text format.

use std::fmt;
use std::ops::RangeInclusive;

use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
pub use prometheus_client::{collector, encoding, metrics, registry::Registry, registry::Unit};

/// Creates a registry with `landbridge_build_info`.
///
/// `component` is the last part of the program's name, such as `agent`.
pub fn registry(component: &'static str, version: &'static str) -> Registry {
    let mut registry = Registry::default();
    let build = Info::new([("component", component), ("version", version)]);
    registry.register("landbridge_build", "Version of the running program", build);
    registry
}

/// Encodes a metric with one sample per label set. Writes nothing if there are no samples.
///
/// # Errors
/// If the encoder fails.
pub fn encode_samples<const LABELS: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    unit: Option<&Unit>,
    samples: impl IntoIterator<Item = ([(&'static str, String); LABELS], impl EncodeMetric)>,
) -> fmt::Result {
    let mut samples = samples.into_iter().peekable();
    let Some((_, first)) = samples.peek() else {
        return Ok(());
    };

    // Append a full stop to the help text, as the Prometheus registry does for registered metrics.
    let mut metric =
        encoder.encode_descriptor(name, &format!("{help}."), unit, first.metric_type())?;
    for (labels, sample) in samples {
        if LABELS == 0 {
            return sample.encode(metric);
        }
        sample.encode(metric.encode_family(&labels)?)?;
    }
    Ok(())
}

/// Encodes the start and expiry times of each named certificate, in seconds since 1970.
///
/// # Errors
/// If the encoder fails.
pub fn encode_certificates(
    encoder: &mut DescriptorEncoder<'_>,
    certificates: &[(String, RangeInclusive<i64>)],
) -> fmt::Result {
    type Bound = fn(&RangeInclusive<i64>) -> &i64;
    let bounds: [(&str, &str, Bound); 2] = [
        (
            "landbridge_cert_start_timestamp",
            "Begin",
            RangeInclusive::start,
        ),
        (
            "landbridge_cert_expiry_timestamp",
            "End",
            RangeInclusive::end,
        ),
    ];

    for (name, bound_name, bound) in bounds {
        let samples = certificates.iter().map(|(name, validity)| {
            (
                [("certificate", name.clone())],
                ConstGauge::new(*bound(validity)),
            )
        });
        let help = format!("{bound_name} of the validity of a certificate, in seconds since 1970");
        encode_samples(encoder, name, &help, Some(&Unit::Seconds), samples)?;
    }
    Ok(())
}

pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Encodes the current values of all metrics in the `OpenMetrics` text format.
pub(crate) fn render(registry: &Registry) -> String {
    let mut text = String::new();
    encode(&mut text, registry).expect("writing to a string cannot fail");
    text
}
