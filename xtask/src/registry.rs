//! The OCI registry in which the image and the chart of a release live.

use std::{path::Path, process::Command};

use anyhow::{Context, ensure};

use crate::{
    process::{self, CommandError},
    workspace::VERSION,
};

/// A registry host with an optional path, such as `registry.example/team`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Registry(String);

/// The default stands for an image that is loaded on each node instead of being pulled.
impl Default for Registry {
    fn default() -> Self {
        Self("localhost".to_owned())
    }
}

impl Registry {
    /// Parses the value of `--push` or `--registry`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        const EXAMPLE: &str =
            "use a host and an optional path in lower case, such as registry.example/team";

        let text = text.trim_end_matches('/');
        let (host, path) = text.split_once('/').unwrap_or((text, ""));
        let consists_of = |part: &str, punctuation: &str| {
            part.chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || punctuation.contains(c))
        };
        if text.contains("//") || !consists_of(host, ".-:") || !consists_of(path, "._-/") {
            return Err(EXAMPLE.to_owned());
        }

        // Container runtimes treat any other first component as a user of their default registry.
        if host != "localhost" && !host.contains(['.', ':']) {
            return Err(format!("{host:?} is not a host name: {EXAMPLE}"));
        }
        Ok(Self(text.to_owned()))
    }

    /// Returns the chart value `image.repository`.
    pub(crate) fn image_repository(&self) -> String {
        format!("{}/landbridge", self.0)
    }

    /// Returns the name of the image with its tag.
    pub(crate) fn image(&self) -> String {
        format!("{}:{VERSION}", self.image_repository())
    }

    /// Returns the name of the chart with its tag.
    pub(crate) fn chart(&self) -> String {
        format!("{}/charts/landbridge:{VERSION}", self.0)
    }

    /// Pushes an OCI archive under `name`, which is [`Registry::image`] or [`Registry::chart`].
    pub(crate) fn push(&self, archive: &Path, name: &str) -> anyhow::Result<()> {
        let mut skopeo = Command::new("skopeo");
        skopeo.args(["copy", "--all", "--preserve-digests"]);
        if self.is_on_loopback() {
            // As with Docker and containerd, a registry on this machine needs no TLS.
            skopeo.arg("--dest-tls-verify=false");
        }
        skopeo.arg(format!("oci-archive:{}", archive.display()));
        skopeo.arg(format!("docker://{name}"));

        process::run_quietly(&mut skopeo)
            .with_context(|| format!("cannot push {name}; `skopeo login` stores credentials"))?;
        println!("pushed {name}");
        Ok(())
    }

    /// Checks that pushing an OCI archive under `name` would not replace different content. Pushing
    /// the same content again is allowed, so that an interrupted push can be repeated.
    pub(crate) fn check_is_not_replaced(&self, archive: &Path, name: &str) -> anyhow::Result<()> {
        let manifest_of = |source: String| {
            let mut skopeo = Command::new("skopeo");
            skopeo.args(["inspect", "--raw"]);
            if self.is_on_loopback() {
                skopeo.arg("--tls-verify=false");
            }
            process::run_quietly(skopeo.arg(source))
        };

        let published = match manifest_of(format!("docker://{name}")) {
            Ok(manifest) => manifest,
            Err(CommandError::Failed { output, .. }) if means_not_published(&output) => {
                return Ok(());
            }
            Err(error) => {
                return Err(error).context(format!(
                    "cannot check whether {name} is already published: check `skopeo login`, and that the repository exists"
                ));
            }
        };

        ensure!(
            published == manifest_of(format!("oci-archive:{}", archive.display()))?,
            "{name} is already published with different content: release a new version"
        );
        Ok(())
    }

    pub(crate) fn is_on_loopback(&self) -> bool {
        let host = self.0.split([':', '/']).next();
        matches!(host, Some("localhost" | "127.0.0.1"))
    }
}

/// Whether an error of skopeo says that a tag or its repository does not exist.
fn means_not_published(error: &str) -> bool {
    let error = error.to_lowercase();
    let has_any = |messages: [&str; 2]| messages.iter().any(|message| error.contains(message));

    // These are error codes of the OCI distribution specification.
    let has_standard_code = has_any(["manifest unknown", "name unknown"]);
    // Harbor has its own code, which skopeo prints as "unknown" (containers/image issue 2203).
    let has_code_of_harbor =
        has_any(["unknown: artifact ", "unknown: repository "]) && error.contains(" not found");

    has_standard_code || has_code_of_harbor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_is_a_host_with_an_optional_path() {
        for (text, repository) in [
            ("registry.example/team/", "registry.example/team/landbridge"),
            ("127.0.0.1:5000", "127.0.0.1:5000/landbridge"),
            ("localhost", "localhost/landbridge"),
        ] {
            assert_eq!(
                Registry::parse(text).unwrap().image_repository(),
                repository
            );
        }

        for text in [
            "",
            "team",
            "https://registry.example",
            "registry.example/Team",
            "registry.example/team:1.0",
        ] {
            assert!(Registry::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_failing_registry_does_not_count_as_empty() {
        for (error, is_not_published) in [
            (
                "reading manifest 1.0 in r.example/a: manifest unknown",
                true,
            ),
            ("reading manifest 1.0 in r.example/a: name unknown", true),
            (
                "received unexpected HTTP status: 503 Service Unavailable",
                false,
            ),
            ("unknown: artifact team/a:1.0 not found", true),
            ("unknown: repository team/a not found", true),
            (
                "error getting credentials: executable file not found in $PATH",
                false,
            ),
            ("toomanyrequests: retry later", false),
            ("dial tcp 192.0.2.1:443: i/o timeout", false),
        ] {
            assert_eq!(means_not_published(error), is_not_published, "{error}");
        }
    }

    #[test]
    fn only_a_registry_on_this_machine_needs_no_tls() {
        for (text, is_on_loopback) in [
            ("127.0.0.1:5000/team", true),
            ("localhost/team", true),
            ("localhost.example/team", false),
            ("127.0.0.1.example", false),
        ] {
            assert_eq!(
                Registry::parse(text).unwrap().is_on_loopback(),
                is_on_loopback,
                "{text}"
            );
        }
    }
}
