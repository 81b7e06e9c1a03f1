//! The normal form of the target of an HTTP request (RFC 3986, section 6.2.2), so that rules and
//! server see the same path.

use std::borrow::Cow;

/// The path and the query of a request.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestTarget<'a> {
    /// The target that is forwarded to the server. The path has no unnecessary percent-encoding,
    /// dot segments or double slashes. The query is unchanged.
    pub normal: Cow<'a, str>,
    /// The target with `%2F`, `%5C` and `\` replaced by slashes, as some servers interpret it. The
    /// rules must also allow this form. `None` if the path contains none of these sequences.
    pub decoded: Option<String>,
}

impl<'a> RequestTarget<'a> {
    /// Normalizes a request target. Returns `None` if the path is invalid, or if servers may
    /// disagree about the directory that it refers to.
    pub fn new(target: &'a str) -> Option<Self> {
        let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
        if !path.starts_with('/') && target != "*" {
            return None;
        }
        if is_plain(path) {
            return Some(Self {
                normal: target.into(),
                decoded: None,
            });
        }

        let normal = without_dots(&unescaped(path)?);
        let decoded = ["%2F", "%2f", "%5C", "%5c", "\\"]
            .iter()
            .fold(normal.clone(), |path, slash| path.replace(slash, "/"));

        if decoded.split('/').any(may_be_dot_segment) {
            return None;
        }

        let decoded = (decoded != normal).then(|| without_dots(&decoded) + query);
        Some(Self {
            normal: (normal + query).into(),
            decoded,
        })
    }
}

/// Whether a path needs no normalization, because it contains no `%`, `\`, `//` or `/.`.
fn is_plain(path: &str) -> bool {
    let bytes = path.as_bytes();
    bytes.iter().enumerate().all(|(index, byte)| match byte {
        b'%' | b'\\' => false,
        b'/' => !matches!(bytes.get(index + 1), Some(b'/' | b'.')),
        _ => true,
    })
}

/// Whether a server may interpret a path segment as `.` or `..`.
///
/// Java servers strip path parameters first, so `..;x` means the parent directory. Some other
/// servers decode the path twice.
fn may_be_dot_segment(segment: &str) -> bool {
    let segment = segment
        .to_ascii_lowercase()
        .replace("%252e", ".")
        .replace("%3b", ";")
        .replace("%252f", ";");
    matches!(segment.split(';').next(), Some("." | ".."))
}

/// Decodes the percent-encoded letters, digits and `-._~` in a path. Returns `None` if an escape
/// sequence is invalid or encodes NUL.
fn unescaped(path: &str) -> Option<String> {
    let mut parts = path.split('%');
    let mut plain = parts.next()?.to_owned();
    for part in parts {
        let digits = part
            .get(..2)
            .filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
        let byte = u8::from_str_radix(digits, 16)
            .ok()
            .filter(|byte| *byte != 0)?;
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            plain.push(byte.into());
        } else {
            plain.extend(["%", digits]);
        }
        plain.push_str(&part[2..]);
    }
    Some(plain)
}

/// Resolves the `.` and `..` segments of a URL path and then merges repeated slashes, in the same
/// order as Envoy.
fn without_dots(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }

    let mut plain: String = segments
        .into_iter()
        .filter(|segment| !segment.is_empty())
        .flat_map(|segment| ["/", segment])
        .collect();
    if plain.is_empty() || matches!(path.rsplit('/').next(), Some("" | "." | "..")) {
        plain.push('/');
    }
    plain
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_have_one_form() {
        for (target, expected) in [
            ("/a/b?x=//../%zz", Some("/a/b?x=//../%zz")),
            ("/public/../admin", Some("/admin")),
            ("/public/%2e%2E/admin?x", Some("/admin?x")),
            ("//a///b/./", Some("/a/b/")),
            ("/../..", Some("/")),
            ("/%61%20/.well-known", Some("/a%20/.well-known")),
            ("*", Some("*")),
            ("/public/..%2Fadmin", None),
            ("/public\\..\\admin", None),
            ("/public/..;/admin", None),
            ("/public/%252e%252e/admin", None),
            ("/a%00", None),
            ("/a%+1", None),
            ("/a%", None),
            ("a", None),
        ] {
            assert_eq!(
                RequestTarget::new(target)
                    .map(|target| target.normal)
                    .as_deref(),
                expected,
                "{target}"
            );
        }
        let both = RequestTarget::new("/projects/a%2Fb?x").unwrap();
        assert_eq!(
            (&*both.normal, both.decoded.as_deref()),
            ("/projects/a%2Fb?x", Some("/projects/a/b?x"))
        );
    }

    proptest! {
        #[test]
        fn the_normal_form_is_final(target in r"/([/.a;?%\\é]|\.\.|%2[eEfF5]|%5c|%61|2e){0,12}") {
            let Some(first) = RequestTarget::new(&target) else { return Ok(()) };
            for form in [Some(&*first.normal), first.decoded.as_deref()].into_iter().flatten() {
                let path = form.split('?').next().unwrap();
                prop_assert!(!path.contains("//") && !path.split('/').any(|segment| [".", ".."].contains(&segment)));
            }
            prop_assert_eq!(RequestTarget::new(&first.normal).map(|again| again.normal.into_owned()), Some(first.normal.to_string()));
        }
    }
}
