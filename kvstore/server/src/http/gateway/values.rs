//! Splits an HTTP request body into JSON values while the body is still arriving.

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use tonic::Status;

/// Splits a byte stream into JSON objects. Other top-level JSON values are rejected, because every
/// etcd request is an object.
///
/// The splitter only counts braces outside of strings. Other syntax errors are detected later, when
/// the object is parsed.
#[derive(Debug, Default)]
pub(super) struct Splitter {
    bytes: BytesMut,
    /// The number of buffered bytes that have already been searched for the end of the JSON object.
    scanned: usize,
    depth: usize,
    string: StringState,
}

/// Whether the JSON scanner is inside a string literal, where braces must not be counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StringState {
    #[default]
    Outside,
    Inside,
    /// The scanner is inside a JSON string, directly after a backslash.
    Escaped,
}

impl Splitter {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the number of buffered bytes that do not yet form a complete JSON value.
    pub(super) fn pending(&self) -> usize {
        self.bytes.len()
    }

    /// Removes the next complete JSON object from the buffer, or returns `None` if more bytes are
    /// needed. The object ends where its braces balance, not counting braces inside strings. Each
    /// call resumes scanning where the previous call stopped.
    ///
    /// # Errors
    /// Fails if the next JSON value is not an object.
    pub(super) fn next(&mut self) -> Result<Option<Bytes>, Status> {
        // Discard the whitespace between JSON objects.
        if self.scanned == 0 {
            let whitespace_len = self
                .bytes
                .iter()
                .take_while(|byte| byte.is_ascii_whitespace())
                .count();
            self.bytes.advance(whitespace_len);
        }

        while let Some(byte) = self.bytes.get(self.scanned).copied() {
            self.scanned += 1;
            match (self.string, byte) {
                (StringState::Inside, b'\\') => self.string = StringState::Escaped,
                (StringState::Inside, b'"') => self.string = StringState::Outside,
                (StringState::Escaped, _) | (StringState::Outside, b'"') if self.depth > 0 => {
                    self.string = StringState::Inside;
                }
                (StringState::Outside, b'{') => self.depth += 1,
                // A top-level value must start with an opening brace, so reject any other byte.
                (StringState::Outside, _) if self.depth == 0 => {
                    let token = char::from(byte);
                    let text = format!("proto: syntax error: unexpected token {token}");
                    return Err(Status::invalid_argument(text));
                }
                (StringState::Outside, b'}') => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        let value = self.bytes.split_to(self.scanned).freeze();
                        self.scanned = 0;
                        return Ok(Some(value));
                    }
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

/// Reads a sequence of JSON values from a request body.
#[derive(Debug)]
pub(super) struct Values {
    body: Limited<Incoming>,
    splitter: Splitter,
    /// The maximum size of one JSON value in bytes.
    max_value: usize,
}

impl Values {
    pub(super) fn new(body: Limited<Incoming>, max_value: usize) -> Self {
        Self {
            body,
            splitter: Splitter::default(),
            max_value,
        }
    }

    /// Returns the next JSON value, or `None` at the end of the request body or after an error.
    pub(super) async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        loop {
            match self.splitter.next() {
                Ok(Some(value)) => return Some(Ok(value)),
                Ok(None) => {}
                Err(status) => return Some(Err(status)),
            }
            if self.splitter.pending() > self.max_value {
                return Some(Err(too_large()));
            }

            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Some(data) = frame.data_ref() {
                        self.splitter.push(data);
                    }
                }
                Some(Err(error)) if error.is::<LengthLimitError>() => {
                    return Some(Err(too_large()));
                }
                Some(Err(error)) => return Some(Err(Status::invalid_argument(error.to_string()))),
                None if self.splitter.pending() > 0 => {
                    self.splitter = Splitter::default();
                    return Some(Err(Status::invalid_argument("unexpected EOF")));
                }
                None => return None,
            }
        }
    }
}

fn too_large() -> Status {
    Status::resource_exhausted("grpc: received message larger than max")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns all values, and whether there was an error.
    fn split<'b>(chunks: impl IntoIterator<Item = &'b [u8]>) -> (Vec<Bytes>, bool) {
        let mut splitter = Splitter::default();
        let mut values = Vec::new();
        for chunk in chunks {
            splitter.push(chunk);
            loop {
                match splitter.next() {
                    Ok(Some(value)) => values.push(value),
                    Ok(None) => break,
                    Err(_) => return (values, true),
                }
            }
        }
        (values, false)
    }

    #[test]
    fn braces_in_strings_do_not_count() {
        let (values, _) = split([&br#" {"a":"}\"{"} {"b":{}}{"c"#[..]]);
        assert_eq!(values, [&br#"{"a":"}\"{"}"#[..], br#"{"b":{}}"#]);
    }

    #[test]
    fn other_values_than_objects_are_refused() {
        for invalid in ["[]", "null", "1", "\"a\"", "}", "{} x"] {
            assert!(split([invalid.as_bytes()]).1, "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_how_bytes_arrive(
            objects in prop::collection::vec("\\{(\"[a{}\\\\ \"]{0,6}\":1,?){0,3}\\}", 0..4),
            cut in 1_usize..9,
        ) {
            let text = objects.join(" ");
            prop_assert_eq!(split(text.as_bytes().chunks(cut)), split([text.as_bytes()]));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let (values, _) = split(bytes.chunks(3));
            prop_assert!(values.iter().map(Bytes::len).sum::<usize>() <= bytes.len());
        }

        #[test]
        fn valid_objects_are_returned_unchanged(keys in prop::collection::vec(".*", 0..5)) {
            let texts: Vec<String> =
                keys.iter().map(|key| serde_json::json!({ key.clone(): [key, { "x": key }] }).to_string()).collect();
            let (values, refused) = split([texts.join("\n").as_bytes()]);
            prop_assert!(!refused);
            let values: Vec<&str> = values.iter().map(|value| std::str::from_utf8(value).unwrap()).collect();
            prop_assert_eq!(values, texts);
        }
    }
}
