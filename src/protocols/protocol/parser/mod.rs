//! Parses bytes into operations. *Hot path.*
//!
//! The parser is stateless. Given the bytes from the start of an operation, it returns the
//! operation, an error, or the number of bytes that it needs. The session buffers incomplete
//! operations.
//!
//! Canonical `PUB` and `HPUB` take a fast path, [`next_publish`]. For everything else, [`parse`]
//! splits the line at spaces and tabs, as nats-server does (`parser.go`).
//!
//! Invariants
//! - An error is final: no further input can make the operation valid. An unknown verb or an
//!   overlong line is reported before the line is complete.
//! - No input makes the parser panic.
//! - The part of an incomplete operation that the session must buffer ([`must_buffer`]) is bounded.

use super::message::{Message, NonCanonicalMessage, UniformBatch, to_u32};
use super::op::Op;
use trunkline_base::bytes::bytes_eq;
use trunkline_base::limits::SHARED_TAIL_BYTES;

/// Limits on a client's input.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum size of the arguments on a control line (`max_control_line`).
    pub control_line: usize,
    /// Maximum combined size of headers and payload (`max_payload`).
    pub payload: usize,
    /// Whether the client may send `HPUB`.
    pub headers: bool,
}

/// The result of parsing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// An operation, and its length in bytes.
    Op(Op<'a>, usize),
    /// The operation is incomplete, and needs at least this many bytes in total.
    Incomplete(usize),
}

/// An error in a client's input. Every one of them closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// The bytes do not begin with a verb.
    UnknownOperation,
    /// The CRLF after the payload is missing. `at` is the offset of the first wrong byte in the
    /// operation. `has_cr` is set if only the line feed is missing.
    MissingLineEnd { at: usize, has_cr: bool },
    /// The arguments exceed [`Limits::control_line`].
    ControlLineTooLong,
    /// The number of arguments is wrong, or a length is not a number. The text is nats-server's,
    /// for the log. The client gets no `-ERR`, as in nats-server.
    BadArguments(&'static str),
    /// Headers and payload exceed [`Limits::payload`].
    PayloadTooLarge { size: usize, max: usize },
    /// `HPUB` from a client that may not send it.
    HeadersNotSupported,
}

type Parsed<'a> = Result<Step<'a>, ParseError>;

/// Parses the operation at the start of `bytes`, which must not be empty.
#[inline]
pub fn parse<'a>(bytes: &'a [u8], limits: &Limits) -> Parsed<'a> {
    match next_publish(bytes, limits, &mut LineCache::default()) {
        Some((message, len)) => Ok(Step::Op(Op::Publish(message), len)),
        None => parse_other(bytes, limits),
    }
}

/// Parses the message at the start of `bytes`, and returns it with its length in bytes. Returns
/// `None` unless the operation is a complete, valid and canonical message; the caller then falls
/// back to [`parse`].
///
/// This function and its callees are always inlined. Otherwise the message would be returned
/// through memory, stored field by field and then reloaded with wider loads. Each such load stalls
/// until the stores have reached the cache.
#[inline(always)]
pub fn next_publish<'a>(
    bytes: &'a [u8],
    limits: &Limits,
    cache: &mut LineCache<'a>,
) -> Option<(Message<'a>, usize)> {
    if !cache.is_repeated_by(bytes) {
        let line = match bytes.first_chunk::<4>()? {
            b"PUB " => Line::find(bytes, 4, false)?,
            b"HPUB" if limits.headers && bytes.get(4) == Some(&b' ') => Line::find(bytes, 5, true)?,
            _ => return None,
        };
        if !line.is_allowed(limits) {
            return None;
        }
        *cache = LineCache {
            text: &bytes[..line.body_offset],
            line,
        };
    }

    let line = cache.line;
    let end = line.body_offset + line.size;
    if bytes.get(end..end + 2)? != b"\r\n" {
        return None;
    }

    let message = Message {
        subject: &bytes[line.subject_offset..line.subject_end],
        tail: &bytes[line.subject_end + 1..end + 2],
        line_len: to_u32(line.body_offset - line.subject_end - 1),
        reply_len: to_u32(line.reply_len),
        header_len: (line.header_len > 0).then_some(to_u32(line.header_len)),
    };
    Some((message, end + 2))
}

