//! Encodes interest updates and messages for a remote server. *Hot path.*
//!
//! As for a client, a message without queue groups is a head (up to the subject) followed by the
//! tail (the rest, as the publisher sent it).

use super::WEIGHT_MAX;
use super::greeting::{GATEWAY_LIST_END, GATEWAY_LIST_START};
use crate::protocol::message::Message;
use crate::protocol::parser::is_whitespace;
use crate::protocol::tail::Tail;
use data_encoding::BASE64;
use std::io::Write as _;

/// Whether each of `words` would be parsed as a single argument on a link. A client may put a CR
/// into a subject, which nats-server would split into two arguments. That would yield a different
/// subject and bypass the client's permissions.
#[inline]
pub fn are_valid_args(words: [&[u8]; 3]) -> bool {
    !words.iter().any(|word| {
        word.iter()
            .fold(false, |found, byte| found | is_whitespace(*byte))
    })
}

/// Writes the verb, the account and the subject of a message. `account` is empty on the connection
/// of a pinned account.
#[inline]
pub fn write_head(account: &[u8], message: &Message<'_>, keeps_headers: bool, out: &mut Vec<u8>) {
    let has_headers = keeps_headers && message.header_len.is_some();
    out.extend_from_slice(if has_headers { b"HMSG " } else { b"RMSG " });
    write_word(account, out);
    write_word(message.subject, out);
}

/// Like [`write_head`], for a leaf node.
#[inline]
pub fn write_leaf_head(message: &Message<'_>, keeps_headers: bool, out: &mut Vec<u8>) {
    let has_headers = keeps_headers && message.header_len.is_some();
    out.extend_from_slice(if has_headers { b"HMSG " } else { b"LMSG " });
    write_word(message.subject, out);
}

/// Writes a whole message for a route that supports headers. For a JetStream delivery,
/// `stored_subject` is appended to the reply subject ([`super::delivery`]).
#[inline]
pub fn write_message(
    account: &[u8],
    subject: &[u8],
    stored_subject: Option<&[u8]>,
    tail: &impl Tail,
    out: &mut Vec<u8>,
) {
    let has_headers = tail.header_len().is_some();
    out.extend_from_slice(if has_headers { b"HMSG " } else { b"RMSG " });
    write_word(account, out);
    write_word(subject, out);
    let Some(stored_subject) = stored_subject else {
        return tail.write_to(out);
    };
    out.extend_from_slice(tail.reply());
    out.push(b'@');
    out.extend_from_slice(stored_subject);
    out.push(b' ');
    tail.write_after_reply(out);
}

/// Like [`write_head`], for a leaf node's message on a route. Must be followed by
/// [`write_origin_line_end`].
pub fn write_origin_head(origin: &[u8], account: &[u8], message: &Message<'_>, out: &mut Vec<u8>) {
    for word in [b"LMSG", origin, account, message.subject] {
        write_word(word, out);
    }
}

/// Like [`write_line_end`], but includes the header length even if there are no headers.
pub fn write_origin_line_end<'g>(
    message: &Message<'_>,
    keeps_headers: bool,
    groups: impl Iterator<Item = &'g [u8]>,
    out: &mut Vec<u8>,
) {
    write_line_end(message, keeps_headers, groups, out);
    if !keeps_headers || message.header_len.is_none() {
        let size_offset = memchr::memrchr(b' ', out).map_or(0, |blank| blank + 1);
        // Insert a header length of 0 before the size.
        out.splice(size_offset..size_offset, *b"0 ");
    }
}

/// Writes an empty subscription list of an account for an inbound gateway. The other server then
/// starts from no interest, and applies the subscriptions that follow.
pub fn write_empty_list(gateway: &str, account: &str, out: &mut Vec<u8>) {
    for command in [GATEWAY_LIST_START, GATEWAY_LIST_END] {
        let info = serde_json::json!({
            "gateway": gateway,
            "gateway_cmd": command,
            "gateway_cmd_payload": BASE64.encode(account.as_bytes()),
        });
        let _ = write!(out, "INFO {info}\r\n");
    }
}

/// Writes `LS+`, or `LS-` for a weight of 0. For a leaf node, `origin` and `account` are empty.
pub fn write_leaf_interest(
    origin: &[u8],
    account: &[u8],
    pattern: &[u8],
    queue: &[u8],
    weight: u32,
    out: &mut Vec<u8>,
) {
    out.extend_from_slice(if weight > 0 { b"LS+ " } else { b"LS- " });
    write_word(origin, out);
    write_interest_args(account, pattern, queue, weight, out);
}

/// Writes the rest of the control line, for a message that cannot keep its tail.
pub fn write_line_end<'g>(
    message: &Message<'_>,
    keeps_headers: bool,
    groups: impl Iterator<Item = &'g [u8]>,
    out: &mut Vec<u8>,
) {
    let reply = message.reply();
    let mut groups = groups.peekable();
    if groups.peek().is_some() {
        write_word(if reply.is_empty() { b"|" } else { b"+" }, out);
    }
    write_word(reply, out);
    groups.for_each(|name| write_word(name, out));

    if keeps_headers {
        let lengths_offset = reply.len() + usize::from(!reply.is_empty());
        out.extend_from_slice(&message.line()[lengths_offset..]);
    } else {
        // Writing to a `Vec` cannot fail.
        let _ = write!(out, "{}\r\n", message.payload().len());
    }
}

/// Writes `RS+`, or `RS-` for a weight of 0. `queue` is empty for plain subscriptions.
pub fn write_interest(
    account: &[u8],
    pattern: &[u8],
    queue: &[u8],
    weight: u32,
    out: &mut Vec<u8>,
) {
    out.extend_from_slice(if weight > 0 { b"RS+ " } else { b"RS- " });
    write_interest_args(account, pattern, queue, weight, out);
}

fn write_interest_args(
    account: &[u8],
    pattern: &[u8],
    queue: &[u8],
    weight: u32,
    out: &mut Vec<u8>,
) {
    write_word(account, out);
    out.extend_from_slice(pattern);
    if !queue.is_empty() {
        out.push(b' ');
        out.extend_from_slice(queue);
        if weight > 0 {
            let _ = write!(out, " {}", weight.min(WEIGHT_MAX));
        }
    }
    out.extend_from_slice(b"\r\n");
}

/// Writes a word and a blank, unless the word is empty.
#[inline]
fn write_word(word: &[u8], out: &mut Vec<u8>) {
    if !word.is_empty() {
        out.extend_from_slice(word);
        out.push(b' ');
    }
}
