//! Parses a remote server's input into operations. *Hot path.*
//!
//! Like the client parser, it is stateless. Verbs are case-insensitive.
//!
//! Invariants
//! - An error is final, and no input makes the parser panic.
//! - The parser requests at most [`LINE_BYTES_MAX`] bytes before it knows a message's size.

use super::{InterestOp, LINE_BYTES_MAX, QueueGroups, RouteOp, WEIGHT_MAX};
use crate::protocol::message::{Message, NonCanonicalMessage, UniformBatch, to_u32};
use crate::protocol::parser::{count_repeats, is_blank, parse_number};
use std::fmt;
use trunkline_base::limits::SHARED_TAIL_BYTES;

/// Parser settings for one connection.
#[derive(Clone, Copy, Debug)]
pub struct RouteLimits {
    /// Whether control lines include an account. They do not on a pinned account's connection.
    pub has_account_field: bool,
    /// Maximum combined size of headers and payload.
    pub payload_max: usize,
    /// Whether messages with identical control lines are returned as one uniform batch.
    pub uniform_batches: bool,
}

/// The result of parsing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteStep<'a> {
    /// An operation, and its length in bytes.
    Op(RouteOp<'a>, usize),
    /// The operation is incomplete, and needs at least this many bytes in total.
    Incomplete(usize),
}

/// An error in a remote server's input. Every one of them closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteError {
    UnknownOperation,
    LineTooLong,
    BadArguments,
    PayloadTooLarge,
    MissingLineEnd,
}

impl fmt::Display for RouteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RouteError::UnknownOperation => "Unknown Protocol Operation",
            RouteError::LineTooLong => "maximum control line exceeded",
            RouteError::BadArguments => "Parse Error",
            RouteError::PayloadTooLarge => "Maximum Payload Violation",
            RouteError::MissingLineEnd => "Missing CRLF after a message",
        })
    }
}

type Parsed<'a> = Result<RouteStep<'a>, RouteError>;

/// Parses the operation at the start of `bytes`.
///
/// # Errors
/// If no further bytes can make the operation valid.
#[inline]
pub fn parse<'a>(bytes: &'a [u8], limits: &RouteLimits) -> Parsed<'a> {
    parse_as(bytes, limits, false)
}

/// Like [`parse`], for a route or gateway, or for a leaf node if `is_leaf` is set.
///
/// # Errors
/// See [`parse`].
#[inline]
pub fn parse_as<'a>(bytes: &'a [u8], limits: &RouteLimits, is_leaf: bool) -> Parsed<'a> {
    let searched = &bytes[..bytes.len().min(LINE_BYTES_MAX)];
    let Some(newline) = memchr::memchr(b'\n', searched) else {
        return if bytes.len() < LINE_BYTES_MAX {
            Ok(RouteStep::Incomplete(bytes.len() + 1))
        } else {
            Err(RouteError::LineTooLong)
        };
    };

    let line = &bytes[..=newline];
    let text = &line[..newline];
    let mut words = Words(trim_end(text.strip_suffix(b"\r").unwrap_or(text)));

    // The boolean is `has_header_len` for messages, and `is_subscribe` for interest.
    let op = match &words.take_verb() {
        b"RMSG\0\0\0\0" if !is_leaf => {
            return parse_message(bytes, line, words, b"", false, limits);
        }
        b"LMSG\0\0\0\0" if is_leaf => return parse_message(bytes, line, words, b"", false, limits),
        b"HMSG\0\0\0\0" => return parse_message(bytes, line, words, b"", true, limits),
        b"LMSG\0\0\0\0" => {
            let origin = words.pop_front()?;
            return parse_message(bytes, line, words, origin, true, limits);
        }
        b"LS+\0\0\0\0\0" if is_leaf => parse_interest(b"", words, true, limits)?,
        b"LS-\0\0\0\0\0" if is_leaf => parse_interest(b"", words, false, limits)?,
        b"RS+\0\0\0\0\0" if !is_leaf => parse_interest(b"", words, true, limits)?,
        b"RS-\0\0\0\0\0" if !is_leaf => parse_interest(b"", words, false, limits)?,
        b"LS+\0\0\0\0\0" => parse_interest(words.pop_front()?, words, true, limits)?,
        b"LS-\0\0\0\0\0" => parse_interest(words.pop_front()?, words, false, limits)?,
        b"PING\0\0\0\0" => RouteOp::Ping,
        b"PONG\0\0\0\0" => RouteOp::Pong,
        b"INFO\0\0\0\0" => RouteOp::Info(words.0),
        b"CONNECT\0" => RouteOp::Connect(words.0),
        b"-ERR\0\0\0\0" => RouteOp::Err(words.0),
        b"+OK\0\0\0\0\0" | b"A+\0\0\0\0\0\0" | b"A-\0\0\0\0\0\0" => RouteOp::Ignored,
        _ => return Err(RouteError::UnknownOperation),
    };
    Ok(RouteStep::Op(op, line.len()))
}

