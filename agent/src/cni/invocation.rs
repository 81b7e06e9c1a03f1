//! Parses the request of the container runtime: environment variables and network configuration.

use std::path::PathBuf;

use landbridge_kvstore_schema::NamespacedName;
use serde::{Deserialize, Deserializer};

use super::answer::{CniError, Code};
use crate::datapath::endpoints::record::Attachment;

/// Supported versions of the CNI specification, oldest first.
pub(super) const SUPPORTED_VERSIONS: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// The CNI version that the response declares if no version can be read from the request.
const FALLBACK_VERSION: &str = "1.0.0";
/// Longest interface name in bytes (Linux, IFNAMSIZ - 1).
const MAX_INTERFACE_LEN: usize = 15;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Add,
    Check,
    Del,
    Gc,
    Status,
    Version,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) attachment: Attachment,
    /// The path of the container's network namespace, from `CNI_NETNS`.
    pub(super) namespace: PathBuf,
    /// The pod UID, or an empty string if the container runtime does not pass a UID.
    pub(super) pod_uid: String,
}

/// The fields of the network configuration that the plugin uses.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NetworkConfig {
    #[serde(default)]
    cni_version: String,
    pub(super) name: String,
    #[serde(default = "default_socket")]
    pub(super) agent_socket: PathBuf,
    /// Whether an earlier plugin in the CNI chain creates the pod's interface.
    #[serde(default)]
    pub(super) chained: bool,
    /// The result of the previous plugin in the chain. For CHECK, this is the result of ADD.
    #[serde(default)]
    pub(super) prev_result: Option<serde_json::Value>,
    /// The container interfaces that the CNI GC command must keep. Runtimes send `null` for none.
    #[serde(
        default,
        rename = "cni.dev/valid-attachments",
        deserialize_with = "null_as_empty"
    )]
    pub(super) valid_attachments: Option<Vec<ValidAttachment>>,
}

