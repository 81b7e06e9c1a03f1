//! Describes errors and warnings about the cluster's objects in a form that can be shown to users.

use std::fmt;
use std::path::PathBuf;

use crate::model::ObjectId;

/// The hint that tells the user what is enforced in place of a policy that cannot be read.
pub(super) const UNREADABLE_POLICY: &str =
    "its published version stays in use; without one, all pods that it may select are isolated";

/// An error or warning about a manifest file, an object, or the source of the objects.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Problem {
    /// The path relative to the manifest directory. It is empty if the problem is not about a file.
    pub file: PathBuf,
    /// The line and column in the file, or `None` if the problem has no position.
    pub position: Option<Position>,
    pub object: Option<ObjectId>,
    /// A message that describes the problem and names the invalid value.
    pub message: String,
    /// Tells the user what stays in effect until the problem is fixed, or how to fix it.
    pub hint: String,
}

impl Problem {
    /// A problem of the directory or the API itself, not of a file or an object.
    pub(super) fn of_source(message: String, hint: &str) -> Self {
        Self {
            file: PathBuf::new(),
            position: None,
            object: None,
            message,
            hint: hint.to_owned(),
        }
    }
}

/// A position in a file, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    pub line: u64,
    /// The column, counted in characters.
    pub column: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.line, self.column)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.file.as_os_str().is_empty() {
            write!(f, "{}", self.file.display())?;
            if let Some(position) = self.position {
                write!(f, ":{position}")?;
            }
            f.write_str(": ")?;
        }
        if let Some(object) = &self.object {
            write!(f, "{object}: ")?;
        }
        write!(f, "{} ({})", self.message, self.hint)
    }
}
