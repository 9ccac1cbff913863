//! Parses and rewrites the publish headers that a stream interprets. *Hot path.*
//!
//! Names are case-sensitive. Of several headers with the same [`HeaderName`], the first wins, and
//! an empty value counts as absent. [`header_value`] reads any header, by rules of its own.

use std::borrow::Cow;
use trunkline_protocols::protocol::headers;

/// Defines [`HeaderName`] and [`NAMES`] from one table.
macro_rules! header_names {
    ($($variant:ident = $name:literal,)*) => {
        /// A header that a stream interprets.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum HeaderName {
            $($variant,)*
        }

        /// Indexed by [`HeaderName`].
        const NAMES: &[&[u8]] = &[$($name,)*];
    };
}

// A message with any of these needs the full checks, unless `id_if_plain` makes an exception.
header_names! {
    Id = b"Nats-Msg-Id",
    ExpectedStream = b"Nats-Expected-Stream",
    ExpectedLastSequence = b"Nats-Expected-Last-Sequence",
    ExpectedLastSubjectSequence = b"Nats-Expected-Last-Subject-Sequence",
    ExpectedLastSubjectSequenceSubject = b"Nats-Expected-Last-Subject-Sequence-Subject",
    ExpectedLastId = b"Nats-Expected-Last-Msg-Id",
    Rollup = b"Nats-Rollup",
    Ttl = b"Nats-TTL",
    Increment = b"Nats-Incr",
    Schedule = b"Nats-Schedule",
    ScheduleNext = b"Nats-Schedule-Next",
    Scheduler = b"Nats-Scheduler",
    Source = b"Nats-Stream-Source",
    BatchId = b"Nats-Batch-Id",
}

/// The header that the server itself adds to messages that cross a service import.
const REQUEST_INFO: &[u8] = b"Nats-Request-Info";

const REQUIRED_LEVEL: &[u8] = b"Nats-Required-Api-Level";
const VERSION: &[u8] = b"NATS/1.0";

/// The values of a message's known headers.
#[derive(Clone, Copy, Debug)]
pub(super) struct PublishHeaders<'a> {
    values: [Option<&'a [u8]>; NAMES.len()],
    /// The server's description of a publisher in another account. It is not stored. If the header
    /// is repeated, this is its last value.
    pub(super) requester: Option<&'a [u8]>,
}

impl<'a> PublishHeaders<'a> {
    /// The value for a message without headers.
    pub(super) const NONE: PublishHeaders<'static> = PublishHeaders {
        values: [None; NAMES.len()],
        requester: None,
    };

    pub(super) fn parse(block: &'a [u8]) -> PublishHeaders<'a> {
        let mut publish_headers = PublishHeaders::NONE;
        for line in lines(block).skip(1) {
            if !line.starts_with(b"Nats-") {
                continue;
            }
            let Some((name, value)) = split_line(line) else {
                continue;
            };

            match NAMES.iter().position(|known_name| *known_name == name) {
                Some(index) => _ = publish_headers.values[index].get_or_insert(value),
                None if name == REQUEST_INFO => publish_headers.requester = Some(value),
                None => {}
            }
        }
        publish_headers
    }

    #[inline]
    pub(super) fn get(&self, name: HeaderName) -> Option<&'a [u8]> {
        self.values[name as usize].filter(|value| !value.is_empty())
    }

    pub(super) fn has(&self, name: HeaderName) -> bool {
        self.get(name).is_some()
    }

    /// Returns the subject of the schedule that the message cancels.
    #[inline]
    pub(super) fn cancelled_schedule(&self) -> Option<&'a [u8]> {
        match self.get(HeaderName::ScheduleNext) {
            Some(b"purge") => self.get(HeaderName::Scheduler),
            _ => None,
        }
    }

    /// Parses a numeric header. An invalid value becomes `u64::MAX`, which matches no sequence.
    pub(super) fn number(&self, name: HeaderName) -> Option<u64> {
        let value = self.get(name)?;
        // `parse` accepts a sign, which nats-server does not.
        if !value.iter().all(u8::is_ascii_digit) {
            return Some(u64::MAX);
        }
        let digits = str::from_utf8(value).unwrap_or_default();
        Some(digits.parse().unwrap_or(u64::MAX))
    }
}

