//! Formats flows as JSON.

use landbridge_api::hubble::DESCRIPTORS;
use landbridge_api::hubble::observer::GetFlowsResponse;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::{Value, json};

use crate::text::time;

/// Writes flows as `hubble observe -o json` does.
#[derive(Debug)]
pub struct FlowJson(MessageDescriptor);

impl Default for FlowJson {
    fn default() -> Self {
        let messages =
            DescriptorPool::decode(DESCRIPTORS).expect("the build has compiled the descriptors");
        Self(
            messages
                .get_message_by_name("flow.Flow")
                .expect("flow.proto has this message"),
        )
    }
}

impl FlowJson {
    /// Converts the protobuf-encoded flow of `response` to JSON. Returns `None` if it is malformed.
    pub fn encode(&self, response: &GetFlowsResponse, encoded: &[u8]) -> Option<Value> {
        // Keep the protobuf field names, such as `node_name`, as Hubble's JSON output does.
        let options = SerializeOptions::new().use_proto_field_name(true);
        let flow = DynamicMessage::decode(self.0.clone(), encoded).ok()?;
        let flow = flow
            .serialize_with_options(serde_json::value::Serializer, &options)
            .ok()?;
        let time = humantime::format_rfc3339_nanos(time(response)).to_string();
        Some(json!({ "flow": flow, "node_name": response.node_name, "time": time }))
    }
}
