//! Optional software ("extras") that some commands need in addition to the build tools.

use super::{
    go_module::GoModule, kubernetes, kubernetes_tests, layer7, linux::Linux, postgres, resolvers,
    routers, test_registry, tools,
};
use crate::{
    architecture::{Architecture, Compiler},
    cache::Cache,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extra {
    /// cargo-nextest, and the programs that the default test suite runs.
    Tests,
    /// cargo-fuzz, and the C++ compiler that builds libFuzzer.
    Fuzzer,
    /// QEMU and the given Linux kernel, for tests in a virtual machine.
    Guest(Linux),
    /// The C compiler and the Rust standard library for an architecture other than this machine's.
    CrossCompiler(Architecture),
    /// The program that pushes images and charts to a registry.
    Skopeo,
    /// The program that compresses the container image.
    Zstd,
    /// An OCI registry that tests run on loopback, and the tools with which they use a release.
    TestRegistry,
    Postgres,
    /// FRR and BIRD, for the tests of BGP.
    Routers,
    /// Unbound and BIND, for the tests of the DNS zone.
    Resolvers,
    /// An ACME server and its client, for the tests of Gateways.
    Acme,
    Browser,
    /// The software for L7 tests: Kafka, its clients, gRPC and Envoy.
    Layer7,
    /// The software for tests with a real cluster: Kubernetes, containerd and CoreDNS.
    Kubernetes,
    /// The upstream Kubernetes end-to-end network tests.
    KubernetesTests,
    Programs(&'static GoModule),
}

impl Extra {
    /// Returns the required Debian packages, each with a command to look for on systems without apt.
    pub(super) const fn packages(self) -> &'static [(&'static str, &'static str)] {
        // Use the static build of busybox, because it runs inside containers and virtual machines.
        const BUSYBOX: (&str, &str) = ("busybox-static", "busybox");
        const ZSTD: (&str, &str) = ("zstd", "zstd");

        match self {
            Self::Tests => &[
                ("iptables", "iptables"),
                ("nftables", "nft"),
                ("systemd", "systemd-analyze"),
            ],
            Self::Guest(linux) if matches!(linux.architecture(), Architecture::Arm64) => &[
                ("qemu-system-arm", "qemu-system-aarch64"),
                BUSYBOX,
                ("kmod", "kmod"),
            ],
            Self::Guest(_) => &[
                ("qemu-system-x86", "qemu-system-x86_64"),
                BUSYBOX,
                ("kmod", "kmod"),
                ("wireguard-tools", "wg"),
            ],
            Self::CrossCompiler(Architecture::Amd64) => &[
                ("gcc-x86-64-linux-gnu", "x86_64-linux-gnu-gcc"),
                ("libc6-dev-amd64-cross", "x86_64-linux-gnu-gcc"),
            ],
            Self::CrossCompiler(Architecture::Arm64) => &[
                ("gcc-aarch64-linux-gnu", "aarch64-linux-gnu-gcc"),
                ("libc6-dev-arm64-cross", "aarch64-linux-gnu-gcc"),
            ],
            Self::Fuzzer => &[("g++", "c++")],
            Self::Skopeo => &[("skopeo", "skopeo")],
            Self::Zstd => &[ZSTD],
            Self::TestRegistry => &[("gettext-base", "envsubst"), ("skopeo", "skopeo"), ZSTD],
            Self::Postgres => &[
                ("libpq5", "psql"),
                ("libxml2", "psql"),
                ("libreadline8", "psql"),
            ],
            Self::Routers => &[
                ("libc-ares2", "vtysh"),
                ("libjson-c5", "vtysh"),
                ("libyang2", "vtysh"),
                ("libssh-gcrypt-4", "bird"),
            ],
            Self::Resolvers => &[
                ("bind9-dnsutils", "dig"),
                ("libevent-2.1-7", "dig"),
                ("libpython3.11", "dig"),
            ],
            Self::Acme => &[("curl", "curl"), ("lego", "lego"), ("pebble", "pebble")],
            Self::Browser => &[("chromium", "chromium")],
            Self::Layer7 => &[
                ("curl", "curl"),
                ("default-jdk-headless", "javac"),
                ("maven", "mvn"),
                ("python3-pip", "pip3"),
            ],
            Self::Kubernetes => &[("runc", "runc"), BUSYBOX, ZSTD],
            // The upstream Kubernetes network tests run `dig`, `curl` and `nc` inside their pods.
            Self::KubernetesTests => &[
                ("bind9-dnsutils", "dig"),
                ("curl", "curl"),
                ("netcat-openbsd", "nc"),
            ],
            Self::Programs(module) => module.tools,
        }
    }

    /// Whether this optional software is completely installed, not counting its Debian packages.
    pub(super) fn is_present(self, cache: &Cache) -> bool {
        match self {
            Self::Tests => tools::nextest(cache).is_some(),
            Self::Fuzzer => tools::cargo_fuzz(cache).is_some(),
            Self::Guest(linux) => linux.is_unpacked(cache),
            Self::CrossCompiler(architecture) => Compiler::find(architecture).is_some(),
            Self::Skopeo | Self::Zstd | Self::Browser | Self::Acme => true,
            Self::TestRegistry => test_registry::is_unpacked(cache),
            Self::Postgres => postgres::is_unpacked(cache),
            Self::Routers => routers::are_unpacked(cache),
            Self::Resolvers => resolvers::are_unpacked(cache),
            Self::Layer7 => layer7::is_installed(cache),
            Self::Kubernetes => kubernetes::is_built(cache),
            Self::KubernetesTests => kubernetes_tests::is_built(cache),
            Self::Programs(module) => module.is_built(cache),
        }
    }
}
