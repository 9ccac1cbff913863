//! How a feed detects that its origin has restarted empty. A feed copies messages from one origin,
//! the upstream stream of a mirror or source. *Control path.*
//!
//! Such an origin keeps its definition, and therefore its identity, but reuses its sequences.
//! Timestamps in a stream never decrease. So if a message is newer than the last copied one but has
//! no higher sequence, it belongs to a new history. A feed sends its [`CopyMark`] with each
//! request, and Trunkline rejects a mark from an earlier history. If the origin is not on
//! Trunkline, only the deliveries can reveal the restart.
//!
//! After a restart of the origin:
//!
//! - A source copies from the beginning. Its durable consumer on a work queue or interest stream
//!   continues at the first new message, regardless of `opt_start_seq`. A source that needs a new
//!   consumer applies `opt_start_seq` to the new sequences too.
//! - A mirror copies and acknowledges nothing while the origin is empty with a lower last sequence,
//!   or has a message that the mirror would skip.
//! - An origin that is itself a mirror receives the same messages again, so its copies continue. An
//!   origin with sources assigns new timestamps, so its sources receive the messages twice.
//!
//! Invariant: a source only rewinds to messages that are newer than everything it has copied.

use super::Sourcing;
use super::feed::Feed;
use crate::consumer::DeliveryMetadata;
use crate::errors::ApiError;
use crate::json::Time;
use crate::stream::StreamEffect;
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use std::fmt::Debug;
use trunkline_log::{LogState, Sequence};
use trunkline_protocols::protocol::headers;

/// The request header that holds the sequence and time of a [`CopyMark`].
const COPIED_HEADER: &str = "Trunkline-Copied";
/// The response header that tells a mirror how many of its sequences a recreated origin reuses, and
/// when that origin was created.
const REUSED_HEADER: &str = "Trunkline-Reused";

/// Parses the value of [`COPIED_HEADER`] or [`REUSED_HEADER`].
fn parse_number_pair(header_block: &[u8], header: &str) -> Option<(u64, u64)> {
    let (_, value) = headers::iter(header_block).find(|(name, _)| *name == header.as_bytes())?;
    let (first, second) = str::from_utf8(value).ok()?.split_once(' ')?;
    Some((first.parse().ok()?, second.parse().ok()?))
}

/// Identifies the last message that a feed has copied. No earlier message is newer than `time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stream) struct CopyMark {
    pub(super) sequence: Sequence,
    /// By the origin's clock, or `u64::MAX` if unknown.
    pub(super) time: u64,
}

impl CopyMark {
    /// Parses the mark in a request's headers.
    pub(in crate::stream) fn from_headers(header_block: &[u8]) -> Option<CopyMark> {
        parse_number_pair(header_block, COPIED_HEADER)
            .map(|(sequence, time)| CopyMark { sequence, time })
    }

    pub(super) fn header_line(self) -> String {
        format!("{COPIED_HEADER}: {} {}\r\n", self.sequence, self.time)
    }

    /// Whether a message with this sequence and time cannot belong to the same history.
    pub(super) fn excludes(self, sequence: Sequence, time: u64) -> bool {
        sequence <= self.sequence && time > self.time
    }

    pub(in crate::stream) fn is_before(self, created: Time) -> bool {
        u64::try_from(created.nanos()).is_ok_and(|created| self.time < created)
    }

    /// Builds the response headers for a mirror that will skip this origin's first messages.
    pub(in crate::stream) fn reuse_headers(self, origin: &Core) -> Option<Vec<u8>> {
        let state = origin.state();
        let is_recreated = self.is_before(origin.created)
            && self.is_outdated_by(&state, origin.config.mirror.is_some());
        let count = self
            .sequence
            .saturating_sub(origin.config.first_seq.saturating_sub(1));
        let value = format!("{count} {}", origin.created.nanos());
        is_recreated.then(|| headers::with(b"", REUSED_HEADER, value.as_bytes()))
    }

