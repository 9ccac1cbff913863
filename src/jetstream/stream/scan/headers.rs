//! Reads the headers of stored messages in order, while the stream is serving. *Control path.*

use crate::stream::Rest;
use trunkline_base::budget::price;
use trunkline_log::{Found, Log, Lookup, Sequence};

/// A stored message that has headers, without its payload.
#[derive(Debug)]
pub(in crate::stream) struct MessageHeaders {
    pub(in crate::stream) sequence: Sequence,
    pub(in crate::stream) subject: Vec<u8>,
    pub(in crate::stream) headers: Vec<u8>,
    pub(in crate::stream) time: u64,
}

/// Returns the next message with headers at or after `from`, and advances `from` past it. Returns
/// `None` at the end of the log.
///
/// # Errors
/// Returns `More` if the work budget ran out, or `Reading` if a disk read is pending. The caller
/// must retry later.
pub(in crate::stream) fn next_with_headers_from(
    log: &mut Log,
    from: &mut Sequence,
) -> Result<Option<MessageHeaders>, Rest> {
    let sequence = match log.next_with_headers(*from) {
        Found::Message(sequence) => sequence,
        Found::More(next) => {
            *from = next;
            return Err(Rest::of_search(log));
        }
        Found::End => return Ok(None),
    };
    let (subject, headers, time) = match log.get(sequence) {
        Lookup::Ready(own) => (own.subject.to_vec(), own.headers().to_vec(), own.time),
        Lookup::Reading => return Err(Rest::Reading),
        // Treat an unreadable message as having no headers. The log itself reports the corruption.
        Lookup::Damaged | Lookup::Gone => (Vec::new(), Vec::new(), 0),
    };
    let steps = price::LOOK_UP + headers.len() / price::COPIED;
    log.meter.count(steps);
    *from = sequence + 1;
    Ok(Some(MessageHeaders {
        sequence,
        subject,
        headers,
        time,
    }))
}
