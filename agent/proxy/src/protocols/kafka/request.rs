//! Decides about a request to Kafka, and corrects its response. Pure.
//!
//! The broker gets the request without the denied topics, and the client gets the response with an error for each of them. A
//! broker's own ACLs have the same effect.

use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use landbridge_agent_mesh::RuleList;
use landbridge_kvstore_schema::{KafkaApi, KafkaRule};

use super::layouts::Layout;
use super::message::{Format, Reader, Topic};
use crate::rules::Access;

/// Error codes.
pub(super) const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const GROUP_AUTHORIZATION_FAILED: i16 = 30;
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
const UNSUPPORTED_VERSION: i16 = 35;
const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
/// The highest version of `ApiVersions` that the proxy parses, and its first flexible version.
const API_VERSIONS_MAX: i16 = 4;
const API_VERSIONS_FLEXIBLE: i16 = 3;
const METADATA: KafkaApi = KafkaApi(3);
/// Longest delay of a response without data.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// A rule with its list.
type Rule<'a> = (&'a RuleList, &'a KafkaRule);

/// The header of a request.
#[derive(Clone, Debug)]
pub(super) struct Header {
    pub(super) api: KafkaApi,
    pub(super) version: i16,
    pub(super) correlation_id: i32,
    client_id: Vec<u8>,
}

/// The verdict on a request.
pub(super) struct Checked<'a> {
    pub(super) header: Header,
    /// Each topic with the rule that allows it. A request without topics has one entry.
    pub(super) verdicts: Vec<(Option<Bytes>, Option<Rule<'a>>)>,
    /// The pieces of the request for the broker. None if it gets nothing.
    pub(super) forwarded: Vec<Bytes>,
    pub(super) reply: Reply,
}

/// What the client gets.
#[derive(Debug)]
pub(super) enum Reply {
    /// The response of the broker, as it is.
    Unchanged,
    /// That response after [`Header::correct`]. It has the denied topics of each list, and waits for this time.
    Corrected(Vec<Vec<Topic>>, Duration),
    /// A response of the proxy, with its error code.
    Own(Bytes, i16),
    /// Nothing, because it has asked for none (`acks=0`).
    None,
    /// The end of the connection, because the protocol has no other way to refuse it.
    Close,
}

/// Returns the verdict on a request, without its length. `None` if it is invalid.
pub(super) fn check<'a>(access: &'a Access, message: &Bytes) -> Option<Checked<'a>> {
    let mut reader = Reader::new(
        message,
        Format {
            version: 0,
            is_flexible: false,
        },
    );
    let (api, version, correlation_id) = (KafkaApi(reader.i16()?), reader.i16()?, reader.i32()?);
    let header = Header {
        api,
        version,
        correlation_id,
        client_id: reader.text()?.to_vec(),
    };
    let (layout, whole) = (header.layout(), vec![message.clone()]);
    let Some(layout) = layout.filter(|layout| layout.has_topics()) else {
        let rule = header.allowing(access, None);
        let is_allowed = rule.is_some() || api.is_always_allowed() || !access.is_enforced();
        let (forwarded, reply) = match api {
            KafkaApi::API_VERSIONS if version > API_VERSIONS_MAX => {
                (Vec::new(), header.older_version())
            }
            KafkaApi::API_VERSIONS => (whole, Reply::Corrected(Vec::new(), Duration::ZERO)),
            // Its tokens would have no header. A newer version of an API with topics may hide them, or have no response.
            KafkaApi::SASL_HANDSHAKE if version < 1 => (Vec::new(), Reply::Close),
            _ if Layout::of(api).is_some_and(Layout::has_topics) => (Vec::new(), Reply::Close),
            _ if is_allowed => (whole, Reply::Unchanged),
            _ => (
                Vec::new(),
                layout.map_or(Reply::Close, |layout| header.denial(layout)),
            ),
        };
        return Some(Checked {
            verdicts: vec![(None, rule)],
            header,
            forwarded,
            reply,
        });
    };
    reader.format = header.format(layout);
    reader.skip_tags()?;
    let fields = reader.body(layout.request)?;
    let is_kept = |topic: &Topic| header.is_allowed(access, topic);
    let names = fields
        .lists
        .iter()
        .flat_map(|list| &list.topics)
        .filter_map(|topic| topic.name.as_ref());
    let mut verdicts: Vec<_> = names
        .map(|name| (Some(name.clone()), header.allowing(access, Some(name))))
        .collect();
    // The topics of the response are checked.
    if verdicts.is_empty() {
        verdicts.push((
            None,
            rules(access).find(|(_, rule)| rule.covers(api, version, &header.client_id)),
        ));
    }
    let denied: Vec<Vec<Topic>> = fields
        .lists
        .iter()
        .map(|list| {
            list.topics
                .iter()
                .filter(|topic| !is_kept(topic))
                .map(detached)
                .collect()
        })
        .collect();
    let mut forwarded = reader
        .format
        .rewrite((message, &fields.lists), is_kept, (&[], 0));
    if let Some(at) = fields.session {
        end_session(&mut forwarded, at)?;
    }
    let denied_count = denied.iter().map(Vec::len).sum::<usize>();
    let reply = match (fields.acks, denied_count) {
        (Some(0), 0) => Reply::None,
        (Some(0), _) => Reply::Close,
        (_, 0) if api == KafkaApi::FETCH => Reply::Unchanged,
        // The client would ask again at once.
        _ if denied_count == verdicts.len() => Reply::Corrected(
            denied,
            Duration::from_millis(fields.max_wait_millis.try_into().unwrap_or_default())
                .min(MAX_DELAY),
        ),
        _ => Reply::Corrected(denied, Duration::ZERO),
    };
    Some(Checked {
        header,
        verdicts,
        forwarded,
        reply,
    })
}