/// Like [`next_publish`], but returns a uniform batch (messages that differ only in their
/// payloads). With `batching`, the batch includes subsequent messages that have an identical
/// control line. A message is never batched if it has a reply subject, or is large enough to be
/// shared instead of copied.
#[inline(always)]
pub fn next_uniform<'a>(
    bytes: &'a [u8],
    limits: &Limits,
    cache: &mut LineCache<'a>,
    batching: bool,
) -> Option<(UniformBatch<'a>, usize)> {
    let (first, len) = next_publish(bytes, limits, cache)?;
    let mut count = 1;
    let batching = batching && bytes.len() >= 2 * len;
    if batching && first.reply_len == 0 && first.tail.len() < SHARED_TAIL_BYTES {
        count += count_repeats(&bytes[len..], len, cache.text);
    }

    let end = count * len;
    let tails = &bytes[cache.line.subject_end + 1..end];
    Some((UniformBatch::new(first, count, tails, len), end))
}

/// Counts the leading messages in `bytes` that are `len` bytes long, have the control line `line`,
/// and end in CRLF. The comparison is chosen once, by the length of the line.
#[inline(always)]
pub(super) fn count_repeats(bytes: &[u8], len: usize, line: &[u8]) -> usize {
    match line.len() {
        ..=16 => count_repeats_by::<8>(bytes, len, line),
        17..=32 => count_repeats_by::<16>(bytes, len, line),
        33..=64 => count_repeats_by::<32>(bytes, len, line),
        _ => {
            let is_repeated = |next: &&[u8]| next.starts_with(line) && next.ends_with(b"\r\n");
            bytes.chunks_exact(len).take_while(is_repeated).count()
        }
    }
}

/// Compares the first `N` and the last `N` bytes of the line, which together cover all of it.
///
/// Never inlined, because register pressure in the caller would spill the loop's variables.
#[inline(never)]
fn count_repeats_by<const N: usize>(bytes: &[u8], len: usize, line: &[u8]) -> usize {
    let (Some(first), Some(last)) = (line.first_chunk::<N>(), line.last_chunk::<N>()) else {
        return 0;
    };
    let last_offset = line.len() - N;
    let is_repeated = |next: &&[u8]| {
        next.first_chunk() == Some(first)
            && next[last_offset..].first_chunk() == Some(last)
            && next.ends_with(b"\r\n")
    };
    bytes.chunks_exact(len).take_while(is_repeated).count()
}

/// The subjects of the messages at the start of `bytes`, up to the first operation that
/// [`next_publish`] does not parse.
pub fn subjects<'a>(bytes: &'a [u8], limits: &Limits) -> impl Iterator<Item = &'a [u8]> {
    let mut cache = LineCache::default();
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let (message, len) = next_publish(rest, limits, &mut cache)?;
        rest = &rest[len..];
        Some(message.subject)
    })
}

/// Caches the last message's parsed control line. Most publishers repeat the same line, and
/// comparing bytes is cheaper than parsing.
///
/// The line was checked against the limits in force at the time, so the caller must use a new cache
/// when they change.
#[derive(Clone, Copy, Debug, Default)]
pub struct LineCache<'a> {
    text: &'a [u8],
    line: Line,
}

impl LineCache<'_> {
    #[inline(always)]
    fn is_repeated_by(&self, bytes: &[u8]) -> bool {
        let len = self.text.len();
        len > 0
            && bytes
                .get(..len)
                .is_some_and(|start| bytes_eq(start, self.text))
    }
}

