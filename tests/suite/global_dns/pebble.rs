//! Pebble, the ACME server for tests. Its directory is at `https://ADDRESS:14000/dir`.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use landbridge_lab::{Host, Process};
use serde_json::json;

/// Starts Pebble on the host with `address`. Its own certificate is `acme.crt` in `folder`.
pub(super) fn start(host: &Host, address: &str, name_server: IpAddr, folder: &Path) -> Process {
    let own = rcgen::generate_simple_self_signed([address.to_owned()]).unwrap();
    fs::write(folder.join("acme.crt"), own.cert.pem()).unwrap();
    fs::write(folder.join("acme.key"), own.signing_key.serialize_pem()).unwrap();

    let config = json!({"pebble": {
        "listenAddress": "0.0.0.0:14000",
        "managementListenAddress": "0.0.0.0:15000",
        "certificate": "acme.crt",
        "privateKey": "acme.key",
        "httpPort": 80,
        "tlsPort": 443,
    }});
    fs::write(folder.join("pebble.json"), config.to_string()).unwrap();

    let mut command = host.command("pebble").unwrap();
    command.args(["-config", "pebble.json"]);
    command.args(["-dnsserver", &format!("{name_server}:53")]);
    command.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0")]);
    command.current_dir(folder);
    host.spawn("pebble", command).unwrap()
}

/// Saves the root of the certificates that Pebble issues as `root.crt` in `folder`.
pub(super) fn fetch_root(host: &Host, address: &str, folder: &Path) {
    let folder = folder.display();
    let command = format!(
        "curl --silent --noproxy '*' --cacert {folder}/acme.crt --output {folder}/root.crt https://{address}:15000/roots/0"
    );
    host.shell(&command).unwrap();
}
