//! Reads the headers of stored messages in order, while the stream is serving. *Control path.*

use super::NeedsRead;
use crate::stream::SliceStatus;
use trunkline_base::budget::cost;
use trunkline_log::{Log, Lookup, SearchResult, Sequence};

/// A stored message that has headers, without its payload.
#[derive(Debug, Default)]
pub(in crate::stream) struct MessageHeaders {
    pub(in crate::stream) sequence: Sequence,
    pub(in crate::stream) subject: Vec<u8>,
    pub(in crate::stream) headers: Vec<u8>,
    pub(in crate::stream) time: u64,
}

impl MessageHeaders {
    /// An unreadable message has no subject and no headers. The log itself reports the corruption.
    pub(in crate::stream) fn read(log: &mut Log, sequence: Sequence) -> Result<Self, NeedsRead> {
        match log.get(sequence) {
            Lookup::Ready(stored) => Ok(MessageHeaders {
                sequence,
                subject: stored.subject.to_vec(),
                headers: stored.headers().to_vec(),
                time: stored.time,
            }),
            Lookup::Reading => Err(NeedsRead),
            Lookup::Damaged | Lookup::NotFound => Ok(MessageHeaders {
                sequence,
                ..MessageHeaders::default()
            }),
        }
    }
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

    let message = MessageHeaders::read(log, sequence).map_err(|NeedsRead| SliceStatus::Reading)?;
    let cost = cost::LOOKUP + message.headers.len() / cost::COPIED_BYTES_PER_STEP;
    log.meter.count(cost);
    *from = sequence + 1;
    Ok(Some(message))
}
