//! Sets an annotation in a manifest, without touching the rest of the text.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::document::{self, Document};
use super::locate::locate;
use super::{DirectoryError, manifest, scan};
use crate::model::{FieldPath, ObjectId};

/// The content of a manifest file before and after an annotation is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnnotatedFile {
    pub path: PathBuf,
    /// The line number at which the annotation was set, counted from 1.
    pub line: usize,
    pub before: String,
    /// The file content after the change. It equals `before` if the annotation already has the
    /// value.
    pub after: String,
}

/// Why an annotation cannot be set.
#[derive(Debug, thiserror::Error)]
pub enum AnnotationError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("no manifest in {} has the {id}", dir.display())]
    Missing { id: ObjectId, dir: PathBuf },
    /// The manifest's formatting cannot be edited safely, for example JSON or an empty `{}` map.
    #[error("the text of the {id} cannot be changed safely: add the annotation to {}:{line} yourself", path.display())]
    Style {
        id: ObjectId,
        path: PathBuf,
        line: usize,
    },
}

/// Finds an object in a manifest directory, and returns the content of its file with the annotation
/// set. The file itself is not modified.
///
/// # Errors
/// [`AnnotationError`] if the object is not found, or its text cannot be changed safely.
pub fn annotate(
    dir: &Path,
    id: &ObjectId,
    annotation: &str,
    value: &str,
) -> Result<AnnotatedFile, AnnotationError> {
    for (name, text) in scan::scan(dir)? {
        let Ok(before) = text else { continue };
        let Some(result) = annotated_text(&before, id, annotation, value) else {
            continue;
        };

        let path = dir.join(name);
        let style_error = |line| AnnotationError::Style {
            id: id.clone(),
            path: path.clone(),
            line,
        };
        let (line, after) = result.map_err(style_error)?;
        return Ok(AnnotatedFile {
            path,
            line,
            before,
            after,
        });
    }
    Err(AnnotationError::Missing {
        id: id.clone(),
        dir: dir.to_owned(),
    })
}

/// Sets an annotation in the text of a file. Returns `None` if the file does not contain the object.
///
/// On success, the result holds the number of the changed line and the new text. If the text cannot
/// be changed safely, the error is the line number of the object's `metadata`.
fn annotated_text(
    text: &str,
    id: &ObjectId,
    annotation: &str,
    value: &str,
) -> Option<Result<(usize, String), usize>> {
    let documents = document::split(text);
    let mut objects = documents
        .iter()
        .flat_map(manifest::declared_objects)
        .filter_map(Result::ok);
    let object = objects.find(|object| object.id() == *id)?;

    let metadata = FieldPath::of(&["metadata"]);
    let line_of = |path: &FieldPath| line(&object.document, path);
    let metadata_line = line_of(&metadata)?;
    let declared: Value = manifest::parse(&object.document).ok()?;
    let annotations = &declared["metadata"]["annotations"];
    if annotations[annotation] == value {
        return Some(Ok((
            line_of(&metadata.field("annotations").field(annotation))?,
            text.to_owned(),
        )));
    }

    let mut lines: Vec<String> = text.split_inclusive('\n').map(str::to_owned).collect();
    let changed_line =
        write_annotation(&mut lines, &object.document, annotations, annotation, value)?;

    // Editing lines only works for block-style YAML, so verify the result by parsing it.
    let new_text = lines.concat();
    if has_only_changed(text, &new_text, id, annotation, value) {
        Some(Ok((changed_line, new_text)))
    } else {
        Some(Err(metadata_line))
    }
}

