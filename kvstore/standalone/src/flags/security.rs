//! Defines the command-line flags for TLS and authentication.

use super::Kind::{Choice, Number, Switch, Text};
use super::{Flag, ignored, supported};

const VERSIONS: super::Kind = Choice(&["TLS1.2", "TLS1.3"]);
const NOT_A_CLIENT: &str = "the store does not connect to its own client port";

pub(super) const CLIENT_TLS: &[Flag] = &[
    supported(
        "cert-file",
        Text,
        "",
        "Certificate that the store presents to clients, PEM",
    ),
    supported("key-file", Text, "", "Private key of --cert-file, PEM"),
    supported(
        "client-cert-auth",
        Switch,
        "false",
        "Require client certificates; their common name is the user",
    ),
    supported(
        "trusted-ca-file",
        Text,
        "",
        "CA certificate that verifies client certificates, PEM; clients then need one",
    ),
    supported(
        "client-crl-file",
        Text,
        "",
        "Revocation list for client certificates, DER or PEM",
    ),
    supported(
        "client-cert-allowed-hostname",
        Text,
        "",
        "Accept only client certificates that are valid for one of these host names",
    ),
    supported(
        "auto-tls",
        Switch,
        "false",
        "Create a self-signed server certificate",
    ),
    ignored("client-cert-file", Text, "", NOT_A_CLIENT),
    ignored("client-key-file", Text, "", NOT_A_CLIENT),
];

pub(super) const PEER_TLS: &[Flag] = &[
    supported(
        "peer-cert-file",
        Text,
        "",
        "Server certificate for other members, PEM",
    ),
    supported(
        "peer-key-file",
        Text,
        "",
        "Private key of --peer-cert-file, PEM",
    ),
    supported(
        "peer-client-cert-file",
        Text,
        "",
        "Client certificate for connections to other members, PEM (default: --peer-cert-file)",
    ),
    supported(
        "peer-client-key-file",
        Text,
        "",
        "Private key of --peer-client-cert-file, PEM",
    ),
    supported(
        "peer-client-cert-auth",
        Switch,
        "false",
        "Require certificates from other members; always on with --peer-trusted-ca-file",
    ),
    supported(
        "peer-trusted-ca-file",
        Text,
        "",
        "CA certificate that verifies other members, PEM",
    ),
    supported(
        "peer-crl-file",
        Text,
        "",
        "Revocation list for certificates of members, DER or PEM",
    ),
    supported(
        "peer-cert-allowed-cn",
        Text,
        "",
        "Require one of these common names in a member's certificate",
    ),
    supported(
        "peer-cert-allowed-hostname",
        Text,
        "",
        "Require one of these host names in a member's certificate",
    ),
    supported(
        "peer-skip-client-san-verification",
        Switch,
        "false",
        "Do not check a member's address against its certificate",
    ),
    supported(
        "peer-auto-tls",
        Switch,
        "false",
        "Create self-signed certificates for members; members do not verify each other",
    ),
];

pub(super) const TLS: &[Flag] = &[
    supported(
        "self-signed-cert-validity",
        Number,
        "1",
        "Validity of the certificates of --auto-tls and --peer-auto-tls in years",
    ),
    supported(
        "cipher-suites",
        Text,
        "",
        "Cipher suites for TLS 1.2, by IANA name (default: all secure ones)",
    ),
    supported("tls-min-version", VERSIONS, "TLS1.2", "Minimum TLS version"),
    supported(
        "tls-max-version",
        VERSIONS,
        "",
        "Maximum TLS version (default TLS1.3)",
    ),
];

pub(super) const AUTHENTICATION: &[Flag] = &[
    supported(
        "auth-token",
        Text,
        "simple",
        "Type of user tokens: simple, or jwt,sign-method=…,pub-key=…,priv-key=…,ttl=…",
    ),
    supported(
        "auth-token-ttl",
        Number,
        "300",
        "Seconds until an unused simple token expires",
    ),
    supported(
        "bcrypt-cost",
        Number,
        "10",
        "Cost of hashing a password, 4 to 31",
    ),
];
