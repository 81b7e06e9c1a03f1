//! Detects the distribution from `/etc/os-release`, see os-release(5).

/// The kind of Linux distribution, which determines how setup can install packages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Distro {
    /// Debian itself, on which setup can also download etcd from a newer Debian release.
    Debian { codename: String },
    /// Ubuntu and other derivatives with the same package names.
    DebianLike { name: String },
    /// Any other distribution, on which setup cannot install packages.
    Other { name: String },
}

impl Distro {
    /// Identifies the Linux distribution from the contents of `/etc/os-release`.
    pub(crate) fn parse(os_release: &str) -> Self {
        let field = |key: &str| {
            let line = os_release
                .lines()
                .find_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='));
            line.map_or_default(|value| value.trim_matches(['"', '\'']).to_owned())
        };

        let id = field("ID");
        let name = field("PRETTY_NAME");
        let family = field("ID_LIKE");
        let name = if name.is_empty() {
            "an unknown distribution".to_owned()
        } else {
            name
        };

        let is_derivative = id == "ubuntu"
            || family
                .split_whitespace()
                .any(|parent| parent == "debian" || parent == "ubuntu");
        if id == "debian" {
            Self::Debian {
                codename: field("VERSION_CODENAME"),
            }
        } else if is_derivative {
            Self::DebianLike { name }
        } else {
            Self::Other { name }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debian_has_a_codename() {
        let text = "PRETTY_NAME=\"Debian GNU/Linux 12 (bookworm)\"\nVERSION_CODENAME=bookworm\nID=debian\n";
        assert_eq!(
            Distro::parse(text),
            Distro::Debian {
                codename: "bookworm".into()
            }
        );
    }

    #[test]
    fn ubuntu_and_its_derivatives_are_like_debian() {
        let ubuntu = "PRETTY_NAME=\"Ubuntu 24.04.1 LTS\"\nID=ubuntu\nID_LIKE=debian\n";
        assert_eq!(
            Distro::parse(ubuntu),
            Distro::DebianLike {
                name: "Ubuntu 24.04.1 LTS".into()
            }
        );
        let mint = "PRETTY_NAME=\"Linux Mint 22\"\nID=linuxmint\nID_LIKE=\"ubuntu debian\"\n";
        assert_eq!(
            Distro::parse(mint),
            Distro::DebianLike {
                name: "Linux Mint 22".into()
            }
        );
    }

    #[test]
    fn other_distributions_keep_their_name_for_messages() {
        let fedora = "NAME=\"Fedora Linux\"\nID=fedora\nPRETTY_NAME=\"Fedora Linux 43\"\n";
        assert_eq!(
            Distro::parse(fedora),
            Distro::Other {
                name: "Fedora Linux 43".into()
            }
        );
        assert!(matches!(Distro::parse(""), Distro::Other { .. }));
    }
}
