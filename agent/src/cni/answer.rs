//! Results and errors for the container runtime.

use std::error::Error;
use std::net::IpAddr;
use std::path::PathBuf;

use landbridge_daemon::chain;
use serde_json::{Value, json};

use crate::host::netlink::Mac;
use crate::host::node_network::host_prefix_len;

/// Error codes (CNI specification 1.1.0, section 5, "Error"). Codes from 100 are specific to this plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Code {
    IncompatibleVersion = 1,
    UnknownContainer = 3,
    InvalidEnvironment = 4,
    Io = 5,
    /// The network configuration is not valid JSON.
    Decode = 6,
    InvalidConfig = 7,
    TryAgainLater = 11,
    /// The reply to the CNI STATUS command if the plugin cannot currently add pods.
    NotAvailable = 50,
    /// A kernel networking operation failed, such as entering the pod's network namespace.
    Network = 100,
    /// The agent refused a request.
    Refused = 101,
    /// The pod interface already exists, or another interface has the same name.
    Exists = 102,
    /// The pod's network interface no longer matches what the CNI ADD command set up.
    Broken = 103,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CniError {
    code: Code,
    message: String,
    details: String,
}

impl CniError {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            details: String::new(),
        }
    }

    #[must_use]
    pub(super) fn with_details(mut self, details: impl Into<String>) -> Self {
        self.details = details.into();
        self
    }

    /// Puts `error` and its chain of causes into the `details` field of the CNI error.
    #[must_use]
    pub(super) fn with_source(self, error: &dyn Error) -> Self {
        self.with_details(chain(error))
    }

    pub(super) fn is(&self, code: Code) -> bool {
        self.code == code
    }

    #[cfg(test)]
    pub(super) fn code(&self) -> u32 {
        self.code as u32
    }

    pub(super) fn print(&self, version: &str) -> String {
        // Avoid the words "not found", because containerd treats such an error as a success.
        let text = |text: &str| text.replace("not found", "missing");
        let mut error =
            json!({ "cniVersion": version, "code": self.code as u32, "msg": text(&self.message) });
        if !self.details.is_empty() {
            error["details"] = Value::from(text(&self.details));
        }
        error.to_string()
    }
}

impl std::fmt::Display for CniError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.message, self.details)
    }
}

/// The response to a successful command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// The command succeeded and has no output.
    Done,
    /// The supported CNI specification versions, in response to the VERSION command.
    Versions(&'static [&'static str]),
    /// The newly created pod interface, in response to the CNI ADD command.
    Attached(Attached),
    /// The result of the previous plugin in the chain, for a chained ADD.
    Previous(Value),
}

/// The veth pair and pod IPs that a CNI ADD command has set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Attached {
    pub(super) host_interface: String,
    pub(super) host_mac: Mac,
    pub(super) interface: String,
    pub(super) pod_mac: Mac,
    pub(super) namespace: PathBuf,
    /// The pod IPs, each paired with its default gateway.
    pub(super) addresses: Vec<(IpAddr, IpAddr)>,
}

impl Answer {
    /// Returns the response as JSON, or an empty string for commands without output.
    pub(super) fn print(&self, version: &str) -> String {
        match self {
            Self::Done => String::new(),
            Self::Versions(supported) => {
                json!({ "cniVersion": version, "supportedVersions": supported }).to_string()
            }
            Self::Previous(result) => result.to_string(),
            Self::Attached(attached) => attached.result(version).to_string(),
        }
    }
}

impl Attached {
    fn result(&self, version: &str) -> Value {
        let ip = |(address, gateway): &(IpAddr, IpAddr)| {
            let address = format!("{address}/{}", host_prefix_len(*address));
            let mut ip = json!({ "address": address, "gateway": gateway, "interface": 1 });
            if version.starts_with("0.") {
                ip["version"] = Value::from(if gateway.is_ipv4() { "4" } else { "6" });
            }
            ip
        };
        let route = |(_, gateway): &(IpAddr, IpAddr)| {
            let everything = if gateway.is_ipv4() {
                "0.0.0.0/0"
            } else {
                "::/0"
            };
            json!({ "dst": everything, "gw": gateway })
        };
        json!({
            "cniVersion": version,
            "interfaces": [
                { "name": self.host_interface, "mac": print_mac(self.host_mac) },
                { "name": self.interface, "mac": print_mac(self.pod_mac), "sandbox": self.namespace },
            ],
            "ips": self.addresses.iter().map(ip).collect::<Vec<_>>(),
            "routes": self.addresses.iter().map(route).collect::<Vec<_>>(),
            "dns": {},
        })
    }
}

fn print_mac(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_of_add_follows_the_specification() {
        let attached = Answer::Attached(Attached {
            host_interface: "lb1".to_owned(),
            host_mac: [2, 0, 0, 0, 0, 0xff],
            interface: "eth0".to_owned(),
            pod_mac: [2, 0, 0, 0, 0, 1],
            namespace: "/run/netns/x".into(),
            addresses: [("10.1.1.3", "10.1.1.1"), ("fd10::3", "fd10::1")]
                .map(|(address, gateway)| (address.parse().unwrap(), gateway.parse().unwrap()))
                .into(),
        });
        let result: Value = serde_json::from_str(&attached.print("1.0.0")).unwrap();
        assert_eq!(result["cniVersion"], "1.0.0");
        assert_eq!(result["interfaces"][0]["mac"], "02:00:00:00:00:ff");
        assert!(
            result["interfaces"][0].get("sandbox").is_none(),
            "the host interface has no sandbox"
        );
        let interface = usize::try_from(result["ips"][0]["interface"].as_u64().unwrap()).unwrap();
        assert_eq!(result["interfaces"][interface]["sandbox"], "/run/netns/x");
        assert_eq!(result["ips"][0]["address"], "10.1.1.3/32");
        assert_eq!(
            result["routes"][0],
            json!({ "dst": "0.0.0.0/0", "gw": "10.1.1.1" })
        );
        assert_eq!(
            result["ips"][1],
            json!({ "address": "fd10::3/128", "gateway": "fd10::1", "interface": 1 })
        );
        assert_eq!(
            result["routes"][1],
            json!({ "dst": "::/0", "gw": "fd10::1" })
        );
        let old: Value = serde_json::from_str(&attached.print("0.4.0")).unwrap();
        assert_eq!(
            (&old["ips"][0]["version"], &old["ips"][1]["version"]),
            (&json!("4"), &json!("6"))
        );
    }

    #[test]
    fn errors_have_code_and_message() {
        let error = CniError::new(Code::TryAgainLater, "the agent does not respond");
        let printed: Value = serde_json::from_str(&error.print("1.1.0")).unwrap();
        assert_eq!(
            printed,
            json!({ "cniVersion": "1.1.0", "code": 11, "msg": "the agent does not respond" })
        );
        let printed: Value =
            serde_json::from_str(&error.with_details("why").print("1.1.0")).unwrap();
        assert_eq!(printed["details"], "why");
        let printed = CniError::new(Code::Network, "x")
            .with_details("interface not found")
            .print("1.1.0");
        assert!(!printed.contains("not found"), "{printed}");
    }

    #[test]
    fn version_lists_the_supported_versions() {
        let printed = Answer::Versions(&["1.0.0", "1.1.0"]).print("1.0.0");
        let printed: Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(printed["supportedVersions"], json!(["1.0.0", "1.1.0"]));
    }
}
