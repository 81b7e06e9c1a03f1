//! Finds the Debian mirror of this system in the package sources of apt, see sources.list(5).

/// The Debian mirror from which this system installs its packages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mirror {
    pub(crate) uri: String,
    /// The keyring file for signatures of this mirror, if the sources name one.
    pub(crate) signed_by: Option<String>,
}

/// An apt source entry of type `deb`, which provides binary packages.
#[derive(Debug, PartialEq, Eq)]
struct Source {
    uris: Vec<String>,
    suites: Vec<String>,
    components: Vec<String>,
    signed_by: Option<String>,
}

/// Finds the mirror for the release `codename` in the contents of `*.list` and `*.sources` files.
pub(crate) fn find_mirror(
    one_line: &[String],
    deb822: &[String],
    codename: &str,
) -> Option<Mirror> {
    let sources = deb822.iter().flat_map(|text| parse_deb822(text));
    let sources = sources.chain(one_line.iter().flat_map(|text| parse_one_line(text)));
    let is_main_archive = |source: &Source| {
        // Accept the Debian release by its codename or by an alias such as `stable`. Suites such
        // as `bookworm-security` do not match, because they are served from other archives.
        let suites = [codename, "stable", "oldstable", "testing", "unstable"];
        source
            .suites
            .iter()
            .any(|suite| suites.contains(&suite.as_str()))
            && source
                .components
                .iter()
                .any(|component| component == "main")
    };

    let source = sources.into_iter().find(is_main_archive)?;
    let uri = source
        .uris
        .into_iter()
        .find(|uri| uri.starts_with("http"))?;
    Some(Mirror {
        uri,
        signed_by: source.signed_by,
    })
}

/// Parses apt sources in the traditional one-line format:
/// `deb [option=value …] uri suite component…`.
fn parse_one_line(text: &str) -> Vec<Source> {
    let parse = |line: &str| {
        let rest = line.split('#').next()?.trim().strip_prefix("deb")?;
        let rest = rest
            .starts_with(char::is_whitespace)
            .then(|| rest.trim_start())?;
        let (options, rest) = match rest.strip_prefix('[') {
            Some(rest) => rest.split_once(']')?,
            None => ("", rest),
        };
        let signed_by = options
            .split_whitespace()
            .find_map(|option| option.strip_prefix("signed-by="));
        let mut words = rest.split_whitespace().map(str::to_owned);
        Some(Source {
            uris: vec![words.next()?],
            suites: vec![words.next()?],
            components: words.collect(),
            signed_by: signed_by.and_then(keyring_file),
        })
    };
    text.lines().filter_map(parse).collect()
}

/// Parses apt sources in the deb822 format: paragraphs of `Field: value`, continued on indented
/// lines.
fn parse_deb822(text: &str) -> Vec<Source> {
    let without_comments: Vec<&str> = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(str::trim_end)
        .collect();
    without_comments
        .split(|line| line.is_empty())
        .filter_map(parse_paragraph)
        .collect()
}

/// Returns the value of a field in a deb822 paragraph, joined with its indented continuation lines.
/// Field names are case-insensitive.
fn field_value(lines: &[&str], name: &str) -> Option<String> {
    let is_field = |line: &&str| {
        line.split_once(':')
            .is_some_and(|(key, _)| key.eq_ignore_ascii_case(name))
    };
    let start = lines.iter().position(is_field)?;
    let (_, first_line) = lines.get(start)?.split_once(':')?;
    let continuation_lines = lines
        .iter()
        .skip(start + 1)
        .take_while(|line| line.starts_with([' ', '\t']));

    let parts: Vec<&str> = std::iter::once(first_line)
        .chain(continuation_lines.copied())
        .map(str::trim)
        .collect();
    Some(parts.join(" "))
}

/// Parses one deb822 paragraph. Returns `None` unless it is an enabled source of binary packages.
fn parse_paragraph(lines: &[&str]) -> Option<Source> {
    let field = |name: &str| field_value(lines, name);
    let words = |name: &str| -> Vec<String> {
        field(name)
            .unwrap_or_default()
            .split_whitespace()
            .map(str::to_owned)
            .collect()
    };

    let enabled = field("Enabled")
        .is_none_or(|value| !matches!(value.to_lowercase().as_str(), "no" | "false" | "0"));
    let binary = words("Types").iter().any(|kind| kind == "deb");
    (enabled && binary).then(|| Source {
        uris: words("URIs"),
        suites: words("Suites"),
        components: words("Components"),
        signed_by: field("Signed-By").as_deref().and_then(keyring_file),
    })
}

/// Returns the keyring path from an apt source's `Signed-By` field, or `None` if the field holds
/// something else, such as fingerprints or an embedded key.
fn keyring_file(signed_by: &str) -> Option<String> {
    (signed_by.starts_with('/') && !signed_by.contains([' ', ','])).then(|| signed_by.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_sources_are_parsed_with_and_without_options() {
        let text = "# deb http://commented.example/debian bookworm main\n\
            deb-src http://source.example/debian bookworm main\n\
            deb http://security.example/debian-security bookworm-security main\n\
            deb [arch=amd64 signed-by=/usr/share/keyrings/a.gpg] http://mirror.example/debian bookworm main contrib # why\n";
        let mirror = find_mirror(&[text.into()], &[], "bookworm");
        let keyring = Some("/usr/share/keyrings/a.gpg".to_owned());
        assert_eq!(
            mirror,
            Some(Mirror {
                uri: "http://mirror.example/debian".into(),
                signed_by: keyring
            })
        );
        let plain = "deb http://plain.example/debian stable main\n".to_owned();
        let mirror = find_mirror(&[plain], &[], "bookworm");
        assert_eq!(
            mirror,
            Some(Mirror {
                uri: "http://plain.example/debian".into(),
                signed_by: None
            })
        );
    }

    #[test]
    fn deb822_sources_are_parsed_with_comments_and_continued_lines() {
        let text = "Enabled: no\nTypes: deb\nURIs: http://off.example/debian\nSuites: bookworm\nComponents: main\n\n\
            Types: deb deb-src\n# a comment\nURIs:\n http://mirror.example/debian\nsuites: bookworm bookworm-updates\n\
            Components: main\nSigned-By: /usr/share/keyrings/b.gpg\n";
        let keyring = Some("/usr/share/keyrings/b.gpg".to_owned());
        let expected = Mirror {
            uri: "http://mirror.example/debian".into(),
            signed_by: keyring,
        };
        assert_eq!(find_mirror(&[], &[text.into()], "bookworm"), Some(expected));
    }

    #[test]
    fn an_inline_key_is_not_a_keyring_path() {
        let text = "Types: deb\nURIs: http://m.example/debian\nSuites: bookworm\nComponents: main\n\
            Signed-By:\n -----BEGIN PGP PUBLIC KEY BLOCK-----\n .\n mDMEY865UxYJ\n";
        let mirror = find_mirror(&[], &[text.into()], "bookworm");
        assert_eq!(
            mirror,
            Some(Mirror {
                uri: "http://m.example/debian".into(),
                signed_by: None
            })
        );
    }

    #[test]
    fn sources_of_other_archives_are_ignored() {
        let other =
            "Types: deb\nURIs: https://vendor.example/apt\nSuites: nodistro\nComponents: main\n"
                .to_owned();
        let local = "deb file:/srv/debian bookworm main\n".to_owned();
        assert_eq!(find_mirror(&[local], &[other], "bookworm"), None);
    }
}