/// Edits the `lines` of a YAML file to set an annotation on the object in `document`, which currently
/// has `annotations`. Returns the number of the first changed line, counted from 1.
fn write_annotation(
    lines: &mut Vec<String>,
    document: &Document,
    annotations: &Value,
    annotation: &str,
    value: &str,
) -> Option<usize> {
    let metadata = FieldPath::of(&["metadata"]);
    let line_of = |path: &FieldPath| line(document, path);
    let quoted_value = json!(value);

    if annotations.get(annotation).is_some() {
        // Replace the value of the existing annotation.
        let line = line_of(&metadata.field("annotations").field(annotation))?;
        let key_end = lines.get(line - 1)?.find(annotation)? + annotation.len();
        // The YAML key may be quoted, so the colon before the value need not directly follow the
        // annotation's name.
        let colon = key_end + lines[line - 1][key_end..].find(':')?;
        lines[line - 1] = format!("{}: {quoted_value}\n", &lines[line - 1][..colon]);
        Some(line)
    } else if annotations.is_object() {
        // Add an entry to the existing annotations.
        let annotations_line = line_of(&metadata.field("annotations"))?;
        let indent = child_indent(lines, annotations_line);
        lines.insert(
            annotations_line,
            format!("{indent}{annotation}: {quoted_value}\n"),
        );
        Some(annotations_line + 1)
    } else {
        // The object has no annotations yet, so add an `annotations` map below `metadata`.
        let metadata_line = line_of(&metadata)?;
        let indent = child_indent(lines, metadata_line);
        lines.insert(
            metadata_line,
            format!("{indent}annotations:\n{indent}  {annotation}: {quoted_value}\n"),
        );
        Some(metadata_line + 1)
    }
}

fn line(document: &Document, path: &FieldPath) -> Option<usize> {
    usize::try_from(locate(document, path)?.line)
        .ok()
        .filter(|line| *line > 0)
}

/// Returns the indentation of the first line after `parent` that has content.
fn child_indent(lines: &[String], parent: usize) -> String {
    let has_content =
        |line: &&String| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let child = lines[parent..].iter().find(has_content);
    let indent = child.map(|line| line.chars().take_while(|char| *char == ' ').collect());
    indent.unwrap_or_default()
}

/// Verifies an edit of a manifest file: `new_text` must parse to the same objects as `old_text`,
/// except that the object `id` now has `annotation` set to `value`.
fn has_only_changed(
    old_text: &str,
    new_text: &str,
    id: &ObjectId,
    annotation: &str,
    value: &str,
) -> bool {
    let objects = |text: &str| {
        let documents = document::split(text);
        let objects = documents.iter().flat_map(manifest::declared_objects);
        let objects = objects.map(|object| {
            let object = object.ok()?;
            Some((
                object.id(),
                manifest::parse::<Value>(&object.document).ok()?,
            ))
        });
        objects.collect::<Option<Vec<_>>>()
    };
    let Some(mut expected_objects) = objects(old_text) else {
        return false;
    };

    if let Some((_, object)) = expected_objects
        .iter_mut()
        .find(|(object_id, _)| object_id == id)
    {
        if !object["metadata"]["annotations"].is_object() {
            object["metadata"]["annotations"] = json!({});
        }
        object["metadata"]["annotations"][annotation] = json!(value);
    }
    objects(new_text) == Some(expected_objects)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "service.cilium.io/global";

    fn annotated(text: &str) -> Result<(usize, String), usize> {
        annotated_text(
            text,
            &ObjectId::new("Service", Some("shop"), "web"),
            KEY,
            "true",
        )
        .unwrap()
    }

    #[test]
    fn only_the_annotation_changes() {
        let service = "kind: Service\napiVersion: v1\nmetadata:\n  # front end\n  name: web\n  namespace: shop\n";
        let others = "# first\n---\nkind: Service\napiVersion: v1\nmetadata: {name: other}\n---\n";
        let added = "metadata:\n  annotations:\n    service.cilium.io/global: \"true\"\n";
        let expected = format!("{others}{}", service.replace("metadata:\n", added));
        assert_eq!(annotated(&format!("{others}{service}")), Ok((10, expected)));

        let with = |annotation: &str| {
            format!("{service}  annotations:\n{annotation}    x: y\nspec: {{}}\n")
        };
        let expected = with("    service.cilium.io/global: \"true\"\n");
        assert_eq!(annotated(&with("")), Ok((8, expected.clone())));
        assert_eq!(
            annotated(&with("    service.cilium.io/global: \"false\" # not yet\n")),
            Ok((8, expected.clone()))
        );
        assert_eq!(annotated(&expected), Ok((8, expected.clone())));
    }

    #[test]
    fn a_text_in_another_style_is_left_alone() {
        let json = r#"{"kind": "Service", "apiVersion": "v1", "metadata": {"name": "web", "namespace": "shop"}}"#;
        assert_eq!(annotated(json), Err(1));
        let empty = "kind: Service\napiVersion: v1\nmetadata:\n  name: web\n  namespace: shop\n  annotations: {}\n";
        assert_eq!(annotated(empty), Err(3));
    }
}
