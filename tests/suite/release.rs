//! The files of `cargo xtask release`, as a user gets them. The programs are those of the debug
//! build, because a release build takes an hour for each architecture.

mod full {
    use std::fs;
    use std::net::TcpStream;
    use std::path::{Path, PathBuf};
    use std::process::{Command, Stdio};

    use landbridge_demo::guides::repository;
    use landbridge_lab::requirement::{Requirement, helm, met, programs_of};
    use landbridge_lab::{Programs, unused_port, wait_until};
    use serde_json::Value;

    const VERSION: &str = env!("CARGO_PKG_VERSION");
    const REQUIRED_VALUES: &str = "cluster.name=paris,k8sServiceHost=192.0.2.7,\
                                   ipam.operator.clusterPoolIPv4PodCIDRList={10.7.0.0/16}";

    /// Debian's `docker-registry`, on loopback.
    struct Registry {
        process: std::process::Child,
        address: String,
    }

    impl Registry {
        fn start(folder: &Path) -> Self {
            let address = format!("127.0.0.1:{}", unused_port());
            let config = folder.join("registry.yaml");
            let settings = format!(
                "version: 0.1\nhttp: {{addr: '{address}'}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\n",
                folder.join("registry").display()
            );
            fs::write(&config, settings).unwrap();

            let program = programs_of("docker-registry")
                .unwrap()
                .join("docker-registry");
            let process = Command::new(program)
                .arg("serve")
                .arg(config)
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap();

            let registry = Self { process, address };
            wait_until("the registry to listen", || {
                TcpStream::connect(&registry.address).ok()
            });
            registry
        }
    }

    impl Drop for Registry {
        fn drop(&mut self) {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }

    /// Runs a shell script in a folder, and returns its standard output.
    fn shell(folder: &Path, script: &str) -> String {
        let output = Command::new("bash")
            .args(["-eo", "pipefail", "-c", script])
            .current_dir(folder)
            .env("CARGO_MANIFEST_DIR", repository().join("xtask"))
            .env(
                "XTASK",
                Programs::beside_this().unwrap().folder().join("xtask"),
            )
            .env("HELM", helm().unwrap())
            .output()
            .unwrap();

        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Builds a release with the given umask, and returns its folder.
    fn build_release(parent: &Path, umask: &str, options: &str) -> PathBuf {
        let script =
            format!(r#"umask {umask}; "$XTASK" release --debug --out umask-{umask} {options}"#);
        shell(parent, &script);
        parent.join(format!("umask-{umask}/landbridge-{VERSION}"))
    }

    #[test]
    fn the_packaging_is_reproducible_and_usable_from_a_folder_and_from_a_registry() {
        if !met(&[Requirement::Registry, Requirement::Helm, Requirement::Dpkg]) {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let registry = Registry::start(folder.path());
        let team = format!("{}/team", registry.address);

        let release = build_release(folder.path(), "022", &format!("--push {team}"));
        let rebuilt = build_release(folder.path(), "077", &format!("--registry {team}"));
        let checksums = shell(&release, "cat SHA256SUMS");
        assert_eq!(checksums, shell(&rebuilt, "cat SHA256SUMS"));

        shell(&release, "sha256sum --check SHA256SUMS");
        assert_eq!(
            checksums.lines().count() + 1,
            fs::read_dir(&release).unwrap().count()
        );

        the_registry_has_the_image(&release, &team);
        helm_pulls_a_chart_that_refers_to_the_registry(&release, &team);
        the_manifests_equal_those_of_clusterctl(&release, &team);
        the_sbom_lists_only_what_is_linked(&release);
        a_published_version_is_not_replaced(folder.path(), &team);
    }

    fn the_registry_has_the_image(release: &Path, team: &str) {
        let pushed =
            format!("skopeo inspect --raw --tls-verify=false docker://{team}/landbridge:{VERSION}");
        let archived = format!("skopeo inspect --raw oci-archive:landbridge_{VERSION}_image.tar");
        assert_eq!(shell(release, &pushed), shell(release, &archived));
    }

    fn helm_pulls_a_chart_that_refers_to_the_registry(release: &Path, team: &str) {
        let render = |chart: &str| {
            let script = format!(
                r#""$HELM" template landbridge {chart} --include-crds --set '{REQUIRED_VALUES}'"#
            );
            shell(release, &script)
        };

        let from_file = render(&format!("landbridge-{VERSION}.tgz"));
        assert!(
            from_file.contains(&format!("{team}/landbridge:{VERSION}")),
            "{from_file}"
        );
        assert!(from_file.contains("meshpeers.landbridge.io"), "{from_file}");

        let from_registry = render(&format!(
            "oci://{team}/charts/landbridge --version {VERSION} --plain-http"
        ));
        assert!(from_registry.ends_with(&from_file), "{from_registry}");
    }

    fn the_manifests_equal_those_of_clusterctl(release: &Path, team: &str) {
        let fill_in = format!(
            "CLUSTER_NAME=paris POD_CIDR=10.7.0.0/16 KUBERNETES_API_HOST=192.0.2.7 \
             envsubst < landbridge_{VERSION}_manifests.yaml"
        );
        let print = format!(
            "tar --extract --file clusterctl_{VERSION}_linux_*.tar.gz --directory .. clusterctl
             ../clusterctl install --print --set '{REQUIRED_VALUES},image.repository={team}/landbridge'"
        );

        let objects = |script: &str| -> Vec<Value> {
            serde_saphyr::from_multiple(&shell(release, script)).unwrap()
        };
        let filled_in = objects(&fill_in);
        assert!(filled_in.len() > 10);
        assert_eq!(filled_in, objects(&print));
    }

    fn a_published_version_is_not_replaced(parent: &Path, team: &str) {
        let script = format!(
            r#"skopeo copy --src-tls-verify=false --dest-tls-verify=false \
                 docker://{team}/landbridge:{VERSION} docker://{team}/charts/landbridge:{VERSION}
               ! "$XTASK" release --debug --out again --push {team} 2>&1"#
        );
        let output = shell(parent, &script);
        assert!(
            output.contains("charts/landbridge:") && output.contains("is already published"),
            "{output}"
        );
        assert!(!output.contains("pushed "), "{output}");
    }

    fn the_sbom_lists_only_what_is_linked(release: &Path) {
        let sbom = fs::read(release.join(format!("landbridge_{VERSION}_sbom.cdx.json"))).unwrap();
        let sbom: Value = serde_json::from_slice(&sbom).unwrap();
        let components = sbom["components"].as_array().unwrap();
        let is_listed = |name: &str| components.iter().any(|component| component["name"] == name);

        for name in ["rustls", "aya-ebpf", "react", "glibc", "core-foundation"] {
            assert!(is_listed(name), "{name}");
        }
        for name in ["proptest", "serde_derive", "typescript", "landbridge-api"] {
            assert!(!is_listed(name), "{name}");
        }
    }
}