fn null_as_empty<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<ValidAttachment>>, D::Error> {
    Option::deserialize(deserializer).map(|given| Some(given.unwrap_or_default()))
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct ValidAttachment {
    #[serde(rename = "containerID")]
    container_id: String,
    ifname: String,
}

impl From<ValidAttachment> for Attachment {
    fn from(valid: ValidAttachment) -> Self {
        Self {
            container_id: valid.container_id,
            interface: valid.ifname,
        }
    }
}

fn default_socket() -> PathBuf {
    PathBuf::from("/run/landbridge/agent.sock")
}

/// Returns the CNI version for the response: the requested version, or a fallback for invalid
/// input.
pub(super) fn version_of(input: &[u8]) -> String {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Version {
        cni_version: String,
    }
    let requested = serde_json::from_slice(input)
        .ok()
        .map(|version: Version| version.cni_version);
    requested
        .filter(|version| !version.is_empty())
        .unwrap_or_else(|| FALLBACK_VERSION.to_owned())
}

impl Command {
    pub(super) fn parse(text: Option<&str>) -> Result<Self, CniError> {
        Ok(match text {
            Some("ADD") => Self::Add,
            Some("CHECK") => Self::Check,
            Some("DEL") => Self::Del,
            Some("GC") => Self::Gc,
            Some("STATUS") => Self::Status,
            Some("VERSION") => Self::Version,
            other => {
                return Err(invalid_variable(
                    "CNI_COMMAND",
                    other,
                    "ADD, CHECK, DEL, GC, STATUS or VERSION",
                ));
            }
        })
    }
}

impl NetworkConfig {
    /// Returns the addresses of `prevResult`, with their prefix lengths.
    pub(super) fn previous_addresses(&self) -> Result<Vec<&str>, CniError> {
        let previous = self.prev_result.as_ref().ok_or_else(|| {
            CniError::new(
                Code::InvalidConfig,
                "this command needs prevResult in the network configuration",
            )
        })?;
        Ok(previous["ips"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|ip| ip["address"].as_str())
            .collect())
    }

    pub(super) fn parse(input: &[u8]) -> Result<Self, CniError> {
        let config: Self = serde_json::from_slice(input).map_err(|error| {
            CniError::new(
                Code::Decode,
                "cannot read the network configuration on stdin",
            )
            .with_source(&error)
        })?;
        if !SUPPORTED_VERSIONS.contains(&config.cni_version.as_str()) {
            let message = format!("cniVersion {:?} is not supported", config.cni_version);
            let details = format!("set it to one of {}", SUPPORTED_VERSIONS.join(", "));
            return Err(CniError::new(Code::IncompatibleVersion, message).with_details(details));
        }
        if config.name.is_empty() {
            return Err(CniError::new(
                Code::InvalidConfig,
                "the network configuration has no name",
            ));
        }
        Ok(config)
    }
}

/// Reads and validates the container ID and the interface name from the CNI environment variables.
pub(super) fn attachment(
    environment: impl Fn(&str) -> Option<String>,
) -> Result<Attachment, CniError> {
    let valid = |name, expected_format, is_valid: fn(&str) -> bool| {
        let given = environment(name);
        given
            .clone()
            .filter(|value| is_valid(value))
            .ok_or_else(|| invalid_variable(name, given.as_deref(), expected_format))
    };
    let expected_format = "letters, digits, '_', '.' and '-', starting with a letter or digit";
    let container_id = valid("CNI_CONTAINERID", expected_format, is_container_id)?;
    let interface = valid(
        "CNI_IFNAME",
        "the name of an interface, up to 15 bytes",
        is_interface,
    )?;
    Ok(Attachment {
        container_id,
        interface,
    })
}

/// Parses container ID, interface name, network namespace and the UID of the pod.
pub(super) fn target(environment: impl Fn(&str) -> Option<String>) -> Result<Target, CniError> {
    let namespace = environment("CNI_NETNS").filter(|path| !path.is_empty());
    let expected_format = "the file of the container's network namespace";
    let namespace = namespace
        .ok_or_else(|| invalid_variable("CNI_NETNS", None, expected_format))?
        .into();
    let pod_uid = argument(environment("CNI_ARGS").as_deref(), "K8S_POD_UID")
        .unwrap_or_default()
        .to_owned();
    Ok(Target {
        attachment: attachment(environment)?,
        namespace,
        pod_uid,
    })
}

/// Finds a value in `KEY=value;KEY=value`.
fn argument<'a>(arguments: Option<&'a str>, argument_name: &str) -> Option<&'a str> {
    let mut pairs = arguments?
        .split(';')
        .filter_map(|pair| pair.split_once('='));
    pairs
        .find(|(key, value)| *key == argument_name && !value.is_empty())
        .map(|(_, value)| value)
}

/// Parses the name of the pod from `CNI_ARGS`.
pub(super) fn pod(
    environment: impl Fn(&str) -> Option<String>,
) -> Result<NamespacedName, CniError> {
    let arguments = environment("CNI_ARGS");
    let argument = |argument_name| argument(arguments.as_deref(), argument_name);
    let (Some(namespace), Some(name)) = (argument("K8S_POD_NAMESPACE"), argument("K8S_POD_NAME"))
    else {
        let expected_format = "K8S_POD_NAMESPACE=<namespace>;K8S_POD_NAME=<name>";
        return Err(invalid_variable(
            "CNI_ARGS",
            arguments.as_deref(),
            expected_format,
        ));
    };
    NamespacedName::new(namespace, name).map_err(|error| {
        CniError::new(Code::InvalidEnvironment, "CNI_ARGS has an invalid pod name")
            .with_source(&error)
    })
}

fn invalid_variable(name: &str, given: Option<&str>, expected_format: &str) -> CniError {
    let message = match given {
        Some(value) => format!("environment variable {name} is {value:?}"),
        None => format!("environment variable {name} is not set"),
    };
    CniError::new(Code::InvalidEnvironment, message).with_details(format!("use {expected_format}"))
}

