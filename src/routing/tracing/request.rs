//! Parses the trace request in a message's headers. *Hot path for messages with headers:
//! [`TraceRequest::may_be_in`]. The rest runs only for messages that may request a trace.*
//!
//! | header | meaning |
//! |---|---|
//! | `Nats-Trace-Dest` | publish the trace event to this subject |
//! | `Nats-Trace-Only` | trace the message without delivering it |
//! | `Nats-Trace-Hop` | identifies the link on which the message came from another server |
//! | `traceparent` | W3C trace context; if sampled, the account may want an event |
//! | `Accept-Encoding` | how the event may be compressed |
//!
//! Which headers apply, and their case sensitivity, follow nats-server (`msgtrace.go`).

use memchr::memmem::Finder;
use std::collections::BTreeMap;
use std::sync::LazyLock;
use trunkline_base::encoding::{ACCEPT_ENCODING, Encoding};
use trunkline_base::limits::TRACE_HEADERS_BYTES_MAX;
use trunkline_base::subject::is_for_replication;
use trunkline_configuration::config::mqtt::PRIVATE_PREFIX;
pub use trunkline_protocols::events::trace::{DESTINATION, DISABLED};

/// A request to trace a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceRequest {
    /// The subject of the event. `None` if only a trace context requests the trace, in which case
    /// the account's settings give the subject.
    pub destination: Option<Vec<u8>>,
    /// The headers, as the event shows them.
    pub headers: BTreeMap<String, Vec<String>>,
}

const TRACE_ONLY: &str = "Nats-Trace-Only";
const HOP: &str = "Nats-Trace-Hop";
const HOP_BYTES_MAX: usize = 128;
const ORIGIN_ACCOUNT: &str = "Nats-Trace-Origin-Account";
const TRACEPARENT: &[u8] = b"traceparent";
const FIRST_LINE: &[u8] = b"NATS/1.0\r\n";

impl TraceRequest {
    /// A fast check of whether a header block may request a trace. It has false positives, but no
    /// false negatives. `account_wants_context` says whether the account wants events for trace
    /// contexts.
    #[inline]
    pub fn may_be_in(block: &[u8], account_wants_context: bool) -> bool {
        static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(DESTINATION));
        block.len() > FIRST_LINE.len() + DESTINATION.len() && FINDER.find(block).is_some()
            || account_wants_context && may_have_context(block)
    }

    /// Parses the headers. Returns `None` if they do not request a trace. Ignores everything after
    /// the first [`TRACE_HEADERS_BYTES_MAX`].
    pub fn read(block: &[u8]) -> Option<TraceRequest> {
        let block = &block[..block.len().min(TRACE_HEADERS_BYTES_MAX)];

        let mut destination = None;
        let mut has_sampled_context = false;
        let mut headers: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, value) in entries(block.strip_prefix(FIRST_LINE)?) {
            if name.eq_ignore_ascii_case(TRACEPARENT) {
                has_sampled_context |= is_sampled(value);
            } else if name == DESTINATION.as_bytes() && destination.is_none() {
                if value == DISABLED.as_bytes() {
                    return None;
                }
                destination = Some(value.to_vec());
            }
            let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
            headers.entry(text(name)).or_default().push(text(value));
        }

        (destination.is_some() || has_sampled_context).then_some(TraceRequest {
            destination,
            headers,
        })
    }

    /// Whether the message is trace-only. A trace context alone cannot request that.
    pub fn is_trace_only(&self) -> bool {
        let value = self.first_value(TRACE_ONLY).map(str::to_ascii_lowercase);
        self.destination.is_some() && matches!(value.as_deref(), Some("1" | "true" | "on"))
    }

    /// The value of `Nats-Trace-Origin-Account`, a header used by early versions of nats-server.
    /// The caller does not trace a message that has it.
    pub fn origin_account(&self) -> Option<&str> {
        self.first_value(ORIGIN_ACCOUNT)
    }

    /// How the event is compressed; `None` if it is not.
    pub fn encoding(&self) -> Option<Encoding> {
        self.first_value(ACCEPT_ENCODING).map(Encoding::negotiate)
    }

    fn first_value(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.first().map(String::as_str)
    }
}

