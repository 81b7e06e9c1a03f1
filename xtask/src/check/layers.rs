//! Checks that a module imports only from modules in lower layers of its crate.
//!
//! The root of a crate lists its modules from the top layer down, with an empty line after each layer. Modules of one
//! layer do not use each other. Tests and links in comments may name any module.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, anyhow};
use proc_macro2::{Delimiter, Ident, TokenStream, TokenTree};

use super::rust_files;

/// The root source files of the crates whose modules must form layers.
const ROOTS: [&str; 7] = [
    "agent/mesh/src/lib.rs",
    "agent/proxy/src/lib.rs",
    "agent/src/lib.rs",
    "apiserver/objects/src/lib.rs",
    "apiserver/src/lib.rs",
    "bpf/programs/src/main.rs",
    "clusterctl/src/main.rs",
];

/// Returns a message for each import that violates the layering.
pub(super) fn violations(workspace: &Path) -> anyhow::Result<Vec<String>> {
    let read = |path: &Path| {
        fs::read_to_string(workspace.join(path))
            .with_context(|| format!("cannot read {}", path.display()))
    };

    let mut messages = Vec::new();
    for root in ROOTS.map(Path::new) {
        let layers = Layers::parse(&read(root)?);
        let folder = root.parent().context("a root is in a folder")?;
        for file in rust_files(&workspace.join(folder))? {
            let file = file.strip_prefix(workspace)?;
            let module = file.strip_prefix(folder)?.with_extension("");
            let module: Vec<_> = module.iter().filter_map(|name| name.to_str()).collect();
            let code = read(file)?
                .parse()
                .map_err(|error| anyhow!("{}: {error}", file.display()))?;

            for (line, imported_module) in layers.upward_imports(&module, code) {
                let file = file.display();
                let root = root.display();
                let importing_module = module[0];
                messages.push(format!(
"{file}:{line}: {importing_module} uses {imported_module}, which is not below it in {root}: move the item down"
));
            }
        }
    }
    Ok(messages)
}

struct Layers {
    /// The layer of each module. A larger number is a lower layer.
    layer_of: BTreeMap<String, usize>,
    /// Maps each item that the crate root exports to the module that it comes from.
    module_of: BTreeMap<String, String>,
}

impl Layers {
    fn parse(root: &str) -> Self {
        let mut layer_of = BTreeMap::new();
        for (layer, paragraph) in root.split("\n\n").enumerate() {
            let names = paragraph.lines().filter_map(|line| {
                line.trim_start_matches("pub ")
                    .strip_prefix("mod ")?
                    .split_once(';')
                    .map(|(name, _)| name)
            });
            layer_of.extend(names.map(|name| (name.to_owned(), layer)));
        }

        let mut module_of = BTreeMap::new();
        for export in root
            .split("\npub use ")
            .skip(1)
            .filter_map(|rest| rest.split(';').next())
        {
            let mut words = export.split(|c: char| !c.is_alphanumeric() && c != '_');
            let module = words.next().unwrap_or_default();
            module_of.extend(words.map(|word| (word.to_owned(), module.to_owned())));
        }

        Self {
            layer_of,
            module_of,
        }
    }

    /// Finds the imports in `code`, the source of `module`, that refer to another module in the
    /// same or a higher layer. Returns the line number and the imported module for each.
    fn upward_imports(&self, module: &[&str], code: TokenStream) -> Vec<(usize, &str)> {
        if module.contains(&"tests") {
            return Vec::new();
        }
        let Some(own_layer) = self.layer_of.get(module[0]) else {
            return Vec::new();
        };

        let upward = names_in_root(code, module.len())
            .into_iter()
            .filter_map(|name| {
                let text = name.to_string();
                let exported = || self.layer_of.get_key_value(self.module_of.get(&text)?);
                let (used, layer) = self.layer_of.get_key_value(&text).or_else(exported)?;
                (used != module[0] && layer <= own_layer)
                    .then(|| (name.span().start().line, used.as_str()))
            });
        upward.collect()
    }
}

/// The number of tokens in a path segment such as `super::`: a name and two colons.
const SEGMENT_TOKENS: usize = 3;

/// The number of tokens in an inline module: the keyword `mod`, the name and the body.
const INLINE_MODULE_TOKENS: usize = 3;