/// Returns the value of the first header with this name. It uses the protocol's general parser,
/// which trims white space at both ends and keeps an empty value. [`PublishHeaders::get`] trims
/// only leading spaces, so that a trailing space is part of a message ID.
#[inline]
pub(super) fn header_value<'a>(block: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let (_, value) = headers::iter(block).find(|(key, _)| *key == name.as_bytes())?;
    Some(value)
}

/// Returns the message ID of a publish that can safely be sent again by itself. A message of a
/// batch cannot.
pub fn idempotency_id(block: &[u8]) -> Option<&[u8]> {
    let publish_headers = PublishHeaders::parse(block);
    if publish_headers.has(HeaderName::BatchId) {
        return None;
    }
    publish_headers.get(HeaderName::Id)
}

/// Returns the message ID if the headers are plain: they can be stored unchanged, and the only
/// known ones are `Nats-Msg-Id` and a `Nats-Expected-Stream` that equals `stream`. The ID is empty
/// if the message has none.
///
/// This is the fast path's shortcut for [`PublishHeaders::parse`], and must find the same ID.
#[inline]
pub(super) fn id_if_plain<'a>(block: &'a [u8], stream: &str) -> Option<&'a [u8]> {
    let mut rest = block.strip_prefix(b"NATS/1.0\r\n")?;
    let mut id = None;
    while rest != b"\r\n"
        && let Some(line) = next_line(&mut rest)
    {
        if !line.starts_with(b"Nats-") {
            continue;
        }
        if let Some(value) = value_of(line, NAMES[HeaderName::Id as usize]) {
            id.get_or_insert(value);
        } else if let Some(value) = value_of(line, NAMES[HeaderName::ExpectedStream as usize]) {
            if value != stream.as_bytes() {
                return None;
            }
        } else if is_named(line, REQUEST_INFO) || NAMES.iter().any(|name| is_named(line, name)) {
            return None;
        }
    }
    Some(id.unwrap_or_default())
}

/// Returns the headers as they are stored: without a status, and without `Nats-Request-Info`.
#[inline]
pub(super) fn for_storage<'a>(
    block: &'a [u8],
    publish_headers: &PublishHeaders<'_>,
) -> Cow<'a, [u8]> {
    let has_status = block.starts_with(VERSION) && block.get(VERSION.len()) != Some(&b'\r');
    if has_status || publish_headers.requester.is_some() {
        Cow::Owned(without_header(block, REQUEST_INFO))
    } else {
        Cow::Borrowed(block)
    }
}

/// Returns the headers of a batched message without the required API level.
pub(super) fn without_api_level(block: &[u8]) -> Cow<'_, [u8]> {
    if lines(block).any(|line| is_named(line, REQUIRED_LEVEL)) {
        Cow::Owned(without_header(block, REQUIRED_LEVEL))
    } else {
        Cow::Borrowed(block)
    }
}

/// Replaces `out` with the headers for a mirrored or sourced message. The publisher's
/// `Nats-Expected-` and `Nats-Batch-` headers are dropped. `write_source` writes the value of
/// `Nats-Stream-Source`.
#[inline]
pub(super) fn copy_from_origin(
    block: &[u8],
    write_source: Option<impl FnOnce(&mut Vec<u8>)>,
    out: &mut Vec<u8>,
) {
    out.clear();
    if block.is_empty() && write_source.is_none() {
        return;
    }

    let name = NAMES[HeaderName::Source as usize];
    let is_dropped = |line: &[u8]| {
        line.starts_with(b"Nats-Expected-")
            || line.starts_with(b"Nats-Batch-")
            || write_source.is_some() && is_named(line, name)
    };
    if write_source.is_none() && !lines(block).any(is_dropped) {
        return out.extend_from_slice(block);
    }

    out.extend_from_slice(VERSION);
    out.extend_from_slice(b"\r\n");
    let empty_len = out.len();
    for line in lines(block).skip(1) {
        if !line.is_empty() && !is_dropped(line) {
            out.extend_from_slice(line);
            out.extend_from_slice(b"\r\n");
        }
    }

    if let Some(write) = write_source {
        out.extend_from_slice(name);
        out.extend_from_slice(b": ");
        write(out);
        out.extend_from_slice(b"\r\n");
    }

    if out.len() == empty_len {
        out.clear()
    } else {
        out.extend_from_slice(b"\r\n")
    }
}

