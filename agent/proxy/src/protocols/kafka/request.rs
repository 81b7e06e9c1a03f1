//! Authorizes a Kafka request, and rewrites its response to match. This module does no I/O.
//!
//! The broker receives the request without the denied topics, and the client receives the response
//! with an error for each denied topic. A broker's own ACLs have the same effect.

use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use landbridge_agent_mesh::RuleList;
use landbridge_kvstore_schema::{KafkaApi, KafkaRule};

use super::layouts::Layout;
use super::message::{Fields, Format, Reader, Topic};
use crate::rules::Access;

/// Error codes of the Kafka protocol.
const NO_ERROR: i16 = 0;
pub(super) const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const GROUP_AUTHORIZATION_FAILED: i16 = 30;
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
const UNSUPPORTED_VERSION: i16 = 35;
const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
/// The highest version of the `ApiVersions` request that the proxy parses, and the first version
/// that uses Kafka's flexible encoding (compact lengths and tagged fields).
const API_VERSIONS_MAX: i16 = 4;
const API_VERSIONS_FLEXIBLE: i16 = 3;
const METADATA: KafkaApi = KafkaApi(3);
const INIT_PRODUCER_ID: KafkaApi = KafkaApi(22);
const ADD_OFFSETS_TO_TXN: KafkaApi = KafkaApi(25);
const END_TXN: KafkaApi = KafkaApi(26);
/// The maximum delay of the response to a Kafka request whose topics are all denied. The delay
/// keeps the client from retrying in a tight loop.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// A network policy rule that allows Kafka requests, paired with the list of L7 rules it came from.
type Rule<'a> = (&'a RuleList, &'a KafkaRule);

/// The header of a Kafka request.
#[derive(Clone, Debug)]
pub(super) struct Header {
    pub(super) api: KafkaApi,
    pub(super) version: i16,
    pub(super) correlation_id: i32,
    client_id: Vec<u8>,
}

/// The result of authorizing a Kafka request: what to forward to the broker, and how to respond.
pub(super) struct Checked<'a> {
    pub(super) header: Header,
    /// Each requested topic with the rule that allows it, if any. A request without topics has a
    /// single element without a topic name.
    pub(super) verdicts: Vec<(Option<Bytes>, Option<Rule<'a>>)>,
    /// The byte chunks that make up the request for the broker. Empty if nothing is forwarded.
    pub(super) forwarded: Vec<Bytes>,
    pub(super) reply: Reply,
}

/// How the proxy answers a request.
#[derive(Debug)]
pub(super) enum Reply {
    /// The proxy forwards the broker's response unchanged.
    Unchanged,
    /// The proxy forwards the broker's response after [`Header::correct`] has added an error for
    /// each denied topic. The fields are the denied topics of each topic list in the request, and
    /// how long to delay the response.
    Corrected(Vec<Vec<Topic>>, Duration),
    /// A response that the proxy generates without asking the broker, and its Kafka error code.
    Own(Bytes, i16),
    /// No response, because the client asked for no acknowledgement (`acks=0`).
    None,
    /// The proxy closes the connection, because the protocol cannot otherwise refuse the request.
    Close,
}

/// Authorizes a Kafka request topic by topic, and removes the denied topics from the request.
///
/// `message` is the request without its length prefix. Returns `None` if the request is malformed.
pub(super) fn check<'a>(access: &'a Access, message: &Bytes) -> Option<Checked<'a>> {
    let mut reader = Reader::new(
        message,
        Format {
            version: 0,
            is_flexible: false,
        },
    );
    let header = Header {
        api: KafkaApi(reader.i16()?),
        version: reader.i16()?,
        correlation_id: reader.i32()?,
        client_id: reader.text()?.to_vec(),
    };

    let layout = header.layout();
    let Some(layout) = layout.filter(|layout| layout.has_topics()) else {
        return Some(check_without_topics(access, message, header, layout));
    };

    // The encoding of everything after the common header depends on the API and its version.
    reader.format = header.format(layout);
    reader.skip_tags()?;
    let fields = reader.body(layout.request)?;

    let verdicts = topic_verdicts(access, &header, &fields);
    let is_kept = |topic: &Topic| header.is_allowed(access, topic);
    let denied = denied_topics(&fields, is_kept);

    let mut forwarded = reader
        .format
        .rewrite(message, &fields.lists, is_kept, &[], NO_ERROR);
    // Fetch sessions are turned off, because they let later requests omit their topics.
    if let Some(offset) = fields.session {
        end_session(&mut forwarded, offset)?;
    }

    let reply = choose_reply(header.api, &fields, denied, verdicts.len());
    Some(Checked {
        header,
        verdicts,
        forwarded,
        reply,
    })
}

