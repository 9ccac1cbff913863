//! Reads the headers of stored messages in order, while the stream is serving. *Control path.*

use crate::stream::SliceStatus;
use trunkline_base::budget::cost;
use trunkline_log::{Log, Lookup, SearchResult, Sequence};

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
) -> Result<Option<MessageHeaders>, SliceStatus> {
    let sequence = match log.next_with_headers(*from) {
        SearchResult::Message(sequence) => sequence,
        SearchResult::More(next) => {
            *from = next;
            return Err(SliceStatus::from_search(log));
        }
        SearchResult::End => return Ok(None),
    };
    let (subject, headers, time) = match log.get(sequence) {
        Lookup::Ready(stored) => (
            stored.subject.to_vec(),
            stored.headers().to_vec(),
            stored.time,
        ),
        Lookup::Reading => return Err(SliceStatus::Reading),
        // Treat an unreadable message as having no headers. The log itself reports the corruption.
        Lookup::Damaged | Lookup::NotFound => (Vec::new(), Vec::new(), 0),
    };
    let cost = cost::LOOKUP + headers.len() / cost::COPIED_BYTES_PER_STEP;
    log.meter.count(cost);
    *from = sequence + 1;
    Ok(Some(MessageHeaders {
        sequence,
        subject,
        headers,
        time,
    }))
}
