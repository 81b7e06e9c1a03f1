//! Makes in-process gRPC calls, and converts their messages between JSON and gRPC framing.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Version, header};
use http_body_util::BodyExt;
use prost::Message;
use prost_reflect::{
    DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::access::Credentials;
use crate::buffer_limit::ConnectionBuffers;

/// The length of a gRPC message prefix: a one-byte compression flag and a four-byte length.
const PREFIX_LEN: usize = 5;

/// Converts JSON to a framed gRPC message. As in etcd, unknown fields are ignored, and unknown enum
/// value names are rejected.
pub(super) fn message(descriptor: &MessageDescriptor, json: &[u8]) -> Result<Bytes, Status> {
    let mut fields = serde_json::Deserializer::from_slice(json);
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let message =
        DynamicMessage::deserialize_with_options(descriptor.clone(), &mut fields, &options)
            .map_err(|error| Status::invalid_argument(format!("proto: {error}")))?;

    // The deserializer option that ignores unknown fields also ignores unknown enum value names.
    // etcd rejects such names, so look for them in a second pass over the JSON.
    EnumNames(&Kind::Message(descriptor.clone()))
        .deserialize(&mut serde_json::Deserializer::from_slice(json))
        .map_err(|error| Status::invalid_argument(format!("proto: {error}")))?;

    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX_LEN + length);
    framed.put_u8(0);
    framed.put_u32(
        u32::try_from(length)
            .map_err(|_| Status::resource_exhausted("the message is too large"))?,
    );
    message
        .encode(&mut framed)
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(framed.freeze())
}

/// Walks a JSON value of the given protobuf kind and rejects unknown enum names. Stores nothing.
struct EnumNames<'a>(&'a Kind);

impl<'de> DeserializeSeed<'de> for EnumNames<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.0 {
            Kind::Message(_) | Kind::Enum(_) => deserializer.deserialize_any(self),
            _ => deserializer.deserialize_ignored_any(IgnoredAny).map(drop),
        }
    }
}

impl<'de> Visitor<'de> for EnumNames<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a value")
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<(), E> {
        match self.0 {
            Kind::Enum(kind) if kind.get_value_by_name(name).is_none() => Err(E::custom(format!(
                "invalid value for enum {}: {name:?}",
                kind.name()
            ))),
            _ => Ok(()),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<(), A::Error> {
        while values.next_element_seed(EnumNames(self.0))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            let descriptor = self.0.as_message();
            let field = descriptor.and_then(|descriptor| {
                descriptor
                    .get_field_by_json_name(&name)
                    .or_else(|| descriptor.get_field_by_name(&name))
            });
            match field {
                Some(field) => fields.next_value_seed(EnumNames(&field.kind()))?,
                None => drop(fields.next_value::<IgnoredAny>()?),
            }
        }
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }
}

/// Converts a message to JSON: without unset fields, with the field names of the descriptor, and 64-bit
/// numbers as strings.
pub(super) fn json(descriptor: &MessageDescriptor, message: Bytes) -> Result<String, Status> {
    let internal = |error: String| Status::internal(format!("landbridge: {error}"));
    let message = DynamicMessage::decode(descriptor.clone(), message)
        .map_err(|error| internal(error.to_string()))?;

    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut json = Vec::new();
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options)
        .map_err(|error| internal(error.to_string()))?;
    String::from_utf8(json).map_err(|error| internal(error.to_string()))
}

/// Builds the gRPC request for a call to the JSON API, as if it had arrived from the network.
///
/// The request carries no client certificate, so only the auth token identifies the user.
pub(super) fn request(
    method: &MethodDescriptor,
    headers: &HeaderMap,
    buffers: Option<&ConnectionBuffers>,
    messages: Body,
) -> Request<Body> {
    let mut request = Request::new(messages);
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    // Parsing cannot fail, because service and method names from a protobuf descriptor are always
    // valid in a URL path.
    if let Ok(path) = path.parse() {
        *request.uri_mut() = path;
    }

    request.extensions_mut().insert(Credentials::default());
    if let Some(buffers) = buffers {
        request.extensions_mut().insert(buffers.clone());
    }

    // Forward the auth token, the timeout, and `grpc-metadata-*` headers without their prefix.
    // Metadata names that start with `grpc-` are reserved by gRPC and are dropped.
    let grpc_headers = request.headers_mut();
    for (name, value) in headers {
        if name == header::AUTHORIZATION || name == "grpc-timeout" {
            grpc_headers.append(name, value.clone());
        } else if let Some(name) = name.as_str().strip_prefix("grpc-metadata-")
            && !name.starts_with("grpc-")
            && let Ok(name) = HeaderName::from_bytes(name.as_bytes())
        {
            grpc_headers.append(name, value.clone());
        }
    }

    grpc_headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    grpc_headers.insert(header::TE, HeaderValue::from_static("trailers"));
    request
}

/// Reads the response messages of a gRPC call and converts each message to JSON.
#[derive(Debug)]
pub(super) struct JsonResponses {
    body: Body,
    descriptor: MessageDescriptor,
    buffer: BytesMut,
    /// The outcome of the gRPC call, once the call has ended.
    end: Option<Result<(), Status>>,
}