/// The control line of a canonical message. Positions are offsets in the operation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Line {
    pub(super) subject_offset: usize,
    pub(super) subject_end: usize,
    pub(super) reply_len: usize,
    /// 0 for `PUB`.
    pub(super) header_len: usize,
    pub(super) size: usize,
    pub(super) body_offset: usize,
}

impl Line {
    #[inline(always)]
    pub(super) fn is_allowed(&self, limits: &Limits) -> bool {
        self.body_offset - 2 - self.subject_offset <= limits.control_line
            && self.size <= limits.payload
            && self.header_len <= self.size
    }

    /// Returns `None` if the line is incomplete, invalid or non-canonical.
    #[inline(always)]
    pub(super) fn find(bytes: &[u8], subject_offset: usize, with_headers: bool) -> Option<Line> {
        let subject_end = find_blank(bytes, subject_offset)?;
        let mut reply_end = subject_end;
        let mut header_len = 0;
        // The second argument is either a length or the reply subject.
        let mut number = parse_number_at(bytes, subject_end + 1);
        if number.is_none() {
            reply_end = find_blank(bytes, subject_end + 1)?;
            number = parse_number_at(bytes, reply_end + 1);
        }
        let (mut size, mut end) = number?;

        if with_headers {
            // `HPUB` with 0 bytes of headers is a non-canonical `PUB`.
            header_len = Some(size).filter(|len| *len > 0)?;
            if bytes.get(end) != Some(&b' ') {
                return None;
            }
            (size, end) = parse_number_at(bytes, end + 1)?;
        }

        let is_canonical = subject_end > subject_offset
            && bytes[subject_end] == b' '
            && (reply_end == subject_end
                || reply_end > subject_end + 1 && bytes[reply_end] == b' ')
            && bytes.get(end..end + 2)? == b"\r\n";
        let reply_len = reply_end.saturating_sub(subject_end + 1);
        is_canonical.then_some(Line {
            subject_offset,
            subject_end,
            reply_len,
            header_len,
            size,
            body_offset: end + 2,
        })
    }
}

/// Finds the end of an argument: the first space or control character at or after `start`. Scans
/// eight bytes at a time.
#[inline(always)]
fn find_blank(bytes: &[u8], start: usize) -> Option<usize> {
    const ONES: u64 = u64::from_ne_bytes([1; 8]);
    let mut at = start;
    while let Some(word) = bytes.get(at..).and_then(|rest| rest.first_chunk::<8>()) {
        let word = u64::from_le_bytes(*word);
        // Sets the high bit of each byte below b'!'. The subtraction may borrow from the next
        // bytes, so only the lowest set bit is reliable.
        let found = word.wrapping_sub(ONES * 0x21) & !word & (ONES * 0x80);
        if found != 0 {
            return Some(at + found.trailing_zeros() as usize / 8);
        }
        at += 8;
    }
    let rest = bytes.get(at..)?;
    rest.iter()
        .position(|byte| *byte < b'!')
        .map(|found| at + found)
}

/// The number at `start`, and its end. `None` if the argument is not a number of one to nine
/// digits.
#[inline(always)]
fn parse_number_at(bytes: &[u8], start: usize) -> Option<(usize, usize)> {
    let mut number = 0;
    let mut at = start;
    loop {
        let byte = *bytes.get(at)?;
        let digit = byte.wrapping_sub(b'0');
        if digit > 9 {
            return (at > start && at - start <= 9 && byte < b'!').then_some((number, at));
        }
        if at - start >= 9 {
            return None;
        }
        number = number * 10 + usize::from(digit);
        at += 1;
    }
}

#[inline]
fn check_publish(
    args_len: usize,
    header_len: Option<u32>,
    size: usize,
    limits: &Limits,
) -> Result<(), ParseError> {
    if args_len > limits.control_line {
        return Err(ParseError::ControlLineTooLong);
    }
    if header_len.is_some_and(|len| len as usize > size) {
        return Err(ParseError::BadArguments(
            "processHeaderPub Header Size larger then TotalSize",
        ));
    }
    if size > limits.payload {
        let max = limits.payload;
        return Err(ParseError::PayloadTooLarge { size, max });
    }
    Ok(())
}

