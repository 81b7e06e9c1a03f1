//! Validates `CiliumBGPPeerConfig`.

use std::num::NonZeroU16;
use std::ops::RangeInclusive;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{BgpPeerConfig, BgpTransport};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{Parts, PeerConfig, reference, spec_path};
use crate::model::annotations::BFD;
use crate::model::fields::{FieldError, FieldPath, Warnings};
use crate::model::policy::LabelSelector;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PeerConfigSpec {
    #[serde(default)]
    transport: Transport,
    #[serde(default)]
    timers: Timers,
    auth_secret_ref: Option<String>,
    graceful_restart: Option<GracefulRestart>,
    /// Nodes send with a TTL of 255, so that routers can also use TTL security (RFC 5082).
    ebgp_multihop: Option<u8>,
    #[serde(default)]
    families: Vec<Family>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Transport {
    peer_port: Option<NonZeroU16>,
    source_interface: Option<String>,
    /// Only version v2alpha1 has this field, and Cilium ignores it too.
    #[serde(rename = "localPort")]
    _local_port: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Timers {
    /// Nodes always retry within seconds, so that a restart ends before the routes expire.
    #[serde(rename = "connectRetryTimeSeconds")]
    _connect_retry: Option<IgnoredAny>,
    #[serde(rename = "holdTimeSeconds")]
    hold: Option<u16>,
    #[serde(rename = "keepAliveTimeSeconds")]
    keepalive: Option<NonZeroU16>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GracefulRestart {
    enabled: bool,
    restart_time_seconds: Option<u16>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Family {
    afi: String,
    safi: String,
    advertisements: Option<LabelSelector>,
}

impl PeerConfig {
    /// Reads a `CiliumBGPPeerConfig`. Unlike in Cilium, graceful restart is on unless the object
    /// turns it off.
    ///
    /// # Errors
    /// [`FieldError`] if any field is invalid. An unsupported address family is only a warning.
    pub fn from_kubernetes(object: &Value, warnings: &mut Warnings) -> Result<Self, FieldError> {
        let Parts::<PeerConfigSpec> {
            name,
            metadata,
            spec,
        } = Parts::read(object)?;

        let mut record = BgpPeerConfig {
            transport: spec.read_transport()?,
            bfd_interval_ms: read_bfd_interval(&metadata)?,
            ..BgpPeerConfig::default()
        };
        if record.bfd_interval_ms.is_some() && spec.ebgp_multihop.is_some_and(|hops| hops > 1) {
            let message = format!(
                "BFD needs a directly connected router, remove this field or the annotation {BFD}"
            );
            return Err(spec_path().field("ebgpMultihop").error(message));
        }

        for (index, family) in spec.families.iter().enumerate() {
            let path = spec_path().field("families").index(index);
            let selector = family
                .advertisements
                .as_ref()
                .map(|selector| selector.read_for_objects(&path.field("advertisements")))
                .transpose()?;

            match (family.afi.as_str(), family.safi.as_str()) {
                ("ipv4", "unicast") => record.ipv4_advertisements = selector,
                ("ipv6", "unicast") => record.ipv6_advertisements = selector,
                (afi, safi) => warnings.push(path.error(format!(
                    "the family {afi:?} {safi:?} is not supported, use ipv4 or ipv6 with unicast"
                ))),
            }
        }

        let secret_path = spec_path().field("authSecretRef");
        let password_secret = spec
            .auth_secret_ref
            .map(|secret| reference(&secret_path, &secret));
        Ok(Self {
            name,
            record,
            password_secret: password_secret.transpose()?,
        })
    }
}

impl PeerConfigSpec {
    fn read_transport(&self) -> Result<BgpTransport, FieldError> {
        let defaults = BgpTransport::default();

        let hold_seconds = self.timers.hold.unwrap_or(defaults.hold_seconds);
        let hold_path = spec_path().field("timers").field("holdTimeSeconds");
        check_seconds(&hold_path, hold_seconds, &BgpTransport::HOLD_SECONDS)?;

        let restart_seconds = match &self.graceful_restart {
            None => defaults.restart_seconds,
            Some(restart) if restart.enabled => {
                restart.restart_time_seconds.or(defaults.restart_seconds)
            }
            Some(_) => None,
        };
        if let Some(seconds) = restart_seconds {
            let path = spec_path()
                .field("gracefulRestart")
                .field("restartTimeSeconds");
            check_seconds(&path, seconds, &BgpTransport::RESTART_SECONDS)?;
        }

        Ok(BgpTransport {
            port: self
                .transport
                .peer_port
                .map_or(defaults.port, NonZeroU16::get),
            source_interface: self.transport.source_interface.clone(),
            hold_seconds,
            keepalive_seconds: self
                .timers
                .keepalive
                .map_or(defaults.keepalive_seconds, NonZeroU16::get),
            restart_seconds,
            password: None,
        })
    }
}

fn check_seconds(
    path: &FieldPath,
    seconds: u16,
    range: &RangeInclusive<u16>,
) -> Result<(), FieldError> {
    if range.contains(&seconds) {
        return Ok(());
    }
    Err(path.error(format!(
        "invalid time {seconds}, use {} to {}",
        range.start(),
        range.end()
    )))
}

fn read_bfd_interval(metadata: &ObjectMeta) -> Result<Option<u32>, FieldError> {
    let annotations = metadata.annotations.as_ref();
    let text = match annotations.and_then(|all| all.get(BFD)).map(String::as_str) {
        None | Some("false") => return Ok(None),
        Some("true") => return Ok(Some(BgpPeerConfig::DEFAULT_BFD_INTERVAL_MS)),
        Some(text) => text,
    };

    let range = BgpPeerConfig::BFD_INTERVALS_MS;
    let interval = humantime::parse_duration(text).ok();
    match interval.map(|interval| u32::try_from(interval.as_millis())) {
        Some(Ok(millis)) if range.contains(&millis) => Ok(Some(millis)),
        _ => Err(
            FieldPath::of(&["metadata", "annotations", BFD]).error(format!(
                "invalid value {text:?}, use true, false, or an interval from {}ms to {}ms",
                range.start(),
                range.end()
            )),
        ),
    }
}