/// Returns whether a string is a valid container ID (CNI specification 1.1.0, section 2,
/// "Parameters").
fn is_container_id(id: &str) -> bool {
    id.starts_with(|first: char| first.is_ascii_alphanumeric())
        && id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Returns whether a string is a valid interface name, by the same rules as `dev_valid_name` in the
/// kernel.
fn is_interface(name: &str) -> bool {
    name.len() <= MAX_INTERFACE_LEN
        && !matches!(name, "" | "." | "..")
        && !name.contains(|c: char| c == '/' || c == ':' || c.is_whitespace())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ARGS: &str =
        "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=cart-1;K8S_POD_INFRA_CONTAINER_ID=7";

    fn environment(name: &str) -> Option<String> {
        let value = match name {
            "CNI_CONTAINERID" => "3fa4",
            "CNI_IFNAME" => "eth0",
            "CNI_NETNS" => "/run/netns/x",
            "CNI_ARGS" => ARGS,
            _ => return None,
        };
        Some(value.to_owned())
    }

    #[test]
    fn requests_are_parsed() {
        let target = target(environment).unwrap();
        assert_eq!(
            (
                target.attachment.container_id.as_str(),
                target.attachment.interface.as_str()
            ),
            ("3fa4", "eth0")
        );
        assert_eq!(pod(environment).unwrap().to_string(), "shop/cart-1");
        attachment(|name| environment(name).filter(|_| name != "CNI_NETNS")).unwrap();
    }

    #[test]
    fn missing_and_invalid_variables_are_errors_with_code_4() {
        for name in ["CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS", "CNI_ARGS"] {
            for value in [None, Some(""), Some("../x")] {
                let with = |other: &str| {
                    if other == name {
                        value.map(str::to_owned)
                    } else {
                        environment(other)
                    }
                };
                let error = target(with).map(drop).and_then(|()| pod(with).map(drop));
                if (name, value) == ("CNI_NETNS", Some("../x")) {
                    error.unwrap();
                    continue;
                }
                let error = error.unwrap_err();
                assert_eq!(error.code(), 4);
                assert!(error.print("1.0.0").contains(name), "{error:?}");
            }
        }
        assert_eq!(Command::parse(Some("UPDATE")).unwrap_err().code(), 4);
        assert_eq!(Command::parse(None).unwrap_err().code(), 4);
    }

    #[test]
    fn unsupported_versions_are_errors_with_code_1() {
        for version in ["0.2.0", "2.0.0", ""] {
            let config = format!(r#"{{"cniVersion":"{version}","name":"landbridge"}}"#);
            assert_eq!(
                NetworkConfig::parse(config.as_bytes()).unwrap_err().code(),
                1
            );
        }
        assert_eq!(
            NetworkConfig::parse(br#"{"name":"landbridge"}"#)
                .unwrap_err()
                .code(),
            1
        );
        assert_eq!(NetworkConfig::parse(b"{").unwrap_err().code(), 6);
        assert_eq!(
            NetworkConfig::parse(br#"{"cniVersion":"1.0.0","name":""}"#)
                .unwrap_err()
                .code(),
            7
        );
    }

    #[test]
    fn unknown_fields_of_the_configuration_are_ignored() {
        let config =
            br#"{"cniVersion":"1.1.0","name":"n","type":"landbridge-cni","agentSocket":"/x","dns":{},
            "cni.dev/valid-attachments":[{"containerID":"a","ifname":"eth0"}],
            "prevResult":{"cniVersion":"1.1.0","ips":[{"address":"10.1.1.3/32","interface":1}]}}"#;
        let config = NetworkConfig::parse(config).unwrap();
        assert_eq!(config.agent_socket, PathBuf::from("/x"));
        assert_eq!(config.previous_addresses().unwrap(), ["10.1.1.3/32"]);
        assert_eq!(config.valid_attachments.unwrap().len(), 1);
        let none = br#"{"cniVersion":"1.1.0","name":"n","cni.dev/valid-attachments":null}"#;
        assert_eq!(
            NetworkConfig::parse(none).unwrap().valid_attachments,
            Some(Vec::new())
        );
        let missing = br#"{"cniVersion":"1.1.0","name":"n"}"#;
        assert_eq!(
            NetworkConfig::parse(missing).unwrap().valid_attachments,
            None
        );
    }

    #[test]
    fn a_response_has_the_requested_version() {
        assert_eq!(version_of(br#"{"cniVersion":"1.1.0"}"#), "1.1.0");
        assert_eq!(version_of(b"no json"), "1.0.0");
    }

    proptest! {
        #[test]
        fn parsing_never_panics(input in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = NetworkConfig::parse(&input);
            let _ = version_of(&input);
        }
    }
}
