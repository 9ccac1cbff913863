//! A driver for the subset of Redis Streams (RESP2) that a load needs. *Hot path* in `publish` and
//! `parse`.
//!
//! - A publish is an `XADD`. Its key is the subject up to and including the last dot, and its only
//!   field is the rest of the subject, with the payload as its value.
//! - Replies have no subject, and arrive in command order. A string, such as the id of a new entry,
//!   is reported as a message without a subject.
//! - An entry in the reply to `XRANGE` is reported as a message whose reply subject is its id.

use super::resp::{PAYLOAD_LENGTH_MAX, Reader, Resp, WORD_LENGTH_MAX, write_command};
use super::{Credentials, Event, Handshake, Message, ParseError, Parsed, Protocol, Wire, decimal};

/// A Redis connection that adds entries to streams.
#[derive(Debug)]
pub struct RespStreams {
    /// Handles the login, and parses replies that are neither strings nor arrays.
    inner: Resp,
}

impl Wire for RespStreams {
    const PROTOCOL: Protocol = Protocol::Resp;
    const HAS_QUEUE_GROUPS: bool = false;
    const HAS_REQUESTS: bool = true;
    const HAS_SIGNATURES: bool = false;

    fn new(credentials: &Credentials, name: &str) -> RespStreams {
        let inner = Resp::new(credentials, name);
        RespStreams { inner }
    }

    fn open(&mut self, out: &mut Vec<u8>) {
        self.inner.open(out);
    }

    fn handshake(&mut self, received: &[u8], out: &mut Vec<u8>) -> (usize, Handshake) {
        self.inner.handshake(received, out)
    }

    /// Does nothing, since replies need no subscription.
    fn subscribe(&mut self, _out: &mut Vec<u8>, _id: u64, _pattern: &str, _group: Option<&str>) {}

    fn unsubscribe(&mut self, _out: &mut Vec<u8>, _id: u64, _pattern: &str) {}

    fn publish(
        &self,
        out: &mut Vec<u8>,
        subject: &[u8],
        _reply: Option<&[u8]>,
        payload: &[u8],
    ) -> usize {
        let (key, field) = subject.split_at(memchr::memrchr(b'.', subject).map_or(0, |at| at + 1));
        write_command(out, &[b"XADD", key, b"*", field, payload]);
        out.len() - 2 - payload.len()
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        self.inner.flush(out);
    }

    #[inline]
    fn parse<'a>(&mut self, received: &'a [u8]) -> Parsed<'a> {
        match received.first() {
            Some(b'$') => parse_string(received).unwrap_or_else(Parsed::from),
            Some(b'*') => parse_list(received).unwrap_or_else(Parsed::from),
            _ => self.inner.parse(received),
        }
    }
}

/// Packs an id such as `1700000000000-3` into one number, which is unique as long as a millisecond
/// has fewer than a million entries.
#[inline]
pub(crate) fn id_as_number(id: &[u8]) -> Option<u64> {
    let dash = memchr::memchr(b'-', id)?;
    Some((decimal::parse(&id[..dash])? << 20) ^ decimal::parse(&id[dash + 1..])?)
}

#[inline]
fn parse_string(received: &[u8]) -> Result<Parsed<'_>, ParseError> {
    let mut reader = Reader::new(received);
    let text = reader.bulk(WORD_LENGTH_MAX)?.ok_or(ParseError::Invalid)?;
    Ok(Parsed::Event(reader.position, message(b"", None, text)))
}

/// Parses one stream entry, or only the header of any other array. A list of entries is thus
/// consumed one entry at a time, and may have any length.
fn parse_list(received: &[u8]) -> Result<Parsed<'_>, ParseError> {
    let mut reader = Reader::new(received);
    // An entry is a two-element array that starts with a string, its id.
    let is_entry = reader.line()? == b"*2" && reader.peek()?.starts_with(b"$");
    if !is_entry {
        return Ok(Parsed::Event(reader.position, Event::Other));
    }
    let id = reader.bulk(WORD_LENGTH_MAX)?.ok_or(ParseError::Invalid)?;
    if reader.line()? != b"*2" {
        return Err(ParseError::Invalid);
    }
    let field = reader.bulk(WORD_LENGTH_MAX)?.ok_or(ParseError::Invalid)?;
    let value = reader
        .bulk(PAYLOAD_LENGTH_MAX)?
        .ok_or(ParseError::Invalid)?;
    Ok(Parsed::Event(
        reader.position,
        message(field, Some(id), value),
    ))
}

fn message<'a>(subject: &'a [u8], reply: Option<&'a [u8]>, payload: &'a [u8]) -> Event<'a> {
    Event::Message(Message {
        subscription: None,
        subject,
        reply,
        header: &[],
        payload,
        is_no_responders: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wire() -> RespStreams {
        RespStreams::new(&Credentials::default(), "")
    }

    #[test]
    fn a_publish_adds_to_the_stream_of_its_subject() {
        let mut out = Vec::new();
        let place = wire().publish(&mut out, b"run.3.17", Some(b"inbox"), b"hello");
        let expected = "*5\r\n$4\r\nXADD\r\n$6\r\nrun.3.\r\n$1\r\n*\r\n$2\r\n17\r\n$5\r\nhello\r\n";
        assert_eq!(String::from_utf8_lossy(&out), expected);
        assert_eq!(&out[place..], b"hello\r\n");
    }

    #[test]
    fn a_list_of_two_entries_is_no_entry() {
        let entry = b"*2\r\n$3\r\n5-1\r\n*2\r\n$1\r\n7\r\n$2\r\nhi\r\n";
        let list = [&b"*2\r\n"[..], entry, entry].concat();
        assert_eq!(wire().parse(&list), Parsed::Event(4, Event::Other));
        let expected = Parsed::Event(entry.len(), message(b"7", Some(b"5-1"), b"hi"));
        assert_eq!(wire().parse(&list[4..]), expected);
        for length in 0..entry.len() {
            assert_eq!(wire().parse(&entry[..length]), Parsed::Incomplete);
        }
    }

    #[test]
    fn ids_keep_their_order_as_numbers() {
        assert!(id_as_number(b"5-999") < id_as_number(b"6-0"));
        assert!(id_as_number(b"6-0") < id_as_number(b"6-1"));
        assert_eq!(id_as_number(b"OK"), None);
    }
}