/// Returns the length of the whole operation, or `None` if the body or its CRLF is incomplete. The
/// body starts at `body_offset` and has `size` bytes.
#[inline]
fn complete_len(
    bytes: &[u8],
    body_offset: usize,
    size: usize,
) -> Result<Option<usize>, ParseError> {
    let end = body_offset + size;
    match bytes.get(end..end + 2) {
        Some(b"\r\n") => Ok(Some(end + 2)),
        found => match (bytes.get(end), found) {
            (Some(b'\r'), Some(_)) => Err(ParseError::MissingLineEnd {
                at: end + 1,
                has_cr: true,
            }),
            (Some(b'\r') | None, _) => Ok(None),
            (Some(_), _) => Err(ParseError::MissingLineEnd {
                at: end,
                has_cr: false,
            }),
        },
    }
}

/// Returns the part of an incomplete operation that the session must buffer. `PING`, `PONG` and
/// `+OK` may be followed by any number of bytes before the line end, and arguments may be preceded
/// by any number of blanks. nats-server ignores those bytes, so they can be discarded.
pub fn must_buffer(unfinished: &[u8]) -> &[u8] {
    match verb(unfinished) {
        Ok(Some((Verb::Ping | Verb::Pong | Verb::Ok, len))) => &unfinished[..len],
        Ok(Some((_, len))) if unfinished[len..].iter().all(|byte| is_blank(*byte)) => {
            &unfinished[..len]
        }
        _ => unfinished,
    }
}

/// The first word of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Pub,
    Hpub,
    Sub,
    Unsub,
    Connect,
    Ping,
    Pong,
    Ok,
    Err,
    Info,
}

impl Verb {
    pub fn name(self) -> &'static str {
        match self {
            Verb::Pub => "PUB",
            Verb::Hpub => "HPUB",
            Verb::Sub => "SUB",
            Verb::Unsub => "UNSUB",
            Verb::Connect => "CONNECT",
            Verb::Ping => "PING",
            Verb::Pong => "PONG",
            Verb::Ok => "+OK",
            Verb::Err => "-ERR",
            Verb::Info => "INFO",
        }
    }

    /// The states of nats-server's parser after each letter.
    fn nats_parser_states(self) -> &'static [u8] {
        match self {
            Verb::Pub => &[29, 30, 31],
            Verb::Hpub => &[18, 19, 20, 21],
            Verb::Sub => &[43, 44, 45],
            Verb::Unsub => &[59, 60, 61, 62, 63],
            Verb::Connect => &[10, 11, 12, 13, 14, 15, 16],
            Verb::Ping => &[29, 34, 35, 36],
            Verb::Pong => &[29, 37, 38, 39],
            Verb::Ok => &[1, 2, 3],
            Verb::Err => &[4, 5, 6, 7],
            Verb::Info => &[71, 72, 73, 74],
        }
    }
}

/// Finds the first byte that matches no verb. Returns the state of nats-server's parser at that
/// byte, and the byte's offset.
pub fn first_mismatch(bytes: &[u8]) -> (u8, usize) {
    let common_prefix = |name: &[u8]| {
        let pairs = name.iter().zip(bytes);
        pairs.take_while(|(a, b)| a.eq_ignore_ascii_case(b)).count()
    };
    let verbs = VERBS
        .iter()
        .map(|(name, verb, _)| (common_prefix(name), *verb));
    match verbs.max_by_key(|(len, _)| *len) {
        Some((len, verb)) if len > 0 => (verb.nats_parser_states()[len - 1], len),
        _ => (0, 0),
    }
}