fn parse_interest<'a>(
    origin: &'a [u8],
    mut words: Words<'a>,
    is_subscribe: bool,
    limits: &RouteLimits,
) -> Result<RouteOp<'a>, RouteError> {
    let account = words.take_account(limits)?;
    let pattern = words.pop_front()?;
    let queue = words.pop_front().unwrap_or_default();
    let weight = if is_subscribe {
        // A missing or non-numeric weight counts as 1, as in nats-server 2.15.2.
        words
            .pop_front()
            .ok()
            .and_then(parse_number)
            .unwrap_or(1)
            .max(1)
    } else {
        0
    };
    if !words.0.is_empty() {
        return Err(RouteError::BadArguments);
    }

    Ok(RouteOp::Interest(InterestOp {
        origin,
        account,
        pattern,
        queue,
        weight: to_u32(weight).min(WEIGHT_MAX),
    }))
}

/// Parses a message. `words` are the arguments of its control line `line`.
#[inline]
fn parse_message<'a>(
    bytes: &'a [u8],
    line: &'a [u8],
    mut words: Words<'a>,
    origin: &'a [u8],
    has_header_len: bool,
    limits: &RouteLimits,
) -> Parsed<'a> {
    let account = words.take_account(limits)?;
    let subject = words.pop_front()?;

    // The sizes are the last arguments, so read them from the end of the line.
    let args_len = words.0.len();
    let size_text = words.pop_back()?;
    let size = parse_number(size_text).ok_or(RouteError::BadArguments)?;
    let mut header_text = &b""[..];
    let mut header_len = 0;
    if has_header_len {
        header_text = words.pop_back()?;
        let len = parse_number(header_text).filter(|len| *len <= size);
        header_len = len.ok_or(RouteError::BadArguments)?;
    }
    let (reply, groups) = reply_and_groups(words)?;

    if size > limits.payload_max {
        return Err(RouteError::PayloadTooLarge);
    }
    let len = line.len() + size + 2;
    match bytes.get(len - 2..len) {
        None => return Ok(RouteStep::Incomplete(len)),
        Some(b"\r\n") => {}
        Some(_) => return Err(RouteError::MissingLineEnd),
    }

    let header_len = (header_len > 0).then_some(to_u32(header_len));
    // The offset of the tail, assuming that CRLF directly follows the size.
    let tail_offset = line.len().saturating_sub(args_len + 2);
    let mut canonical = &line[tail_offset..];
    // In a canonical message, the tail (the bytes after the subject) has single spaces and CRLF,
    // and can be forwarded verbatim.
    let is_canonical = groups.is_empty()
        && origin.is_empty()
        && header_len.is_some() == has_header_len
        && skip_word(&mut canonical, reply)
        && skip_word(&mut canonical, header_text)
        && canonical.strip_suffix(b"\r\n") == Some(size_text);

    if !is_canonical {
        let message = NonCanonicalMessage {
            subject,
            reply,
            header_len,
            lengths: [header_len.map_or(b"", |_| header_text), size_text],
            body: &bytes[line.len()..len],
        };
        let op = RouteOp::NonCanonicalMessage {
            origin,
            account,
            groups,
            message,
        };
        return Ok(RouteStep::Op(op, len));
    }

    let first = Message {
        subject,
        tail: &bytes[tail_offset..len],
        line_len: to_u32(line.len() - tail_offset),
        reply_len: to_u32(reply.len()),
        header_len,
    };

    // Batch the following messages that repeat this control line.
    let mut count = 1;
    if limits.uniform_batches && reply.is_empty() && first.tail.len() < SHARED_TAIL_BYTES {
        count += count_repeats(&bytes[len..], len, line);
    }
    let uniform = UniformBatch::new(first, count, &bytes[tail_offset..count * len], len);
    Ok(RouteStep::Op(
        RouteOp::Messages { account, uniform },
        count * len,
    ))
}