/// Whether only the server may publish to a subject. `is_system` is set for the system account,
/// which may publish to `$NRG.` subjects other than those for replication.
pub fn is_server_subject(subject: &[u8], is_system: bool) -> bool {
    subject.starts_with(b"_GR_.")
        || subject.starts_with(b"$GR.")
        || subject.starts_with(PRIVATE_PREFIX.as_bytes())
        || subject.starts_with(b"$NRG.") && (!is_system || is_for_replication(subject))
}

/// Builds a hop name that is unique within its trace: the previous hop's name, a dot, and the
/// link's number. An inbound leaf node may have the same number as a route, so its number gets a
/// leading zero.
pub(super) fn next_hop_name(block: &[u8], number: u64, is_accepted_leaf: bool) -> String {
    let mut name = String::new();
    let mut headers = entries(block.strip_prefix(FIRST_LINE).unwrap_or_default());
    if let Some((_, previous)) = headers.find(|(header, _)| *header == HOP.as_bytes())
        && previous.len() <= HOP_BYTES_MAX
        && previous.iter().all(|byte| b".0123456789".contains(byte))
    {
        name = format!("{}.", String::from_utf8_lossy(previous));
    }

    let zero = if is_accepted_leaf { "0" } else { "" };
    format!("{name}{zero}{number}")
}

/// The headers to send to the server behind the link `hop`. Returns `None` if they would not
/// request a trace there.
///
/// The new header is prepended, and no line is removed. Removing a line could change how malformed
/// headers are parsed, so that the other server finds a different destination than the one that
/// this server checked.
pub(super) fn with_hop(block: &[u8], hop: &str) -> Option<Vec<u8>> {
    let rest = block.strip_prefix(FIRST_LINE)?;
    let destination = entries(rest).find(|(name, _)| *name == DESTINATION.as_bytes());
    let is_disabled = destination.is_some_and(|(_, value)| value == DISABLED.as_bytes());
    (!is_disabled).then(|| [FIRST_LINE, format!("{HOP}: {hop}\r\n").as_bytes(), rest].concat())
}

#[cold]
fn may_have_context(block: &[u8]) -> bool {
    let mut lines = block.split(|byte| *byte == b'\n');
    lines.any(|line| {
        let name = line.get(..TRACEPARENT.len());
        name.is_some_and(|name| name.eq_ignore_ascii_case(TRACEPARENT))
    })
}

/// Iterates over header names and values, skipping empty ones. Stops at the first line that is not
/// a header.
fn entries(mut rest: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let colon = memchr::memchr(b':', rest)?;
        let name = &rest[..colon];

        // The value runs to the end of the line, without blanks at either end.
        let after_colon = &rest[colon + 1..];
        let start = after_colon.iter().position(|byte| !is_blank(*byte))?;
        let value = &after_colon[start..];
        let len = memchr::memmem::find(value, b"\r\n")?;
        rest = &value[len + 2..];
        let last = value[..len].iter().rposition(|byte| !is_blank(*byte));
        Some((name, &value[..last.map_or(0, |last| last + 1)]))
    })
    .filter(|(name, value)| !name.is_empty() && !value.is_empty())
}

fn is_blank(byte: u8) -> bool {
    byte == b' ' || byte == b'\t'
}