    /// Whether the origin has restarted since this mark, and has no message from before. An empty
    /// origin that is itself a mirror does not count as restarted, because it will copy the same
    /// messages again.
    pub(in crate::stream) fn is_outdated_by(
        self,
        origin: &LogState,
        origin_is_mirror: bool,
    ) -> bool {
        if origin.messages > 0 {
            return self.excludes(origin.first, origin.first_time);
        }
        let has_no_old_timestamp = origin.last_time == 0 || origin.last_time > self.time;
        origin.last < self.sequence && has_no_old_timestamp && !origin_is_mirror
    }
}

impl Feed {
    /// Returns what is known about the feed's last message.
    pub(super) fn last_copied_in(&self, stream: &Core) -> Option<CopyMark> {
        let sequence = self.position_in(stream);
        let time = if self.is_mirror {
            stream
                .log
                .contains(sequence)
                .then(|| stream.log.last_time())
        } else {
            (sequence >= self.source.opt_start_seq.max(1)).then_some(u64::MAX)
        };
        self.last_copied.or_else(|| {
            Some(CopyMark {
                sequence,
                time: time?,
            })
        })
    }

    /// Whether a delivery belongs to a new history. For a mirror with an ephemeral consumer, this
    /// returns `false`: the origin may have been recreated, and the mirror just skips the delivery.
    #[cold]
    pub(super) fn is_new_history(&mut self, stream: &Core, metadata: &DeliveryMetadata) -> bool {
        let sequence = metadata.stream_sequence;
        let is_durable = self.reading().is_durable;
        match self.last_copied_in(stream) {
            Some(mark) => mark.excludes(sequence, metadata.time) && (!self.is_mirror || is_durable),
            // The source has copied nothing yet, and its consumer lost its start position with the
            // old history. Skipping the message would acknowledge it.
            None => !self.is_mirror && is_durable && sequence > 0,
        }
    }

    /// The error for a mirror whose origin reuses sequences that the mirror already has.
    pub(super) fn restart_error(&self) -> ApiError {
        self.setup_error(
            "the origin has started again with sequences that the mirror has used; \
             create the mirror again",
        )
    }
}

impl Sourcing {
    /// Counts the messages that a mirror skips, according to the headers of its origin's response.
    pub(super) fn record_reuse(&mut self, stream: &mut Core, id: FeedId, header_block: &[u8]) {
        if let Some((count, created)) = parse_number_pair(header_block, REUSED_HEADER)
            && stream
                .ledger
                .skip_reused(count, Time::since_epoch(created), stream.time.wall)
        {
            let text = format!(
                "is skipping the first {count} messages of {:?}: that stream was recreated, and \
                 reuses sequences that the mirror already has. Recreate the mirror",
                self.feed(id).source.name
            );
            self.effects.push_back(StreamEffect::Warn(text));
        }
    }

    /// Rewinds a source to a delivery from a new history. Returns whether its consumer can continue
    /// from there. A durable consumer can, because it resumed after its last ack. An ephemeral one
    /// has omitted messages, and must be replaced.
    #[cold]
    pub(super) fn rewind(&mut self, id: FeedId, metadata: &DeliveryMetadata) -> bool {
        let feed = self
            .feeds
            .get_mut(&id)
            .expect("a feed that receives a delivery exists");
        let reading = feed.reading();
        let is_durable = reading.is_durable;
        let has_gap = metadata.consumer_sequence != reading.delivered + 1;
        if feed.is_mirror || is_durable && has_gap {
            return false;
        }
        let since = feed.last_copied.take().map(|it| it.time.saturating_add(1));
        (feed.position, feed.start_time) = if is_durable {
            (metadata.stream_sequence.saturating_sub(1), None)
        } else {
            (0, since.map(Time::since_epoch))
        };
        self.positions.mark_changed(id, feed);
        let name = &feed.source.name;
        let text = format!("is rewinding in {name:?}: that stream is reusing sequences");
        self.effects.push_back(StreamEffect::Warn(text));
        is_durable
    }

    /// Abandons a consumer that has delivered a message from a new history.
    #[cold]
    pub(super) fn abandon_old_history(&mut self, stream: &mut Core, id: FeedId) {
        let feed = &self.feeds[&id];
        if feed.is_mirror {
            self.fail(stream, id, feed.restart_error())
        } else {
            self.retry(stream, id)
        }
    }
}
