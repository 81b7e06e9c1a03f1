//! Finds the line and column of a field in a document.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_saphyr::Spanned;

use super::document::Document;
use super::problem::Position;
use crate::objects::FieldPath;

/// Returns the position of the field, or of its innermost existing parent.
pub(super) fn locate(document: &Document, path: &FieldPath) -> Option<Position> {
    let root: Spanned<Tree> = document.parse().ok()?;
    let mut found = root.referenced;
    let mut tree = root.value;
    for segment in path.segments() {
        let child = match tree {
            Tree::Map(entries) => {
                entries
                    .into_iter()
                    .find(|(key, _)| key.value == segment)
                    .map(|(key, value)| {
                        // For a scalar, return the position of the value. For maps and lists, return that of the
                        // key.
                        let position = if matches!(value.value, Tree::Scalar) {
                            value.referenced
                        } else {
                            key.referenced
                        };
                        (position, value.value)
                    })
            }
            Tree::Seq(mut elements) => segment
                .parse::<usize>()
                .ok()
                .filter(|at| *at < elements.len())
                .map(|at| elements.swap_remove(at))
                .map(|element| (element.referenced, element.value)),
            Tree::Scalar => None,
        };
        let Some((position, value)) = child else {
            break;
        };
        found = position;
        tree = value;
    }
    document.position(found)
}

/// The structure of a document, without its scalars.
enum Tree {
    Map(Vec<(Spanned<String>, Spanned<Tree>)>),
    Seq(Vec<Spanned<Tree>>),
    Scalar,
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TreeVisitor)
    }
}

struct TreeVisitor;

impl<'de> Visitor<'de> for TreeVisitor {
    type Value = Tree;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("anything")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Tree, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(Tree::Map(entries))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Tree, A::Error> {
        let mut elements = Vec::new();
        while let Some(element) = seq.next_element()? {
            elements.push(element);
        }
        Ok(Tree::Seq(elements))
    }

    fn visit_bool<E>(self, _: bool) -> Result<Tree, E> {
        Ok(Tree::Scalar)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Tree, E> {
        Ok(Tree::Scalar)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Tree, E> {
        Ok(Tree::Scalar)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Tree, E> {
        Ok(Tree::Scalar)
    }

    fn visit_str<E>(self, _: &str) -> Result<Tree, E> {
        Ok(Tree::Scalar)
    }

    fn visit_bytes<E>(self, _: &[u8]) -> Result<Tree, E> {
        Ok(Tree::Scalar)
    }

    fn visit_unit<E>(self) -> Result<Tree, E> {
        Ok(Tree::Scalar)
    }

    fn visit_none<E>(self) -> Result<Tree, E> {
        Ok(Tree::Scalar)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Tree, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Tree::Scalar)
    }
}