/// Strips `word` and one space from the front of `text`, and returns whether they were present. An
/// empty word always matches.
#[inline]
fn skip_word(text: &mut &[u8], word: &[u8]) -> bool {
    if word.is_empty() {
        return true;
    }
    let rest = text.strip_prefix(word);
    let rest = rest.and_then(|rest| rest.strip_prefix(b" "));
    rest.inspect(|rest| *text = rest).is_some()
}

/// Parses the arguments between the subject and the lengths. A lone argument is the reply subject,
/// even if it is `+` or `|`.
#[inline]
fn reply_and_groups(mut words: Words<'_>) -> Result<(&[u8], QueueGroups<'_>), RouteError> {
    let first = words.pop_front().unwrap_or_default();
    match first {
        _ if words.0.is_empty() => Ok((first, QueueGroups::default())),
        b"|" => Ok((b"", QueueGroups(words.0))),
        b"+" => Ok((words.pop_front()?, QueueGroups(words.0))),
        _ => Err(RouteError::BadArguments),
    }
}

/// The unparsed words of a line. Once the verb is consumed, neither end has a blank.
///
/// Only blanks separate words. nats-server also splits at CR, but its clients can put a CR into a
/// subject, and could then control the arguments of a line.
#[derive(Clone, Copy)]
struct Words<'a>(&'a [u8]);

impl<'a> Words<'a> {
    /// Consumes the verb, and returns it in upper case, padded with zeros. JSON and quoted texts
    /// may follow it without a blank.
    #[inline]
    fn take_verb(&mut self) -> [u8; 8] {
        let mut verb = [0; 8];
        let is_terminator = |byte: u8| byte <= b' ' || matches!(byte, b'{' | b'\'');
        let letters = self.0.iter().take_while(|byte| !is_terminator(**byte));
        let mut len = 0;
        for (slot, letter) in verb.iter_mut().zip(letters) {
            *slot = letter.to_ascii_uppercase();
            len += 1;
        }
        self.0 = trim_start(&self.0[len..]);
        verb
    }

    #[inline]
    fn take_account(&mut self, limits: &RouteLimits) -> Result<&'a [u8], RouteError> {
        if limits.has_account_field {
            self.pop_front()
        } else {
            Ok(b"")
        }
    }

    #[inline]
    fn pop_front(&mut self) -> Result<&'a [u8], RouteError> {
        let end = self.0.iter().position(|byte| is_blank(*byte));
        let (word, rest) = self.0.split_at(end.unwrap_or(self.0.len()));
        self.0 = trim_start(rest);
        non_empty(word)
    }

    #[inline]
    fn pop_back(&mut self) -> Result<&'a [u8], RouteError> {
        let blank = self.0.iter().rposition(|byte| is_blank(*byte));
        let (rest, word) = self.0.split_at(blank.map_or(0, |blank| blank + 1));
        self.0 = trim_end(rest);
        non_empty(word)
    }
}

#[inline]
fn non_empty(word: &[u8]) -> Result<&[u8], RouteError> {
    match word {
        [] => Err(RouteError::BadArguments),
        _ => Ok(word),
    }
}

#[inline]
fn trim_start(mut text: &[u8]) -> &[u8] {
    while let [first, rest @ ..] = text
        && is_blank(*first)
    {
        text = rest;
    }
    text
}

#[inline]
fn trim_end(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., last] = text
        && is_blank(*last)
    {
        text = rest;
    }
    text
}

#[cfg(test)]
mod tests;
