//! Finds the topics in a message, and writes messages with other ones. Records are never decoded. Pure.
//!
//! Each step consumes a byte or fails, and results have a limit. So time and memory are bounded by the size of a message.

use std::ops::Range;

use bytes::{BufMut as _, Bytes};

use super::layouts::{Field, Kind};

/// Topics and partitions of a message.
const MAX_ELEMENTS: usize = 1 << 18;

/// The version of a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Format {
    pub(super) version: i16,
    pub(super) is_flexible: bool,
}

/// The fields of a message that matter for rules.
#[derive(Debug, Default)]
pub(super) struct Fields {
    pub(super) lists: Vec<TopicList>,
    pub(super) acks: Option<i16>,
    pub(super) max_wait_millis: i32,
    /// Position of the ID and the epoch of a fetch session.
    pub(super) session: Option<usize>,
}

/// An array of topics.
pub(super) struct TopicList {
    /// Of the whole array, with its length.
    span: Range<usize>,
    /// The fields of an element.
    fields: &'static [Field],
    pub(super) topics: Vec<Topic>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Topic {
    span: Range<usize>,
    /// `None` if it has only an ID.
    pub(super) name: Option<Bytes>,
    pub(super) partitions: Vec<i32>,
    /// The first one, also of a partition.
    pub(super) error_code: i16,
}

/// Reads a message. All methods return `None` if it is invalid.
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

    /// Writes the length of an array, of bytes or, with a `width` of 2, of a text.
    fn put_len(self, out: &mut Vec<u8>, len: usize, width: usize) {
        if !self.is_flexible {
            return out.put_uint(len as u64, width);
        }
        let mut rest = len + 1;
        while rest >= 0x80 {
            out.push(rest.to_le_bytes()[0] | 0x80);
            rest >>= 7;
        }
        out.push(rest.to_le_bytes()[0]);
    }

    /// Writes a structure with an error code and nothing else, for a topic or one of its partitions.
    pub(super) fn put_error(
        self,
        out: &mut Vec<u8>,
        fields: &[Field],
        (topic, index): (&Topic, i32),
        error_code: i16,
    ) {
        for kind in self.fields(fields) {
            match kind {
                Kind::Fixed(len) => out.put_bytes(0, len),
                Kind::Unset(len) => out.put_bytes(0xff, len),
                Kind::Text => self.put_len(out, 0, 2),
                Kind::Name => {
                    let name = topic.name.as_deref().unwrap_or_default();
                    self.put_len(out, name.len(), 2);
                    out.extend(name);
                }
                Kind::Partitions(fields) => {
                    self.put_len(out, topic.partitions.len(), 4);
                    for index in &topic.partitions {
                        self.put_error(out, fields, (topic, *index), error_code);
                    }
                }
                Kind::Index => out.put_i32(index),
                Kind::Error => out.put_i16(error_code),
                _ => self.put_len(out, 0, 4),
            }
        }
        out.put_bytes(0, self.is_flexible.into());
    }

    /// Returns the pieces of a message that has only some of its topics, and further ones with an error code.
    ///
    /// `added` has the further ones of each list. Lists that stay as they are keep their bytes, so that null stays null.
    pub(super) fn rewrite(
        self,
        (message, lists): (&Bytes, &[TopicList]),
        is_kept: impl Fn(&Topic) -> bool,
        (added, error_code): (&[Vec<Topic>], i16),
    ) -> Vec<Bytes> {
        let (mut pieces, mut at) = (Vec::new(), 0);
        for (number, list) in lists.iter().enumerate() {
            let kept: Vec<_> = list.topics.iter().filter(|topic| is_kept(topic)).collect();
            let added = added.get(number).map_or(&[][..], Vec::as_slice);
            if kept.len() == list.topics.len() && added.is_empty() {
                continue;
            }
            let mut start = Vec::new();
            self.put_len(&mut start, kept.len() + added.len(), 4);
            for topic in added {
                self.put_error(&mut start, list.fields, (topic, 0), error_code);
            }
            pieces.extend([message.slice(at..list.span.start), start.into()]);
            pieces.extend(
                kept.into_iter()
                    .map(|topic| message.slice(topic.span.clone())),
            );
            at = list.span.end;
        }
        pieces.push(message.slice(at..));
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

    /// Kafka reads a signed number of 32 bits, and would lose higher ones.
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

    /// Reads a length. That of null is -1.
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
        for _ in 0..if self.format.is_flexible {
            self.varint()?
        } else {
            0
        } {
            self.varint()?;
            let len = self.varint()?;
            self.bytes(len)?;
        }
        Some(())
    }

    /// Reads the body of a message, as far as its layout goes.
    pub(super) fn body(&mut self, layout: &[Field]) -> Option<Fields> {
        let mut found = Fields::default();
        self.fields(layout, &mut found, &mut Topic::default())
            .map(|()| found)
    }

    fn structure(&mut self, layout: &[Field], found: &mut Fields, topic: &mut Topic) -> Option<()> {
        self.fields(layout, found, topic)?;
        self.skip_tags()
    }

    fn fields(&mut self, layout: &[Field], found: &mut Fields, topic: &mut Topic) -> Option<()> {
        self.format
            .fields(layout)
            .try_for_each(|kind| self.field(kind, found, topic))
    }

    fn field(&mut self, kind: Kind, found: &mut Fields, topic: &mut Topic) -> Option<()> {
        match kind {
            Kind::Fixed(len) | Kind::Unset(len) => drop(self.bytes(len)?),
            Kind::Text => drop(self.text()?),
            Kind::Bytes => drop(self.count().and_then(|len| self.bytes(len))?),
            Kind::Ints => drop(
                self.count()
                    .and_then(|len| self.bytes(len.checked_mul(4)?))?,
            ),
            Kind::Array(layout) | Kind::Partitions(layout) => {
                (0..self.count()?).try_for_each(|_| self.structure(layout, found, topic))?;
            }
            Kind::Indexes => {
                (0..self.count()?).try_for_each(|_| self.field(Kind::Index, found, topic))?;
            }
            Kind::Topics(layout) => self.topics(layout, found)?,
            Kind::Names => self.topics(&[], found)?,
            Kind::Name => {
                let len = usize::try_from(self.len_or_null(true)?).ok();
                topic.name = len
                    .map_or(Some(None), |len| self.bytes(len).map(Some))?
                    .map(|name| self.message.slice_ref(name));
            }
            Kind::Index => topic.partitions.push(self.count_element().and(self.i32())?),
            Kind::Error => {
                topic.error_code = self.i16().map(|code| {
                    if topic.error_code == 0 {
                        code
                    } else {
                        topic.error_code
                    }
                })?;
            }
            Kind::Acks => found.acks = Some(self.i16()?),
            Kind::MaxWait => found.max_wait_millis = self.i32()?,
            Kind::Session => found.session = self.bytes(8).map(|_| Some(self.at - 8))?,
        }
        Some(())
    }

    /// Without fields, an element is a name.
    fn topics(&mut self, fields: &'static [Field], found: &mut Fields) -> Option<()> {
        let (start, mut topics) = (self.count_element().map(|()| self.at)?, Vec::new());
        for _ in 0..self.count()? {
            let (start, mut topic) = (self.count_element().map(|()| self.at)?, Topic::default());
            if fields.is_empty() {
                self.field(Kind::Name, found, &mut topic)
            } else {
                self.structure(fields, found, &mut topic)
            }?;
            topics.push(Topic {
                span: start..self.at,
                ..topic
            });
        }
        found.lists.push(TopicList {
            span: start..self.at,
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