/// The verb of a complete control line, and its arguments. As in nats-server, the first byte after
/// the blanks belongs to the arguments even if it is a line end.
pub fn control_line(bytes: &[u8]) -> Option<(Verb, &[u8])> {
    let (verb, verb_len) = verb(bytes).ok()??;
    let after_verb = &bytes[verb_len..];
    let blanks = after_verb
        .iter()
        .take_while(|byte| is_blank(**byte))
        .count();

    let args = &after_verb[blanks..];
    let newline = memchr::memchr(b'\n', args.get(1..)?)?;
    let args = &args[..=newline];
    Some((
        verb,
        match args {
            [start @ .., b'\r'] if !start.is_empty() => start,
            args => args,
        },
    ))
}

/// All verbs, and whether a blank must follow.
const VERBS: [(&[u8], Verb, bool); 10] = [
    (b"PUB", Verb::Pub, true),
    (b"HPUB", Verb::Hpub, true),
    (b"SUB", Verb::Sub, true),
    (b"UNSUB", Verb::Unsub, true),
    (b"CONNECT", Verb::Connect, false),
    (b"PING", Verb::Ping, false),
    (b"PONG", Verb::Pong, false),
    (b"+OK", Verb::Ok, false),
    (b"-ERR", Verb::Err, true),
    (b"INFO", Verb::Info, true),
];

/// Like [`parse`], for an operation that [`next_publish`] does not handle.
#[inline(never)]
pub fn parse_other<'a>(bytes: &'a [u8], limits: &Limits) -> Parsed<'a> {
    let Some((verb, verb_len)) = verb(bytes)? else {
        return Ok(Step::Incomplete(bytes.len() + 1));
    };
    let after_verb = &bytes[verb_len..];
    let blanks = after_verb
        .iter()
        .take_while(|byte| is_blank(**byte))
        .count();
    let start = verb_len + blanks;

    // As in nats-server, the first byte of the arguments may be a line feed.
    let has_args = !matches!(verb, Verb::Ping | Verb::Pong | Verb::Ok);
    let search_start = (start + usize::from(has_args)).min(bytes.len());
    let newline =
        memchr::memchr(b'\n', &bytes[search_start..]).map(|newline| search_start + newline);
    let text = &bytes[start..newline.unwrap_or(bytes.len())];
    let args = text.strip_suffix(b"\r").unwrap_or(text);
    if args.len() > limits.control_line && has_args {
        return Err(ParseError::ControlLineTooLong);
    }
    let Some(newline) = newline else {
        return Ok(Step::Incomplete(bytes.len() + 1));
    };

    let end = newline + 1;
    let op = match verb {
        Verb::Pub => return parse_non_canonical(bytes, args, end, false, limits),
        Verb::Hpub if !limits.headers => return Err(ParseError::HeadersNotSupported),
        Verb::Hpub => return parse_non_canonical(bytes, args, end, true, limits),
        Verb::Sub => subscribe(args)?,
        Verb::Unsub => unsubscribe(args)?,
        Verb::Connect => Op::Connect(args),
        Verb::Ping => Op::Ping,
        Verb::Pong => Op::Pong,
        Verb::Ok => Op::Ok,
        Verb::Err => Op::Err(args),
        Verb::Info => Op::Info(args),
    };
    Ok(Step::Op(op, end))
}

/// Returns the verb and its length, including the blank if one is required. Returns `None` if the
/// verb is incomplete.
fn verb(bytes: &[u8]) -> Result<Option<(Verb, usize)>, ParseError> {
    for (name, verb, needs_blank) in VERBS {
        let common_len = name.len().min(bytes.len());
        if !bytes[..common_len].eq_ignore_ascii_case(&name[..common_len]) {
            continue;
        }
        if common_len < name.len() {
            return Ok(None);
        }
        return match bytes.get(name.len()) {
            _ if !needs_blank => Ok(Some((verb, name.len()))),
            None => Ok(None),
            Some(byte) if is_blank(*byte) => Ok(Some((verb, name.len() + 1))),
            Some(_) => Err(ParseError::UnknownOperation),
        };
    }
    Err(ParseError::UnknownOperation)
}

