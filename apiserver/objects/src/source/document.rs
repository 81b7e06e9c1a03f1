//! Splits a YAML file into documents, and a list of objects into one document per object.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_saphyr::{Location, Spanned};

use super::problem::Position;

/// The text of one YAML document in a manifest file, or of one item of a Kubernetes list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Document {
    pub(super) text: String,
    /// The number of lines that precede the document in its file.
    lines_before: usize,
}

impl Document {
    pub(super) fn parse<T: serde::de::DeserializeOwned>(&self) -> Result<T, serde_saphyr::Error> {
        // Lift the parser's limit on comments. By default, serde-saphyr 2.1 rejects more than 32
        // comment lines before a list item.
        let options = serde_saphyr::options! { budget: serde_saphyr::budget! { max_buffered_comment_events: usize::MAX } };
        serde_saphyr::from_str_with_options(&self.text, options)
    }

    /// Converts a location within this YAML document to a line and column in the whole file. Returns
    /// `None` if the parser does not know the location.
    pub(super) fn position(&self, location: Location) -> Option<Position> {
        let line = location.line() + self.lines_before as u64;
        (location.line() > 0).then(|| Position {
            line,
            column: location.column(),
        })
    }

    /// Splits a Kubernetes list into one document for each object in its `items` field.
    ///
    /// # Errors
    /// The parser's error, if the field is not a list.
    pub(super) fn items(&self) -> Result<Vec<Self>, serde_saphyr::Error> {
        #[derive(Deserialize)]
        struct List {
            items: Option<Vec<Spanned<IgnoredAny>>>,
        }

        let list: List = self.parse()?;
        let items = list.items.into_iter().flatten();
        Ok(items.filter_map(|item| self.item(item.defined)).collect())
    }

    fn item(&self, start: Location) -> Option<Self> {
        let text = self
            .text
            .get(usize::try_from(start.span().byte_offset()?).ok()?..)?;
        let line = usize::try_from(start.line()).ok()?.checked_sub(1)?;
        let indent = usize::try_from(start.column()).ok()?.checked_sub(1)?;
        let len = if text.starts_with(['{', '[']) {
            flow_len(text)
        } else {
            block_len(text, indent)
        };

        // Restore the indentation of the first line, so that column numbers match the file.
        let text = " ".repeat(indent) + text.get(..len)?;
        Some(Self {
            text,
            lines_before: self.lines_before + line,
        })
    }
}

/// Returns the length in bytes of the YAML block mapping at the start of `text`. The mapping ends
/// before the first content line that is indented by less than `indent`.
fn block_len(text: &str, indent: usize) -> usize {
    let mut len = 0;
    for line in text.split_inclusive('\n') {
        let content = line.trim_start();
        let is_outside =
            !content.is_empty() && !content.starts_with('#') && line.len() - content.len() < indent;
        if len > 0 && is_outside {
            break;
        }
        len += line.len();
    }
    len
}

/// Returns the length of a JSON-style mapping or list, up to and including its closing bracket.
fn flow_len(text: &str) -> usize {
    let mut depth = 0_usize;
    let mut quote = None;
    let mut is_escaped = false;

    for (offset, char) in text.char_indices() {
        match (quote, char) {
            _ if is_escaped => is_escaped = false,
            (Some('"'), '\\') => is_escaped = true,
            (Some(open), _) if open == char => quote = None,
            (None, '"' | '\'') => quote = Some(char),
            (None, '{' | '[') => depth += 1,
            (None, '}' | ']') if depth <= 1 => return offset + 1,
            (None, '}' | ']') => depth -= 1,
            _ => {}
        }
    }
    text.len()
}

/// Splits a file at its document markers, and omits empty documents.
///
/// A line that starts with `---` is always a marker, because scalars cannot contain it (YAML 1.2.2, sections
/// 6.7 and 9.1.2).
pub(super) fn split(text: &str) -> Vec<Document> {
    // Skip the byte order mark at the start of the file, if there is one.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut documents = Vec::new();
    let mut current_document = Document::default();
    let mut has_content = false;

    for (line_index, line) in text.split_inclusive('\n').enumerate() {
        if is_marker(line) {
            let next = Document {
                text: String::new(),
                lines_before: line_index,
            };
            let finished = std::mem::replace(&mut current_document, next);
            if has_content {
                documents.push(finished);
            }
            has_content = false;
        }
        has_content |= is_content(line);
        current_document.text.push_str(line);
    }
    if has_content {
        documents.push(current_document);
    }
    documents
}

fn is_marker(line: &str) -> bool {
    line.strip_prefix("---")
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(char::is_whitespace))
}

fn is_content(line: &str) -> bool {
    let rest = if is_marker(line) { &line[3..] } else { line };
    let rest = rest.trim();
    !rest.is_empty() && !rest.starts_with('#') && !rest.starts_with('%') && rest != "..."
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(lines_before: usize, text: &str) -> Document {
        Document {
            text: text.to_owned(),
            lines_before,
        }
    }

    #[test]
    fn documents_keep_their_line_numbers() {
        let text = "# nothing here\n---\nkind: A\n---\n---\n# empty\n--- # comment\nkind: B\ntext: |\n  ---\n";
        assert_eq!(
            split(text),
            [
                document(1, "---\nkind: A\n"),
                document(6, "--- # comment\nkind: B\ntext: |\n  ---\n")
            ]
        );
        assert_eq!(split("kind: A"), [document(0, "kind: A")]);
        assert_eq!(split("# x\n\n---\n"), []);
        assert_eq!(split("\u{feff}"), split(""));
    }

    #[test]
    fn items_of_a_list_keep_their_positions() {
        let list = "---\nitems:\n- a: 1\n\n  b:\n  - |\n    - c\n# comment\n-   a: 2\nkind: List\n";
        assert_eq!(
            document(3, list).items().unwrap(),
            [
                document(5, "  a: 1\n\n  b:\n  - |\n    - c\n# comment\n"),
                document(11, "    a: 2\n")
            ]
        );
        let json = r#"{"kind": "List", "items": [{"a": "}\"]"}, {"b": ['{']}]}"#;
        let found = document(0, json).items().unwrap();
        let texts: Vec<_> = found.iter().map(|item| item.text.trim_start()).collect();
        assert_eq!(texts, [r#"{"a": "}\"]"}"#, "{\"b\": ['{']}"]);
        assert_eq!(found[0].text.find('{'), json.find("{\"a\""));
        assert_eq!(document(0, "items:").items().unwrap(), []);
        assert!(document(0, "items: 1").items().is_err());
    }
}