/// Returns the name of each topic in a Kafka request, with the rule that allows the topic, if any.
fn topic_verdicts<'a>(
    access: &'a Access,
    header: &Header,
    fields: &Fields,
) -> Vec<(Option<Bytes>, Option<Rule<'a>>)> {
    let names = fields
        .lists
        .iter()
        .flat_map(|list| &list.topics)
        .filter_map(|topic| topic.name.as_ref());
    let mut verdicts: Vec<_> = names
        .map(|name| (Some(name.clone()), header.allowing(access, Some(name))))
        .collect();

    // If the request names no topics, the topics in its response are checked instead.
    if verdicts.is_empty() {
        let rule = rules(access)
            .find(|(_, rule)| rule.covers(header.api, header.version, &header.client_id));
        verdicts.push((None, rule));
    }
    verdicts
}

/// Returns the topics of a Kafka request that policy denies. A request can contain several lists of
/// topics, and the result has one element for each list.
fn denied_topics(fields: &Fields, is_allowed: impl Fn(&Topic) -> bool) -> Vec<Vec<Topic>> {
    fields
        .lists
        .iter()
        .map(|list| {
            list.topics
                .iter()
                .filter(|topic| !is_allowed(topic))
                .map(detached)
                .collect()
        })
        .collect()
}

/// Decides how to respond to a Kafka request, given which of its `topic_count` topics are denied.
fn choose_reply(
    api: KafkaApi,
    fields: &Fields,
    denied: Vec<Vec<Topic>>,
    topic_count: usize,
) -> Reply {
    let denied_count = denied.iter().map(Vec::len).sum::<usize>();

    match (fields.acks, denied_count) {
        (Some(0), 0) => Reply::None,
        // With `acks=0` there is no response to carry an error, so the connection is closed.
        (Some(0), _) => Reply::Close,
        (_, 0) if api == KafkaApi::FETCH => Reply::Unchanged,
        // If all topics are denied, delay the response so that the client cannot retry in a tight
        // loop.
        _ if denied_count == topic_count => {
            let max_wait =
                Duration::from_millis(fields.max_wait_millis.try_into().unwrap_or_default());
            Reply::Corrected(denied, max_wait.min(MAX_DELAY))
        }
        _ => Reply::Corrected(denied, Duration::ZERO),
    }
}

/// Checks a request that has no topics, or whose API version the proxy cannot parse.
fn check_without_topics<'a>(
    access: &'a Access,
    message: &Bytes,
    header: Header,
    layout: Option<&Layout>,
) -> Checked<'a> {
    let Header { api, version, .. } = header;
    let rule = header.allowing(access, None);
    let is_allowed = rule.is_some() || api.is_always_allowed() || !access.is_enforced();

    let whole_request = vec![message.clone()];
    let (forwarded, reply) = match api {
        KafkaApi::API_VERSIONS if version > API_VERSIONS_MAX => {
            (Vec::new(), header.older_version())
        }
        // The broker's list of API versions is capped at the versions that the proxy can parse.
        KafkaApi::API_VERSIONS => (whole_request, Reply::Corrected(Vec::new(), Duration::ZERO)),
        // Refuse a version 0 SASL handshake, after which tokens would be sent without a Kafka
        // header.
        KafkaApi::SASL_HANDSHAKE if version < 1 => (Vec::new(), Reply::Close),
        // Close the connection if a request may name topics but has an unknown version. The proxy
        // can neither check its topics nor tell whether the broker will respond.
        _ if Layout::of(api).is_some_and(Layout::has_topics) => (Vec::new(), Reply::Close),
        _ if is_allowed => (whole_request, Reply::Unchanged),
        _ => (
            Vec::new(),
            layout.map_or(Reply::Close, |layout| header.denial(layout)),
        ),
    };

    Checked {
        verdicts: vec![(None, rule)],
        header,
        forwarded,
        reply,
    }
}

fn rules(access: &Access) -> impl Iterator<Item = Rule<'_>> {
    access
        .lists
        .iter()
        .flat_map(|list| list.kafka().iter().map(|rule| (&list.source, rule)))
}

/// Clones a topic and copies its name into a new allocation, so that the clone does not keep the
/// buffer of the whole Kafka message alive.
fn detached(topic: &Topic) -> Topic {
    let mut topic = topic.clone();
    topic.name = topic.name.map(|name| Bytes::copy_from_slice(&name));
    topic
}

/// Turns off the fetch session (KIP-227), so that the client names all topics in each request.
///
/// A client that already has a session gets `FETCH_SESSION_ID_NOT_FOUND`. `pieces` are the chunks
/// of the request, and the session ID and epoch are at `offset` in the first chunk.
fn end_session(pieces: &mut Vec<Bytes>, offset: usize) -> Option<()> {
    let first = pieces.first()?.clone();
    let epoch = i32::from_be_bytes(first.get(offset + 4..offset + 8)?.try_into().ok()?);
    let session = [0, if epoch == 0 { -1 } else { epoch }]
        .map(i32::to_be_bytes)
        .concat();
    pieces.splice(
        ..1,
        [
            first.slice(..offset),
            session.into(),
            first.slice(offset + 8..),
        ],
    );
    Some(())
}

