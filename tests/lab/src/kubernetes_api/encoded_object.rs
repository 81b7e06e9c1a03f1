//! An object that is encoded once, and written many times.

use bytes::Bytes;
use serde_json::{Value, json};

use super::store::name_of;

/// Stands for the version in the text.
const PLACEHOLDER: &str = "<resourceVersion>";

/// For [`SimulatedKubernetesApi::replace`](super::SimulatedKubernetesApi::replace).
#[derive(Debug)]
pub struct EncodedObject {
    pub(super) name: String,
    /// The text before and after the version.
    parts: [String; 2],
}

impl EncodedObject {
    /// # Panics
    /// If the object has no name.
    pub fn new(mut object: Value) -> Self {
        let name = name_of(&object).expect("the object has a name");
        object["metadata"]["resourceVersion"] = json!(PLACEHOLDER);
        let text = object.to_string();
        let parts = text
            .split_once(PLACEHOLDER)
            .expect("the text has the version");
        Self {
            name,
            parts: <[&str; 2]>::from(parts).map(str::to_owned),
        }
    }

    pub(super) fn with_version(&self, version: u64) -> Bytes {
        self.parts.join(&version.to_string()).into()
    }
}
