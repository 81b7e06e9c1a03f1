//! Checks that production code has one binding per `let`.
//!
//! `let (a, b) = (x, y);` makes the reader match names and values by position. Destructuring the
//! result of a call is fine, and so is a refutable pattern such as `let (Some(a), Some(b)) = (x, y) else`.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};

use super::rust_files;

/// The top-level folders with production code.
const FOLDERS: [&str; 7] = [
    "agent",
    "api",
    "apiserver",
    "bpf",
    "clusterctl",
    "daemon",
    "kvstore",
];

/// Returns a message for each `let` that binds several values at once.
pub(super) fn violations(workspace: &Path) -> anyhow::Result<Vec<String>> {
    let mut messages = Vec::new();

    for folder in FOLDERS {
        for file in rust_files(&workspace.join(folder))? {
            let name = file.strip_prefix(workspace)?;
            if name.with_extension("").iter().any(|part| part == "tests") {
                continue;
            }

            let name = name.display();
            let text = fs::read_to_string(&file).with_context(|| format!("cannot read {name}"))?;
            let code = text.parse().map_err(|error| anyhow!("{name}: {error}"))?;
            for line in packed_bindings(code) {
                messages.push(format!("{name}:{line}: write one `let` for each value"));
            }
        }
    }

    Ok(messages)
}

/// Returns the line numbers of statements like `let (a, b) = (x, y);`, except in test modules.
fn packed_bindings(code: TokenStream) -> Vec<usize> {
    use TokenTree::{Group, Ident, Punct};

    let tokens: Vec<TokenTree> = code.into_iter().collect();
    let mut lines = Vec::new();

    for end in 1..=tokens.len() {
        match &tokens[..end] {
            [.., Ident(keyword), Ident(name), Group(_)] if keyword == "mod" && name == "tests" => {}
            [.., Group(group)] => lines.extend(packed_bindings(group.stream())),
            [
                ..,
                Ident(keyword),
                Group(_),
                Punct(_),
                Group(value),
                Punct(last),
            ] if keyword == "let" && is_list(value) && last.as_char() == ';' => {
                lines.push(keyword.span().start().line);
            }
            _ => {}
        }
    }

    lines
}

/// Whether the expression is a comma-separated tuple or array literal, such as `(x, y)` or
/// `[x, y]`.
fn is_list(expression: &Group) -> bool {
    let is_comma = |token| matches!(token, TokenTree::Punct(mark) if mark.as_char() == ',');
    expression.delimiter() != Delimiter::Brace && expression.stream().into_iter().any(is_comma)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_are_packed_for_the_binding_are_refused() {
        for (code, expected_count) in [
            ("let (a, b) = (x, y);", 1),
            ("let [a, mut b] = [x(), y];", 1),
            ("fn f() { run(|| { let ((a, b), c) = (pair(), 1); }); }", 1),
            ("let (sender, receiver) = channel(1, 2);", 0),
            ("let pair = (x, y);", 0),
            ("let (Some(a), Some(b)) = (x, y) else { return };", 0),
            ("mod tests { fn f() { let (a, b) = (x, y); } }", 0),
        ] {
            assert_eq!(
                packed_bindings(code.parse().unwrap()).len(),
                expected_count,
                "{code}"
            );
        }
    }
}