/// Whether the W3C trace context `context` has the form `version-trace-parent-flags`, with the
/// lowest bit of the flags set.
pub(crate) fn is_sampled(context: &[u8]) -> bool {
    let mut parts = context.split(|byte| *byte == b'-');
    let (Some(flags), None) = (parts.nth(3), parts.next()) else {
        return false;
    };
    flags.len() == 2
        && std::str::from_utf8(flags)
            .is_ok_and(|text| i8::from_str_radix(text, 16).is_ok_and(|flags| flags & 1 == 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(headers: &str) -> Vec<u8> {
        let lines: String = headers.lines().map(|line| format!("{line}\r\n")).collect();
        format!("NATS/1.0\r\n{lines}\r\n").into_bytes()
    }

    fn read(headers: &str) -> Option<TraceRequest> {
        let block = block(headers);
        let request = TraceRequest::read(&block);
        assert!(request.is_none() || TraceRequest::may_be_in(&block, true));
        request
    }

    #[test]
    fn a_destination_asks_and_a_sampled_context_does() {
        let value = |headers: &str| read(headers).map(|request| request.destination);
        let to = |subject: &str| Some(Some(subject.as_bytes().to_vec()));
        assert_eq!(value("A: 1"), None);
        assert_eq!(value("Nats-Trace-Dest:  there \t"), to("there"));
        assert_eq!(
            value("A:1\nNats-Trace-Dest: first\nNats-Trace-Dest: second"),
            to("first")
        );
        assert_eq!(value("nats-trace-dest: there"), None);
        assert_eq!(value("Nats-Trace-Dest:"), None);
        assert_eq!(
            value("Nats-Trace-Dest: trace disabled\ntraceparent: 0-0-0-01"),
            None
        );
        assert_eq!(value("no header\nNats-Trace-Dest: there"), None);
        for (context, sampled) in [
            ("00-a-b-01", true),
            ("00-a-b-7f", true),
            ("00-a-b-00", false),
            ("00-a-b-ff", false),
            ("00-a-b-1", false),
            ("00-a-b-01-x", false),
            ("00-a-01", false),
        ] {
            for name in ["traceparent", "TraceParent"] {
                let found = value(&format!("{name}: {context}"));
                assert_eq!(found, sampled.then_some(None), "{context}");
            }
        }
        let both = value("traceparent: 00-a-b-01\nNats-Trace-Dest: there");
        assert_eq!(both, to("there"));
    }

    #[test]
    fn a_long_block_is_read_up_to_a_limit() {
        let filler = |count: usize| "a:b\n".repeat(count);
        // The block's first line, its last line, and the header that requests the trace.
        let ask = "Nats-Trace-Dest: t";
        let ends = FIRST_LINE.len() + 2;
        let room = TRACE_HEADERS_BYTES_MAX - ask.len() - ends;
        let request = read(&format!("{}{ask}", filler(room / 5))).expect("asked");
        assert_eq!(request.headers["a"].len(), room / 5);
        assert_eq!(read(&format!("{}{ask}", filler(room / 5 + 1))), None);
        let request = read(&format!("{ask}\n{}", filler(200_000))).expect("asked");
        assert!(request.headers["a"].len() <= TRACE_HEADERS_BYTES_MAX / 5);
    }

    #[test]
    fn a_status_is_not_traced() {
        let block = b"NATS/1.0 503\r\nNats-Trace-Dest: there\r\n\r\n";
        assert_eq!(TraceRequest::read(block), None);
    }

    #[test]
    fn all_headers_are_shown() {
        let request = read("b: 1\nNats-Trace-Dest: t\nA:\t2 \nb: 3\nempty: ").expect("asked");
        let shown: Vec<(&str, usize)> = request
            .headers
            .iter()
            .map(|(name, values)| (name.as_str(), values.len()))
            .collect();
        assert_eq!(shown, [("A", 1), ("Nats-Trace-Dest", 1), ("b", 2)]);
    }

    #[test]
    fn what_else_is_asked_counts_in_its_exact_spelling() {
        let is_trace_only = |line: &str| {
            let request = read(&format!("Nats-Trace-Dest: t\n{line}"));
            request.expect("asked").is_trace_only()
        };
        for line in [
            "Nats-Trace-Only: 1",
            "Nats-Trace-Only: True",
            "Nats-Trace-Only: ON",
        ] {
            assert!(is_trace_only(line), "{line}");
        }
        for line in [
            "Nats-Trace-Only: 0",
            "Nats-Trace-Only: yes",
            "nats-trace-only: 1",
        ] {
            assert!(!is_trace_only(line), "{line}");
        }
        let context = read("traceparent: 0-0-0-01\nNats-Trace-Only: 1").expect("asked");
        assert!(!context.is_trace_only());
        let encoding = |value: &str| {
            let request = read(&format!("Nats-Trace-Dest: t\nAccept-Encoding: {value}"));
            request.expect("asked").encoding()
        };
        assert_eq!(encoding("GZIP, br"), Some(Encoding::Gzip));
        assert_eq!(encoding("gzip, s2"), Some(Encoding::Snappy));
        assert_eq!(encoding("br"), Some(Encoding::Identity));
        assert_eq!(read("Nats-Trace-Dest: t").expect("asked").encoding(), None);
    }
}