fn parse_non_canonical<'a>(
    bytes: &'a [u8],
    args: &'a [u8],
    body_offset: usize,
    with_headers: bool,
    limits: &Limits,
) -> Parsed<'a> {
    let bad = |pub_text, hpub_text| {
        ParseError::BadArguments(if with_headers { hpub_text } else { pub_text })
    };
    // Unlike nats-server, also split at line ends. nats-server leaves them in a subject, and so
    // writes them into the control lines of other clients.
    let (fields, count) = split_args(args);
    let length_count = 1 + usize::from(with_headers);
    let (subject, reply, lengths) = match count.checked_sub(length_count) {
        Some(1) => (fields[0], &b""[..], &fields[1..]),
        Some(2) => (fields[0], fields[1], &fields[2..]),
        _ => {
            return Err(bad(
                "processPub Parse Error",
                "processHeaderPub Parse Error",
            ));
        }
    };

    let mut header_len = None;
    let mut digits = [&b""[..], lengths[0]];
    if with_headers {
        let number = parse_number(lengths[0]).ok_or(ParseError::BadArguments(
            "processHeaderPub Bad or Missing Header Size",
        ))?;
        digits = [&b""[..], lengths[1]];
        // With 0 bytes of headers, nats-server delivers a `MSG`.
        if number > 0 {
            header_len = Some(to_u32(number));
            digits[0] = lengths[0];
        }
    }

    let size = parse_number(digits[1]).ok_or_else(|| {
        bad(
            "processPub Bad or Missing Size",
            "processHeaderPub Bad or Missing Total Size",
        )
    })?;
    check_publish(args.len(), header_len, size, limits)?;
    let Some(op_len) = complete_len(bytes, body_offset, size)? else {
        return Ok(Step::Incomplete(body_offset + size + 2));
    };

    let body = &bytes[body_offset..op_len];
    let message = NonCanonicalMessage {
        subject,
        reply,
        header_len,
        lengths: digits,
        body,
    };
    Ok(Step::Op(Op::PublishNonCanonical(message), op_len))
}

fn subscribe(args: &[u8]) -> Result<Op<'_>, ParseError> {
    match split_args(args) {
        ([subject, sid, ..], 2) => Ok(Op::Subscribe {
            subject,
            queue: b"",
            sid,
        }),
        ([subject, queue, sid, ..], 3) => Ok(Op::Subscribe {
            subject,
            queue,
            sid,
        }),
        _ => Err(ParseError::BadArguments("processSub Parse Error")),
    }
}

fn unsubscribe(args: &[u8]) -> Result<Op<'_>, ParseError> {
    match split_args(args) {
        ([sid, ..], 1) => Ok(Op::Unsubscribe { sid, max: None }),
        ([sid, max, ..], 2) => Ok(Op::Unsubscribe {
            sid,
            max: parse_number(max).map(|max| max as u64),
        }),
        _ => Err(ParseError::BadArguments("processUnsub Parse Error")),
    }
}

/// Maximum number of arguments of any operation.
const ARGS_MAX: usize = 4;

/// Returns the first [`ARGS_MAX`] arguments of a line, and the total number of arguments.
fn split_args(line: &[u8]) -> ([&[u8]; ARGS_MAX], usize) {
    let mut found = [&b""[..]; ARGS_MAX];
    let mut count = 0;
    for argument in line
        .split(|byte| is_whitespace(*byte))
        .filter(|part| !part.is_empty())
    {
        if let Some(slot) = found.get_mut(count) {
            *slot = argument;
        }
        count += 1;
    }
    (found, count)
}

pub(super) fn is_blank(byte: u8) -> bool {
    byte == b' ' || byte == b'\t'
}

pub(super) fn is_whitespace(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// Parses a number of one to nine digits, like nats-server's `parseSize`.
pub(super) fn parse_number(text: &[u8]) -> Option<usize> {
    if text.is_empty() || text.len() > 9 || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    Some(
        text.iter()
            .fold(0, |number, digit| number * 10 + usize::from(digit - b'0')),
    )
}

#[cfg(test)]
mod tests;
