//! Finds the topics in a Kafka message, and rewrites its topic lists. The Kafka records in a
//! message are never decoded.
//!
//! Every parsing step consumes at least one byte or fails, and the number of results is limited, so
//! time and memory are bounded by the message size.

use std::ops::Range;

use bytes::{BufMut as _, Bytes};

use super::layouts::{Field, Kind};

/// Maximum total number of topics and partitions in a message.
const MAX_ELEMENTS: usize = 1 << 18;
/// The size of a string's length prefix in Kafka API versions without compact encoding.
const STRING_PREFIX_BYTES: usize = 2;
/// The size of an array's length prefix in Kafka API versions without compact encoding.
const ARRAY_PREFIX_BYTES: usize = 4;
/// The size of the two 32-bit fields that identify a Kafka fetch session.
const FETCH_SESSION_BYTES: usize = 8;

/// The API version of a Kafka message, which determines its encoding.
#[derive(Clone, Copy, Debug)]
pub(super) struct Format {
    pub(super) version: i16,
    pub(super) is_flexible: bool,
}

/// The fields of a Kafka message that are needed to enforce policies.
#[derive(Debug, Default)]
pub(super) struct Fields {
    pub(super) lists: Vec<TopicList>,
    pub(super) acks: Option<i16>,
    pub(super) max_wait_millis: i32,
    /// The byte offset in a Kafka Fetch request of the fields that identify its fetch session.
    pub(super) session: Option<usize>,
}

/// An array of topics in a Kafka message, with its location for rewriting.
pub(super) struct TopicList {
    /// The byte range of the whole array, including its length prefix.
    span: Range<usize>,
    /// The fields of each element of the topic array.
    fields: &'static [Field],
    pub(super) topics: Vec<Topic>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Topic {
    span: Range<usize>,
    /// The topic name, or `None` if the topic is identified only by its ID.
    pub(super) name: Option<Bytes>,
    pub(super) partitions: Vec<i32>,
    /// The first non-zero error code of the topic or any of its partitions.
    pub(super) error_code: i16,
}

/// Parses a message. The parsing methods return `None` if the message is invalid.
pub(super) struct Reader<'a> {
    message: &'a Bytes,
    pub(super) at: usize,
    pub(super) format: Format,
    elements: usize,
}

impl std::fmt::Debug for TopicList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.topics.fmt(f)
    }
}

impl Format {
    fn fields(self, fields: &[Field]) -> impl Iterator<Item = Kind> {
        fields
            .iter()
            .filter(move |Field(_, first, last)| (*first..=*last).contains(&self.version))
            .map(|field| field.0)
    }

    /// Writes a length prefix. `width` is the prefix size in non-flexible versions: 2 bytes for a
    /// string, and 4 bytes for an array or a byte sequence.
    fn put_len(self, out: &mut Vec<u8>, len: usize, width: usize) {
        if !self.is_flexible {
            return out.put_uint(len as u64, width);
        }

        // Kafka's compact encoding stores the length plus one as an unsigned varint.
        let mut rest = len + 1;
        while rest >= 0x80 {
            out.push(rest.to_le_bytes()[0] | 0x80);
            rest >>= 7;
        }
        out.push(rest.to_le_bytes()[0]);
    }

    /// Encodes the Kafka response structure `fields` for a topic, or for its partition `index`.
    /// Only the topic name, partition indexes and `error_code` are filled in; all other fields are
    /// empty.
    pub(super) fn put_error(
        self,
        out: &mut Vec<u8>,
        fields: &[Field],
        topic: &Topic,
        index: i32,
        error_code: i16,
    ) {
        for kind in self.fields(fields) {
            match kind {
                Kind::Fixed(len) => out.put_bytes(0, len),
                Kind::Unset(len) => out.put_bytes(0xff, len),
                Kind::Text => self.put_len(out, 0, STRING_PREFIX_BYTES),
                Kind::Name => {
                    let name = topic.name.as_deref().unwrap_or_default();
                    self.put_len(out, name.len(), STRING_PREFIX_BYTES);
                    out.extend(name);
                }
                Kind::Partitions(fields) => {
                    self.put_len(out, topic.partitions.len(), ARRAY_PREFIX_BYTES);
                    for index in &topic.partitions {
                        self.put_error(out, fields, topic, *index, error_code);
                    }
                }
                Kind::Index => out.put_i32(index),
                Kind::Error => out.put_i16(error_code),
                _ => self.put_len(out, 0, ARRAY_PREFIX_BYTES),
            }
        }

        // In Kafka's flexible versions, a structure ends with its number of tagged fields.
        if self.is_flexible {
            out.push(0);
        }
    }

