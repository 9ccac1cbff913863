//! Reads the dialogues in `tests/jetstream/dialogues`: requests, and what nats-server answers.
//!
//! ```text
//! # a comment
//! h Nats-Msg-Id: 1        a header of the next message
//! H NATS/1.0 503 Gone     the first line of its headers
//! > orders hello          a message with a reply subject: `{x5}` stands for xxxxx
//! < {"stream":"S","seq":1}
//! p orders hello          a message without one
//! w 400                   wait so many milliseconds before the next message
//! r fast.b.5.ok.1.0.$FI   the reply subject of the next message
//! ```
//!
//! `$LAST` is the reply subject of the last message that came from a consumer: an ack goes there.
//!
//! A dialogue may need settings and several users:
//!
//! ```text
//! j domain: hub           a line of the block `jetstream`
//! c accounts { … }        a line of the configuration
//! u ann                   this user, whose password is `p`, says what follows
//! s events.>              the user subscribes. `p nothing` then waits for what comes
//! ```
//!
//! An answer with headers is `[their lines with | between them] payload`. If it is a stored
//! message, its subject and its reply subject stand before it. `*` stands for any text, and `< -`
//! says that there is no answer.

use std::time::Duration;

/// A message, and the answers to it.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) wait: Duration,
    pub(crate) line: usize,
    pub(crate) subject: String,
    pub(crate) headers: Vec<u8>,
    pub(crate) payload: String,
    /// Empty: none.
    pub(crate) reply: String,
    pub(crate) answers: Vec<String>,
}

pub(crate) fn steps(text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut headers = String::new();
    let mut reply = String::new();
    let mut wait = Duration::ZERO;
    for (line, number) in text.lines().zip(1..) {
        let (kind, rest) = line.split_once(' ').unwrap_or((line, ""));
        match kind {
            "H" => headers = format!("{rest}\r\n"),
            "h" => {
                if headers.is_empty() {
                    headers.push_str("NATS/1.0\r\n");
                }
                headers.push_str(rest);
                headers.push_str("\r\n");
            }
            ">" | "p" => {
                if !headers.is_empty() {
                    headers.push_str("\r\n");
                }
                let message = long_words(rest);
                let (subject, payload) = message.split_once(' ').unwrap_or((&message, ""));
                if kind == ">" && reply.is_empty() {
                    reply = format!("reply.{number}");
                }
                steps.push(Step {
                    wait: std::mem::take(&mut wait),
                    line: number,
                    subject: subject.to_owned(),
                    headers: std::mem::take(&mut headers).into_bytes(),
                    payload: payload.to_owned(),
                    reply: std::mem::take(&mut reply),
                    answers: Vec::new(),
                });
            }
            "r" => rest.clone_into(&mut reply),
            "w" => wait = Duration::from_millis(rest.parse().expect("milliseconds")),
            "<" if rest == "-" => {}
            "<" => {
                let step = steps.last_mut().expect("an answer follows a message");
                step.answers.push(rest.to_owned());
            }
            "" | "#" | "j" | "c" | "u" | "s" => {}
            other => panic!("line {number}: unknown kind {other:?}"),
        }
    }
    steps
}

/// An answer as the dialogues have it.
pub(crate) fn shown(headers: &[u8], payload: &[u8]) -> String {
    let payload = String::from_utf8_lossy(payload);
    if headers.is_empty() {
        return payload.into_owned();
    }
    let headers = String::from_utf8_lossy(headers);
    let headers = headers.trim_end().replace("\r\n", "|");
    format!("[{headers}] {payload}").trim_end().to_owned()
}

/// A stored message as the dialogues have it.
pub(crate) fn shown_stored(subject: &str, reply: &str, headers: &[u8], payload: &[u8]) -> String {
    format!("{subject} {reply}: {}", shown(headers, payload))
}

/// Whether an answer is the expected one. Each `*` stands for any text.
pub(crate) fn is_expected(answer: &str, expected: &str) -> bool {
    let mut parts = expected.split('*');
    let Some(mut rest) = answer.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    let mut parts = parts.peekable();
    if parts.peek().is_none() {
        return rest.is_empty();
    }
    while let Some(part) = parts.next() {
        if parts.peek().is_none() {
            return rest.ends_with(part);
        }
        let Some(start) = rest.find(part) else {
            return false;
        };
        rest = &rest[start + part.len()..];
    }
    true
}

/// Writes out `{x5}`.
fn long_words(text: &str) -> String {
    let mut whole = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{x") {
        let (count, after) = after.split_once('}').expect("{x…}");
        whole.push_str(before);
        whole.push_str(&"x".repeat(count.parse().expect("a number")));
        rest = after;
    }
    whole + rest
}

/// Whether a message answers a client, and is not one for a consumer.
pub(crate) fn is_answer(subject: &str) -> bool {
    subject == "push" || subject.starts_with("reply.") || subject.starts_with("fast.")
}
