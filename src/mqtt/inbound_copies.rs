//! Stores the copies of messages that devices have published in other JetStreams.
//!
//! Invariant: copies are stored in arrival order.

use crate::call_context::Io;
use crate::core::Core;
use crate::failures::StoreFailure;
use crate::federation::outbound_copies::FLAGS;
use crate::federation::shared_subscriptions::reannounce_queues;
use crate::publish::store_message;
use crate::store_protocol::records::{Content, Record, Sibling, to_bytes};
use crate::store_protocol::stream_schema::{QUEUED, RETAINED};
use std::collections::VecDeque;
use trunkline_base::budget::cost;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::MESSAGE_BYTES_MAX;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::Reason;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::properties::Properties;

const BUFFERED_BYTES_MAX: usize = 32 << 20;
const NO_SPACE: &str = "has no space for a message from another server, and dropped it";

/// Copies buffered until the store's next run, or until a spreading (a redistribution of topics
/// over more stores) ends.
#[derive(Debug, Default)]
pub(crate) struct BufferedCopies {
    queue: VecDeque<Box<[u8]>>,
    bytes: usize,
}

impl BufferedCopies {
    pub(crate) fn handle_copy(&mut self, core: &mut Core, copy: Content<'_>, io: &mut Io<'_>) {
        let envelope = Envelope::read(copy.headers);
        if envelope.store_id == core.partition.id {
            return;
        }

        if core.partition.is_serving() && self.queue.is_empty() {
            store_copy(core, copy, envelope, io)
        } else {
            self.buffer_copy(core, copy)
        }
    }

    pub(crate) fn buffer_copy(&mut self, core: &mut Core, copy: Content<'_>) {
        if self.bytes > BUFFERED_BYTES_MAX {
            core.output
                .count_failure(StoreFailure::NoCapacityForCopy, copy.subject);
            return core.output.warn(NO_SPACE);
        }

        let bytes = to_bytes(&copy);
        self.bytes += bytes.len();
        self.queue.push_back(bytes);
    }

    /// Stores one slice of the buffered copies.
    #[inline]
    pub(crate) fn store_buffered(&mut self, core: &mut Core, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while let Some(bytes) = self.queue.pop_front() {
            self.bytes -= bytes.len();
            io.count_with_copy(cost::STORE_MESSAGE, bytes.len());
            let copy =
                Content::read(&mut &bytes[..]).expect("the copy was serialized by `buffer_copy`");
            store_copy(core, copy, Envelope::read(copy.headers), io);
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
        }
        SliceStatus::Idle
    }
}

/// Stores a copy, or forwards it to the store that owns its topic.
fn store_copy(core: &mut Core, copy: Content<'_>, envelope: Envelope<'_>, io: &mut Io<'_>) {
    let queued = copy.subject.strip_prefix(QUEUED);
    let retained = copy.subject.strip_prefix(RETAINED);
    let topic = queued.or(retained).unwrap_or_default();
    let owner = core.partition.layout().store_of(topic);

    if owner != core.partition.index {
        core.send_to_sibling(owner, &Sibling::Copy { content: copy }, io);
    } else if let Some(subject) = queued {
        if store_message(core, Content { subject, ..copy }, io) == Reason::QUOTA_EXCEEDED {
            core.output.warn(NO_SPACE);
        }
        reannounce_queues(core, io);
    } else if let Some(subject) = retained {
        retain_copy(core, subject, copy, envelope, io);
    }
}

/// Stores a copy that arrived under the `RETAINED` prefix as the retained message of `subject`.
fn retain_copy(
    core: &mut Core,
    subject: &[u8],
    copy: Content<'_>,
    mut envelope: Envelope<'_>,
    io: &mut Io<'_>,
) {
    let flags = headers::iter(copy.headers).find(|(name, _)| *name == FLAGS.as_bytes());
    let Some((_, flags)) = flags else {
        return;
    };

    if envelope.is_retained && envelope.qos > 0 {
        // A message with QoS 1 or 2 is also copied under the `QUEUED` prefix. That copy has already
        // arrived, and was retained.
        return;
    }

    let mut new_headers = Vec::new();
    if !envelope.is_retained {
        // The copy is from nats-server.
        let digit = flags
            .last()
            .and_then(|digit| char::from(*digit).to_digit(16));
        // Bits 1 and 2 of the `PUBLISH` flags hold the QoS. The invalid value 3 counts as 2.
        envelope.qos = [0, 1, 2, 2][digit.unwrap_or(0) as usize >> 1 & 3];
        envelope.is_retained = true;
        envelope.write(Properties::default(), &mut new_headers);
    }

    let content = Content {
        subject,
        headers: if new_headers.is_empty() {
            copy.headers
        } else {
            &new_headers
        },
        // A leading minus sign marks a deletion, which is stored as an empty payload.
        payload: if flags.starts_with(b"-") {
            b""
        } else {
            copy.payload
        },
    };

    let bytes = (copy.subject.len() + content.headers.len() + content.payload.len()) as u64;
    if content.payload.is_empty() || bytes <= io.free_bytes.min(MESSAGE_BYTES_MAX as u64 / 2) {
        core.retain(content, envelope.expiry, io);
    } else {
        core.output
            .count_failure(StoreFailure::NoCapacityForCopy, subject);
        core.output
            .warn("has no space for a retained message from another server");
    }
}
