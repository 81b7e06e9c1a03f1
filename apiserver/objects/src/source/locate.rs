//! Finds the line and column of a field in a document.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{Location, Spanned};

use super::document::Document;
use super::problem::Position;
use crate::model::FieldPath;

/// Returns the line and column of a field in a YAML document. If the field does not exist, returns
/// the position of its closest existing parent.
pub(super) fn locate(document: &Document, path: &FieldPath) -> Option<Position> {
    let root: Spanned<Tree> = document.parse().ok()?;
    let mut location = root.referenced;
    let mut tree = root.value;

    for segment in path.segments() {
        let Some((child_location, child)) = tree.into_child(segment) else {
            break;
        };
        location = child_location;
        tree = child;
    }
    document.position(location)
}

/// The nested maps and lists of a YAML document with their locations, without the scalar values.
enum Tree {
    Map(Vec<(Spanned<String>, Spanned<Tree>)>),
    Seq(Vec<Spanned<Tree>>),
    Scalar,
}

impl Tree {
    /// Returns the child of this YAML node whose map key or list index is `segment`, and the
    /// child's location in the document.
    fn into_child(self, segment: &str) -> Option<(Location, Self)> {
        match self {
            Self::Map(entries) => {
                let (key, value) = entries.into_iter().find(|(key, _)| key.value == segment)?;
                // Report the position of the field's value if it is a scalar, and the position of
                // the field's key if the value is a map or list.
                let location = if matches!(value.value, Self::Scalar) {
                    value.referenced
                } else {
                    key.referenced
                };
                Some((location, value.value))
            }
            Self::Seq(elements) => {
                let index: usize = segment.parse().ok()?;
                let element = elements.into_iter().nth(index)?;
                Some((element.referenced, element.value))
            }
            Self::Scalar => None,
        }
    }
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