/// Returns `block` with `headers` appended. Existing headers with the same names are kept.
pub(super) fn extended(block: &[u8], headers: &[(&str, &[u8])]) -> Vec<u8> {
    let existing = block
        .strip_suffix(b"\r\n")
        .filter(|existing| !existing.is_empty());
    let mut out = existing.unwrap_or(VERSION).to_vec();
    if !out.ends_with(b"\n") {
        out.extend_from_slice(b"\r\n");
    }

    for (name, value) in headers {
        for part in [name.as_bytes(), b": ", value, b"\r\n"] {
            out.extend_from_slice(part);
        }
    }
    out.extend_from_slice(b"\r\n");
    out
}

/// Returns `block` without its status and without the headers called `name`. The result is empty if
/// no header remains.
fn without_header(block: &[u8], name: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(block.len());
    out.extend_from_slice(VERSION);
    out.extend_from_slice(b"\r\n");
    // An empty block is the version line plus the blank line that ends it.
    let empty_len = out.len() + 2;

    for line in lines(block).skip(1).filter(|line| !is_named(line, name)) {
        out.extend_from_slice(line);
        out.extend_from_slice(b"\r\n");
    }

    if out.len() <= empty_len {
        out.clear();
    }
    out
}

/// Iterates over the lines of a block, without line endings. Bytes after the last line ending are
/// ignored.
fn lines(block: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = block;
    std::iter::from_fn(move || next_line(&mut rest))
}

#[inline]
fn next_line<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (line, after) = rest.split_at(memchr::memchr(b'\n', rest)?);
    *rest = &after[1..];
    Some(line.strip_suffix(b"\r").unwrap_or(line))
}

/// Splits a header line into its name and its value.
#[inline(always)]
fn split_line(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = memchr::memchr(b':', line)?;
    Some((&line[..colon], trim_leading_spaces(&line[colon + 1..])))
}

/// Returns the same value as [`split_line`] if the line has this name, without searching for the
/// colon.
#[inline(always)]
fn value_of<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let value = line.strip_prefix(name)?.strip_prefix(b":")?;
    Some(trim_leading_spaces(value))
}

fn is_named(line: &[u8], name: &[u8]) -> bool {
    value_of(line, name).is_some()
}

fn trim_leading_spaces(value: &[u8]) -> &[u8] {
    let start = value.iter().position(|byte| *byte != b' ');
    start.map_or(&[], |start| &value[start..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_header_of_a_name_counts() {
        let block = b"NATS/1.0\r\nnats-msg-id: 0\r\nNats-Msg-Id:   a b \r\nNats-Msg-Id: 2\r\n\
            Nats-Rollup:\r\nNats-Rollup: sub\r\nNats-Expected-Last-Sequence: +1\r\n\
            Nats-TTL\r\n\r\n";
        let publish_headers = PublishHeaders::parse(block);
        assert_eq!(publish_headers.get(HeaderName::Id), Some(&b"a b "[..]));
        assert_eq!(
            publish_headers.get(HeaderName::Rollup),
            None,
            "the first one is empty"
        );
        assert_eq!(
            publish_headers.get(HeaderName::Ttl),
            None,
            "it has no colon"
        );
        assert_eq!(
            publish_headers.number(HeaderName::ExpectedLastSequence),
            Some(u64::MAX)
        );
    }

    #[test]
    fn what_the_server_has_added_is_not_stored() {
        for (block, out) in [
            ("", ""),
            ("NATS/1.0\r\n\r\n", "NATS/1.0\r\n\r\n"),
            ("NATS/1.0\r\nA: 1\r\n\r\n", "NATS/1.0\r\nA: 1\r\n\r\n"),
            ("NATS/1.0 503 x\r\nA: 1\r\n\r\n", "NATS/1.0\r\nA: 1\r\n\r\n"),
            ("NATS/1.0 503\r\n\r\n", ""),
            (
                "NATS/1.0\r\nNats-Request-Info: {}\r\nA: 1\r\nNats-Request-Info: {}\r\n\r\n",
                "NATS/1.0\r\nA: 1\r\n\r\n",
            ),
            ("NATS/1.0\r\nNats-Request-Info: {}\r\n\r\n", ""),
        ] {
            let publish_headers = PublishHeaders::parse(block.as_bytes());
            let stored = for_storage(block.as_bytes(), &publish_headers);
            assert_eq!(&*stored, out.as_bytes(), "{block:?}");
        }
    }
}