impl Header {
    fn layout(&self) -> Option<&'static Layout> {
        Layout::of(self.api).filter(|layout| (0..=layout.max_version).contains(&self.version))
    }

    const fn format(&self, layout: &Layout) -> Format {
        Format {
            version: self.version,
            is_flexible: self.version >= layout.flexible,
        }
    }

    fn allowing<'a>(&self, access: &'a Access, topic: Option<&[u8]>) -> Option<Rule<'a>> {
        rules(access).find(|(_, rule)| rule.allows(self.api, self.version, &self.client_id, topic))
    }

    /// Returns whether policy allows a request to access `topic`. A topic without a name is allowed
    /// only in a `Metadata` request, where the name can be checked in the response instead.
    fn is_allowed(&self, access: &Access, topic: &Topic) -> bool {
        let has_rule = |name: &Bytes| self.allowing(access, Some(name)).is_some();
        !access.is_enforced() || topic.name.as_ref().map_or(self.api == METADATA, has_rule)
    }

    /// Builds the authorization error response for a denied Kafka request that has no topics.
    fn denial(&self, layout: &Layout) -> Reply {
        let error_code = match self.api {
            INIT_PRODUCER_ID => CLUSTER_AUTHORIZATION_FAILED,
            ADD_OFFSETS_TO_TXN | END_TXN => TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            _ => GROUP_AUTHORIZATION_FAILED,
        };

        let format = self.format(layout);
        let mut response = self.correlation_id.to_be_bytes().to_vec();
        response.put_bytes(0, format.is_flexible.into());
        format.put_error(
            &mut response,
            layout.response,
            &Topic::default(),
            0,
            error_code,
        );
        Reply::Own(response.into(), error_code)
    }

    /// Builds an `UNSUPPORTED_VERSION` response, which makes the client repeat its `ApiVersions`
    /// request with a lower version, as it would for an older broker (KIP-511).
    fn older_version(&self) -> Reply {
        let numbers =
            [UNSUPPORTED_VERSION, 0, 1, self.api.0, 0, API_VERSIONS_MAX].map(i16::to_be_bytes);
        Reply::Own(
            [&self.correlation_id.to_be_bytes(), numbers.as_flattened()]
                .concat()
                .into(),
            UNSUPPORTED_VERSION,
        )
    }

    /// Rewrites the broker's response. Returns the pieces to send to the client and the topics in
    /// the original response, or `None` if the response is invalid.
    pub(super) fn correct(
        &self,
        access: &Access,
        denied: &[Vec<Topic>],
        response: &Bytes,
    ) -> Option<(Vec<Bytes>, Vec<Topic>)> {
        let Some(layout) = self.layout() else {
            return Some((vec![self.lower_versions(response)?], Vec::new()));
        };

        let mut reader = Reader::new(response, self.format(layout));
        let _correlation_id = reader.i32()?;
        reader.skip_tags()?;
        let lists = reader.body(layout.response)?.lists;

        let is_kept = |topic: &Topic| self.is_allowed(access, topic);
        let pieces = reader.format.rewrite(
            response,
            &lists,
            is_kept,
            denied,
            TOPIC_AUTHORIZATION_FAILED,
        );
        Some((
            pieces,
            lists.into_iter().flat_map(|list| list.topics).collect(),
        ))
    }

    /// Caps the versions in an `ApiVersions` response at the versions that the proxy can parse.
    /// The header of this response never uses the flexible format.
    fn lower_versions(&self, response: &Bytes) -> Option<Bytes> {
        let mut reader = Reader::new(
            response,
            Format {
                version: self.version,
                is_flexible: self.version >= API_VERSIONS_FLEXIBLE,
            },
        );
        let _correlation_id = reader.i32()?;
        let error_code = reader.i16()?;
        if error_code != 0 {
            return Some(response.clone());
        }

        let mut lowered = response.to_vec();
        for _ in 0..reader.count()? {
            let api = KafkaApi(reader.i16()?);
            let _min_version = reader.i16()?;
            let broker_max = reader.i16()?;

            let max_version = match Layout::of(api) {
                Some(layout) => broker_max.min(layout.max_version),
                None if api == self.api => broker_max.min(API_VERSIONS_MAX),
                None => broker_max,
            };
            lowered[reader.at - 2..reader.at].copy_from_slice(&max_version.to_be_bytes());
            reader.skip_tags()?;
        }
        Some(lowered.into())
    }
}

#[cfg(test)]
mod tests;