fn rules(access: &Access) -> impl Iterator<Item = Rule<'_>> {
    access
        .lists
        .iter()
        .flat_map(|list| list.kafka().iter().map(|rule| (&list.source, rule)))
}

/// Returns a topic that does not keep its message in memory.
fn detached(topic: &Topic) -> Topic {
    let mut topic = topic.clone();
    topic.name = topic.name.map(|name| Bytes::copy_from_slice(&name));
    topic
}

/// Turns off the fetch session (KIP-227), so that the client names all topics in each request.
///
/// One with a session from before gets `FETCH_SESSION_ID_NOT_FOUND`. The session is in the first piece, at a position.
fn end_session(pieces: &mut Vec<Bytes>, at: usize) -> Option<()> {
    let first = pieces.first()?.clone();
    let epoch = i32::from_be_bytes(first.get(at + 4..at + 8)?.try_into().ok()?);
    let session = [0, if epoch == 0 { -1 } else { epoch }]
        .map(i32::to_be_bytes)
        .concat();
    pieces.splice(
        ..1,
        [first.slice(..at), session.into(), first.slice(at + 8..)],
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

    /// Only `Metadata` has topics without a name. Its response has the names of those that exist.
    fn is_allowed(&self, access: &Access, topic: &Topic) -> bool {
        let has_rule = |name: &Bytes| self.allowing(access, Some(name)).is_some();
        !access.is_enforced() || topic.name.as_ref().map_or(self.api == METADATA, has_rule)
    }

    /// Refuses a request without topics.
    fn denial(&self, layout: &Layout) -> Reply {
        let error_code = match self.api.0 {
            22 => CLUSTER_AUTHORIZATION_FAILED,
            25 | 26 => TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            _ => GROUP_AUTHORIZATION_FAILED,
        };
        let (format, mut response) = (
            self.format(layout),
            self.correlation_id.to_be_bytes().to_vec(),
        );
        response.put_bytes(0, format.is_flexible.into());
        format.put_error(
            &mut response,
            layout.response,
            (&Topic::default(), 0),
            error_code,
        );
        Reply::Own(response.into(), error_code)
    }

    /// Makes the client ask for the versions again, as an older broker does (KIP-511).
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

    /// Returns the pieces of the response for the client, and the topics in that of the broker. `None` if it is invalid.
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
        reader.i32()?;
        reader.skip_tags()?;
        let lists = reader.body(layout.response)?.lists;
        let is_kept = |topic: &Topic| self.is_allowed(access, topic);
        let pieces = reader.format.rewrite(
            (response, &lists),
            is_kept,
            (denied, TOPIC_AUTHORIZATION_FAILED),
        );
        Some((
            pieces,
            lists.into_iter().flat_map(|list| list.topics).collect(),
        ))
    }

    /// Limits the versions in a response to `ApiVersions` to those that the proxy reads. Its header is never flexible.
    fn lower_versions(&self, response: &Bytes) -> Option<Bytes> {
        let mut reader = Reader::new(
            response,
            Format {
                version: self.version,
                is_flexible: self.version >= API_VERSIONS_FLEXIBLE,
            },
        );
        reader.i32()?;
        if reader.i16()? != 0 {
            return Some(response.clone());
        }
        let mut lowered = response.to_vec();
        for _ in 0..reader.count()? {
            let (api, _, highest) = (KafkaApi(reader.i16()?), reader.i16()?, reader.i16()?);
            let own = Layout::of(api)
                .map(|layout| layout.max_version)
                .or((api == self.api).then_some(API_VERSIONS_MAX));
            lowered[reader.at - 2..reader.at]
                .copy_from_slice(&highest.min(own.unwrap_or(highest)).to_be_bytes());
            reader.skip_tags()?;
        }
        Some(lowered.into())
    }
}

#[cfg(test)]
mod tests;