    /// Rewrites the topic lists of a Kafka message: removes the topics for which `is_kept` is
    /// false, and adds entries that report `error_code` for the topics in `added`. Returns the new
    /// message as byte chunks to concatenate.
    ///
    /// `added` holds the topics to add to each list. An unchanged list keeps its original bytes, so
    /// that a null array stays null.
    pub(super) fn rewrite(
        self,
        message: &Bytes,
        lists: &[TopicList],
        is_kept: impl Fn(&Topic) -> bool,
        added: &[Vec<Topic>],
        error_code: i16,
    ) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        let mut offset = 0;

        for (list_index, list) in lists.iter().enumerate() {
            let kept_topics: Vec<_> = list.topics.iter().filter(|topic| is_kept(topic)).collect();
            let added_topics = added.get(list_index).map_or(&[][..], Vec::as_slice);
            if kept_topics.len() == list.topics.len() && added_topics.is_empty() {
                continue;
            }

            // Encode the start of the new topic list: the number of topics, followed by the topics
            // that carry the error code.
            let mut list_start = Vec::new();
            self.put_len(
                &mut list_start,
                kept_topics.len() + added_topics.len(),
                ARRAY_PREFIX_BYTES,
            );
            for topic in added_topics {
                self.put_error(&mut list_start, list.fields, topic, 0, error_code);
            }

            // Avoid copying: the bytes before the topic list and the topics that remain in it are
            // slices of the original message.
            pieces.extend([message.slice(offset..list.span.start), list_start.into()]);
            pieces.extend(
                kept_topics
                    .into_iter()
                    .map(|topic| message.slice(topic.span.clone())),
            );
            offset = list.span.end;
        }

        pieces.push(message.slice(offset..));
        pieces
    }
}

impl<'a> Reader<'a> {
    pub(super) const fn new(message: &'a Bytes, format: Format) -> Self {
        Self {
            message,
            at: 0,
            format,
            elements: 0,
        }
    }