impl JsonResponses {
    pub(super) fn new(response: Response<Body>, descriptor: MessageDescriptor) -> Self {
        let (head, body) = response.into_parts();
        let end = end(&head.headers);
        Self {
            body,
            descriptor,
            buffer: BytesMut::new(),
            end,
        }
    }

    /// Returns the next response, or `None` once the call has ended successfully.
    pub(super) async fn next(&mut self) -> Option<Result<String, Status>> {
        loop {
            if let Some(message) = self.next_message() {
                return Some(json(&self.descriptor, message));
            }
            if let Some(end) = self.end.replace(Ok(())) {
                return end.err().map(Err);
            }

            self.end = match self.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        self.buffer.extend_from_slice(&data);
                        None
                    }
                    Err(frame) => frame.trailers_ref().and_then(end),
                },
                Some(Err(status)) => Some(Err(status)),
                None => Some(Ok(())),
            };
        }
    }

    /// Returns the next complete gRPC message of the response body.
    fn next_message(&mut self) -> Option<Bytes> {
        let mut prefix = self.buffer.get(1..PREFIX_LEN)?;
        let length = usize::try_from(prefix.get_u32()).ok()?;
        if self.buffer.len() - PREFIX_LEN < length {
            return None;
        }
        self.buffer.advance(PREFIX_LEN);
        Some(self.buffer.split_to(length).freeze())
    }
}

/// Returns the outcome of the call, if these headers or trailers contain it.
fn end(headers: &HeaderMap) -> Option<Result<(), Status>> {
    let status = Status::from_header_map(headers)?;
    Some(if status.code() == Code::Ok {
        Ok(())
    } else {
        Err(status)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use proptest::prelude::*;
    use prost_reflect::DescriptorPool;

    use super::*;
    use crate::grpc::proto::DESCRIPTORS;

    fn descriptor(name: &str) -> MessageDescriptor {
        static POOL: LazyLock<DescriptorPool> =
            LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).unwrap());
        POOL.get_message_by_name(name).unwrap()
    }

    fn round(name: &str, text: &str) -> Result<String, Status> {
        let descriptor = descriptor(name);
        let message = message(&descriptor, text.as_bytes())?;
        json(&descriptor, message.slice(PREFIX_LEN..))
    }

    #[test]
    fn json_is_accepted_in_all_forms_and_returned_like_etcds() {
        let range = |text| round("etcdserverpb.RangeRequest", text).unwrap();
        let expected = r#"{"key":"Zm9v","range_end":"/+8=","limit":"10"}"#;
        assert_eq!(
            range(r#"{"key":"Zm9v","rangeEnd":"_-8","limit":1e1,"revision":null}"#),
            expected
        );
        assert_eq!(
            range(r#"{"key":"Zm9v","range_end":"/+8=","limit":"10","nobody":{"knows":1}}"#),
            expected
        );
        let sorted = r#"{"sort_order":"DESCEND","sort_target":"MOD"}"#;
        assert_eq!(range(r#"{"sort_order":"DESCEND","sort_target":3}"#), sorted);
    }

    #[test]
    fn values_of_the_wrong_type_are_refused() {
        for invalid in [
            "",
            "[]",
            "null",
            r#"{"key":1}"#,
            r#"{"key":"!"}"#,
            r#"{"limit":"x"}"#,
            r#"{"limit":1.5}"#,
            r#"{"serializable":"true"}"#,
            r#"{"sort_order":"SIDEWAYS"}"#,
            r#"{"key":"Zm9v""#,
        ] {
            let refused = round("etcdserverpb.RangeRequest", invalid).unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{invalid}");
        }
        let deep = r#"{"success":[{"request_txn":"#.repeat(1000) + "{}" + &"}]}".repeat(1000);
        assert_eq!(
            round("etcdserverpb.TxnRequest", &deep).unwrap_err().code(),
            Code::InvalidArgument
        );
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text: String, bytes: Vec<u8>) {
            for name in ["etcdserverpb.TxnRequest", "etcdserverpb.WatchRequest", "v3electionpb.ProclaimRequest"] {
                let descriptor = descriptor(name);
                let _ = message(&descriptor, text.as_bytes());
                let _ = message(&descriptor, &bytes);
                let _ = json(&descriptor, bytes.clone().into());
            }
        }

        #[test]
        fn a_request_survives_the_round_trip(key: Vec<u8>, limit: i64, serializable: bool) {
            use base64::Engine;
            let key = base64::engine::general_purpose::STANDARD.encode(key);
            let text = serde_json::json!({ "key": key, "limit": limit.to_string(), "serializable": serializable });
            let back: serde_json::Value =
                serde_json::from_str(&round("etcdserverpb.RangeRequest", &text.to_string()).unwrap()).unwrap();
            prop_assert_eq!(back["key"].as_str().unwrap_or_default(), key);
            prop_assert_eq!(back["limit"].as_str().unwrap_or("0"), limit.to_string());
            prop_assert_eq!(back["serializable"].as_bool().unwrap_or_default(), serializable);
        }
    }
}