/// Returns the top-level modules and items that `code` refers to, such as `a` for `crate::a::b`.
///
/// `code` is `depth` modules below the crate root, so a path that starts with `depth` times
/// `super::` also refers to the root. Modules named `tests` are ignored.
fn names_in_root(code: TokenStream, depth: usize) -> Vec<Ident> {
    let tokens: Vec<TokenTree> = code.into_iter().collect();
    let mut names = Vec::new();
    let mut rest = &tokens[..];
    while let Some(first) = rest.first() {
        let super_count = rest
            .chunks(SEGMENT_TOKENS)
            .take_while(|segment| is_segment(segment, "super"))
            .count();
        let starts_at_root = is_segment(rest, "crate") || super_count == depth;

        let consumed_tokens = match rest {
            // The body of an inline module is one level further from the crate root.
            [
                TokenTree::Ident(keyword),
                TokenTree::Ident(name),
                TokenTree::Group(body),
                ..,
            ] if keyword == "mod" => {
                if name != "tests" {
                    names.extend(names_in_root(body.stream(), depth + 1));
                }
                INLINE_MODULE_TOKENS
            }
            _ if starts_at_root => {
                // Skip the `crate::` or `super::` prefix, and collect the names directly after it.
                let prefix_len = SEGMENT_TOKENS * super_count.max(1);
                names.extend(rest.get(prefix_len).map_or_default(first_names));
                prefix_len + 1
            }
            _ => {
                if let TokenTree::Group(group) = first {
                    names.extend(names_in_root(group.stream(), depth));
                }
                // No path from the crate root starts here, so advance by one token. Skip a chain of
                // `super::` as a whole, so that its tail is not mistaken for such a path.
                (SEGMENT_TOKENS * super_count).max(1)
            }
        };
        rest = rest.get(consumed_tokens..).unwrap_or_default();
    }
    names
}

/// Whether the tokens begin with `word::`.
fn is_segment(tokens: &[TokenTree], word: &str) -> bool {
    matches!(tokens, [TokenTree::Ident(name), TokenTree::Punct(a), TokenTree::Punct(b), ..]
        if name == word && a.as_char() == ':' && b.as_char() == ':')
}

/// Returns the first segment of each path in an import: `a` for `a`, and `a` and `c` for
/// `{a::b, c}`.
fn first_names(token: &TokenTree) -> Vec<Ident> {
    match token {
        TokenTree::Ident(name) => vec![name.clone()],
        TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
            let tokens: Vec<TokenTree> = group.stream().into_iter().collect();
            let paths = tokens
                .split(|token| matches!(token, TokenTree::Punct(comma) if comma.as_char() == ','));
            paths
                .filter_map(<[_]>::first)
                .flat_map(first_names)
                .collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "//! A crate.\n\npub mod top;\n\nmod left;\nmod right;\n\nmod bottom;\n\npub use top::{\n    Exported,\n};\n";

    fn upward(module: &[&str], code: &str) -> Vec<String> {
        let layers = Layers::parse(ROOT);
        let found = layers.upward_imports(module, code.parse().unwrap());
        found
            .into_iter()
            .map(|(line, used)| format!("{line} {used}"))
            .collect()
    }

    #[test]
    fn a_module_may_use_itself_and_lower_layers() {
        assert_eq!(
            upward(
                &["left", "part"],
                "use crate::{bottom::top, left}; use super::top;"
            ),
            [""; 0]
        );
    }

    #[test]
    fn each_way_to_name_a_higher_module_is_found() {
        for code in [
            "use crate::top::Item;",
            "use crate::{bottom::Item, top::{A, B}};",
            "use crate::Exported;",
            "use super::super::top;",
            "fn f() { println!(\"{}\", crate::top::VALUE); }",
            "mod inner { use super::super::super::top; }",
        ] {
            assert_eq!(
                upward(&["left", "part"], &format!("\n{code}")),
                ["2 top"],
                "{code}"
            );
        }
    }

    #[test]
    fn modules_of_one_layer_do_not_use_each_other() {
        assert_eq!(upward(&["left"], "use super::right;"), ["1 right"]);
    }

    #[test]
    fn tests_and_comments_may_name_any_module() {
        assert_eq!(
            upward(
                &["bottom"],
                "/// See [`crate::top`].\nmod tests { use crate::top; }"
            ),
            [""; 0]
        );
        assert_eq!(upward(&["bottom", "tests"], "use crate::top;"), [""; 0]);
    }
}