    pub(super) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let bytes = self.message.get(self.at..)?.get(..len)?;
        self.at += len;
        Some(bytes)
    }

    pub(super) fn i16(&mut self) -> Option<i16> {
        Some(i16::from_be_bytes(self.bytes(2)?.try_into().ok()?))
    }

    pub(super) fn i32(&mut self) -> Option<i32> {
        Some(i32::from_be_bytes(self.bytes(4)?.try_into().ok()?))
    }

    /// Reads a varint. Values above `i32::MAX` are rejected, because Kafka reads a signed 32-bit
    /// number and would lose the higher bits.
    fn varint(&mut self) -> Option<usize> {
        let mut number = 0_u64;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.bytes(1)?[0];
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return i32::try_from(number).ok()?.try_into().ok();
            }
        }
        None
    }

    /// Reads a length prefix. A null value has the length -1.
    fn len_or_null(&mut self, is_text: bool) -> Option<i32> {
        match (self.format.is_flexible, is_text) {
            (true, _) => Some(i32::try_from(self.varint()?).ok()? - 1),
            (false, true) => self.i16().map(i32::from),
            (false, false) => self.i32(),
        }
        .filter(|len| *len >= -1)
    }

    /// Reads the length of an array or of bytes. Null counts as empty.
    pub(super) fn count(&mut self) -> Option<usize> {
        self.len_or_null(false)?.max(0).try_into().ok()
    }

    pub(super) fn text(&mut self) -> Option<&'a [u8]> {
        let len = self.len_or_null(true)?;
        self.bytes(len.max(0).try_into().ok()?)
    }

    pub(super) fn skip_tags(&mut self) -> Option<()> {
        if !self.format.is_flexible {
            return Some(());
        }

        for _ in 0..self.varint()? {
            self.varint()?;
            let len = self.varint()?;
            self.bytes(len)?;
        }
        Some(())
    }

    /// Parses the body of a Kafka message. Any bytes after the last field in `layout` are ignored.
    pub(super) fn body(&mut self, layout: &[Field]) -> Option<Fields> {
        let mut parsed_fields = Fields::default();
        self.fields(layout, &mut parsed_fields, &mut Topic::default())
            .map(|()| parsed_fields)
    }

    fn structure(
        &mut self,
        layout: &[Field],
        parsed_fields: &mut Fields,
        topic: &mut Topic,
    ) -> Option<()> {
        self.fields(layout, parsed_fields, topic)?;
        self.skip_tags()
    }

    fn fields(
        &mut self,
        layout: &[Field],
        parsed_fields: &mut Fields,
        topic: &mut Topic,
    ) -> Option<()> {
        self.format
            .fields(layout)
            .try_for_each(|kind| self.field(kind, parsed_fields, topic))
    }

    /// Parses one field of a Kafka message. Stores message-level values in `parsed_fields` and
    /// topic-level values in `topic`, and skips fields that policies do not need. Returns `None` if
    /// the field is invalid.
    fn field(&mut self, kind: Kind, parsed_fields: &mut Fields, topic: &mut Topic) -> Option<()> {
        match kind {
            // Skip the fields that policies do not need.
            Kind::Fixed(len) | Kind::Unset(len) => drop(self.bytes(len)?),
            Kind::Text => drop(self.text()?),
            Kind::Bytes => drop(self.count().and_then(|len| self.bytes(len))?),
            Kind::Ints => drop(
                self.count()
                    .and_then(|len| self.bytes(len.checked_mul(size_of::<i32>())?))?,
            ),

            // Descend into arrays, which may contain topics or partitions.
            Kind::Array(layout) | Kind::Partitions(layout) => {
                (0..self.count()?)
                    .try_for_each(|_| self.structure(layout, parsed_fields, topic))?;
            }
            Kind::Indexes => {
                (0..self.count()?)
                    .try_for_each(|_| self.field(Kind::Index, parsed_fields, topic))?;
            }
            Kind::Topics(layout) => self.topics(layout, parsed_fields)?,
            Kind::Names => self.topics(&[], parsed_fields)?,

            // Record the current topic's name, partition indexes and first error.
            Kind::Name => {
                topic.name = match usize::try_from(self.len_or_null(true)?) {
                    Ok(len) => {
                        let name = self.bytes(len)?;
                        Some(self.message.slice_ref(name))
                    }
                    // A negative length encodes a null topic name.
                    Err(_) => None,
                };
            }
            Kind::Index => topic.partitions.push(self.count_element().and(self.i32())?),
            Kind::Error => {
                let error_code = self.i16()?;
                if topic.error_code == 0 {
                    topic.error_code = error_code;
                }
            }

            // Record the Kafka fields that belong to the whole message and not to one topic.
            Kind::Acks => parsed_fields.acks = Some(self.i16()?),
            Kind::MaxWait => parsed_fields.max_wait_millis = self.i32()?,
            Kind::Session => {
                let session_offset = self.at;
                self.bytes(FETCH_SESSION_BYTES)?;
                parsed_fields.session = Some(session_offset);
            }
        }
        Some(())
    }

    /// Reads an array of topics. If `fields` is empty, each element is just a topic name.
    fn topics(&mut self, fields: &'static [Field], parsed_fields: &mut Fields) -> Option<()> {
        self.count_element()?;
        let list_start = self.at;
        let mut topics = Vec::new();

        for _ in 0..self.count()? {
            self.count_element()?;
            let topic_start = self.at;
            let mut topic = Topic::default();
            if fields.is_empty() {
                self.field(Kind::Name, parsed_fields, &mut topic)
            } else {
                self.structure(fields, parsed_fields, &mut topic)
            }?;
            topics.push(Topic {
                span: topic_start..self.at,
                ..topic
            });
        }

        parsed_fields.lists.push(TopicList {
            span: list_start..self.at,
            fields,
            topics,
        });
        Some(())
    }

    fn count_element(&mut self) -> Option<()> {
        self.elements += 1;
        (self.elements <= MAX_ELEMENTS).then_some(())
    }
}
