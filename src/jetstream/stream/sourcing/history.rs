//! How a feed detects that its origin reuses sequences. A feed copies messages from one origin, the
//! upstream stream of a mirror or source. *Control path.*
//!
//! That happens if the origin is recreated or restored, starts again empty, or has its files set
//! back. A feed sends its [`CopyMark`] with each request for a consumer: the sequence and the
//! timestamp of its last message, which together identify that message and the history before it.
//! The origin compares the mark with its own messages, and reports how many sequences differ. If
//! the origin is not on Trunkline, only its identity and the deliveries can reveal a new history.
//!
//! | the origin | a source | a mirror |
//! |---|---|---|
//! | has the history up to the mark, even after a restore | continues | continues |
//! | has lost its last messages | goes back to the first new one | counts what it skips |
//! | is another stream, or an older backup | starts from the beginning | counts what it skips |
//! | has restarted empty | starts from the beginning | stops with an error |
//!
//! - A source's durable consumer on a work queue or interest stream continues at the first new
//!   message, regardless of `opt_start_seq`. A source that needs a new consumer applies
//!   `opt_start_seq` to the new sequences too.
//! - A mirror never acknowledges a message that it skips.
//! - An origin that is itself a mirror receives the same messages again, so its copies continue. An
//!   origin with sources assigns new timestamps, so its sources receive the messages twice.

use super::Sourcing;
use super::feed::Feed;
use crate::consumer::DeliveryMetadata;
use crate::errors::ApiError;
use crate::json::Time;
use crate::stream::StreamEffect;
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use crate::stream::headers::header_value;
use crate::stream::saved::work;
use crate::stream::scan::{NeedsRead, require_index_entry};
use serde::{Deserialize, Serialize};
use std::fmt::Debug;
use trunkline_log::{LogState, Sequence};
use trunkline_protocols::protocol::headers;

/// The request header that holds the sequence and time of a [`CopyMark`].
const COPIED_HEADER: &str = "Trunkline-Copied";
/// The response header that tells a feed how many sequences up to its mark the origin reuses. A
/// timestamp follows, by which a mirror recognises a report that it has already counted.
const REUSED_HEADER: &str = "Trunkline-Reused";

/// The nanoseconds by which two timestamps of one message may differ. Copies and migrations move
/// equal timestamps apart.
const TIME_TOLERANCE: u64 = 1_000_000;

/// Parses the value of [`COPIED_HEADER`] or [`REUSED_HEADER`].
fn parse_number_pair(header_block: &[u8], header: &str) -> Option<(u64, u64)> {
    let value = header_value(header_block, header)?;
    let (first, second) = str::from_utf8(value).ok()?.split_once(' ')?;
    Some((first.parse().ok()?, second.parse().ok()?))
}

/// Identifies the last message that a feed has copied. No earlier message is newer than `time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

    /// Whether an origin with another identity has the history up to the mark. It may have removed
    /// the marked message, if its older messages fit around the gap.
    pub(in crate::stream) fn is_continued_by(self, origin: &Core) -> Result<bool, NeedsRead> {
        if origin.log.contains(self.sequence) {
            return self.is_in(origin);
        }

        // Only a restored stream and a mirror can have a history from before their creation.
        let state = origin.state();
        let oldest_time = if state.messages > 0 {
            state.first_time
        } else {
            state.last_time
        };
        let is_restored = oldest_time > 0 && Time::since_epoch(oldest_time) < origin.created;
        let has_past = is_restored || origin.config.mirror.is_some();
        if !has_past || state.last < self.sequence || self.time == u64::MAX {
            return Ok(false);
        }

        let first_not_before = |time: u64| origin.log.find_time(time).ok_or(NeedsRead);
        let earliest = self.time.saturating_sub(TIME_TOLERANCE);
        let following = origin.log.first_in(self.sequence, state.last);
        let has_newer_before =
            first_not_before(self.time.saturating_add(TIME_TOLERANCE))? <= self.sequence;
        let has_older_after = match following {
            Some(following) => first_not_before(earliest)? > following,
            None => is_restored && state.last_time < earliest,
        };
        Ok(!has_newer_before && !has_older_after)
    }

    /// Whether the origin has the marked message, and so the same history up to it.
    fn is_in(self, origin: &Core) -> Result<bool, NeedsRead> {
        let time = self.time_in(origin)?;
        Ok(time.is_some_and(|time| time.abs_diff(self.time) <= TIME_TOLERANCE))
    }

    /// The timestamp of the origin's message with the mark's sequence, if it has one.
    fn time_in(self, origin: &Core) -> Result<Option<u64>, NeedsRead> {
        if !origin.log.contains(self.sequence) {
            return Ok(None);
        }
        require_index_entry(&origin.log, self.sequence)?;
        Ok(origin.log.time_of(self.sequence))
    }

    /// Counts the sequences up to the mark that the origin has given to other messages, or will.
    fn count_reused(self, origin: &Core) -> Result<u64, NeedsRead> {
        let state = origin.state();
        let is_mirror = origin.config.mirror.is_some();
        let all = self
            .sequence
            .saturating_sub(origin.config.first_seq.saturating_sub(1));
        if self.is_before(origin.created) && self.is_outdated_by(&state, is_mirror) {
            return Ok(all);
        }

        // A mirror, or the target of a migration, is yet to receive the same messages.
        let is_catching_up = state.last < self.sequence && (is_mirror || origin.is_filling);
        if is_catching_up || self.is_in(origin)? {
            return Ok(0);
        }

        // Another message with an earlier timestamp means that the clock has gone back too. The
        // histories may then differ anywhere.
        if self.time < u64::MAX && self.time_in(origin)?.is_some_and(|time| time < self.time) {
            return Ok(all);
        }
        let after_mark = self.time.saturating_add(TIME_TOLERANCE);
        let first_new = origin.log.find_time(after_mark).ok_or(NeedsRead)?;
        Ok(self.sequence.saturating_sub(first_new - 1))
    }

    /// Adds to the headers of the origin's response how many of the feed's sequences it reuses.
    pub(in crate::stream) fn report_reuse(
        self,
        origin: &Core,
        header_block: &mut Vec<u8>,
    ) -> Result<(), NeedsRead> {
        let count = self.count_reused(origin)?;
        if count > 0 {
            let created = u64::try_from(origin.created.nanos()).unwrap_or(0);
            let value = format!("{count} {}", created.max(self.time));
            *header_block = headers::with(header_block, REUSED_HEADER, value.as_bytes());
        }
        Ok(())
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
        if self.last_copied.is_some() {
            return self.last_copied;
        }

        let sequence = self.position_in(stream);
        if !self.is_mirror {
            let time = u64::MAX;
            let has_copied = sequence >= self.source.opt_start_seq.max(1);
            return has_copied.then_some(CopyMark { sequence, time });
        }
        if !stream.log.contains(sequence) {
            // The mirror's limits may have removed its last message.
            return work::get(&stream.log, work::ORIGIN);
        }
        let time = stream.log.last_time();
        Some(CopyMark { sequence, time })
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

    /// Counts a delivery that a mirror drops although it has never stored it. A consumer delivers
    /// such messages if it came back with its origin's older files.
    #[cold]
    pub(super) fn count_if_reused(&self, stream: &mut Core, metadata: &DeliveryMetadata) {
        let time = metadata.time.saturating_sub(TIME_TOLERANCE);
        if self.is_mirror
            && let Some(mark) = self.last_copied_in(stream)
            && mark.excludes(metadata.stream_sequence, time)
        {
            stream.ledger.record_skipped(1, true, stream.time.wall);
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
        if self.feed(id).is_mirror
            && let Some((count, report_time)) = parse_number_pair(header_block, REUSED_HEADER)
            && stream
                .ledger
                .skip_reused(count, Time::since_epoch(report_time), stream.time.wall)
        {
            self.warn_of_reuse(id, count);
        }
    }

    /// Counts the messages that a mirror skips because its origin on nats-server was recreated.
    /// Only nats-server reports its `identity` to a mirror. It does not compare the mark, so all
    /// sequences of the mirror count.
    pub(super) fn record_identity(&mut self, stream: &mut Core, id: FeedId, identity: &str) {
        if identity.is_empty() {
            return work::remove(&mut stream.log, work::IDENTITY);
        }
        let known: Option<String> = work::get(&stream.log, work::IDENTITY);
        work::put(&mut stream.log, work::IDENTITY, &identity);

        let feed = &self.feeds[&id];
        let unwanted = feed.source.opt_start_seq.saturating_sub(1);
        let count = feed.position_in(stream).saturating_sub(unwanted);
        if count > 0 && known.is_some_and(|known| known != identity) {
            stream.ledger.record_skipped(count, true, stream.time.wall);
            self.warn_of_reuse(id, count);
        }
    }

    fn warn_of_reuse(&mut self, id: FeedId, count: u64) {
        let text = format!(
            "is skipping {count} messages of {:?}: that stream was recreated or restored, and \
             reuses sequences that the mirror already has. Recreate the mirror",
            self.feed(id).source.name
        );
        self.effects.push_back(StreamEffect::Warn(text));
    }

    /// Rewinds a source to the first sequence that its origin reuses, according to the headers of
    /// the origin's response. Returns whether it did, and so needs another consumer.
    pub(super) fn rewind_to_reuse(
        &mut self,
        stream: &Core,
        id: FeedId,
        header_block: &[u8],
    ) -> bool {
        let feed = self.feeds.get_mut(&id).expect("the feed exists");
        if feed.is_mirror {
            return false;
        }
        let Some((count, _)) = parse_number_pair(header_block, REUSED_HEADER) else {
            return false;
        };
        let Some(mark) = feed.last_copied_in(stream) else {
            return false;
        };

        feed.position = mark.sequence.saturating_sub(count);
        feed.last_copied = None;
        feed.scanned_to = None;
        self.positions.mark_changed(id, feed);

        let text = format!(
            "is copying {:?} again from sequence {}: that stream is reusing sequences",
            feed.source.name,
            feed.position + 1
        );
        self.effects.push_back(StreamEffect::Warn(text));
        true
    }

    /// Rewinds a source to a delivery from a new history. Returns whether its consumer can continue
    /// from there. A durable consumer can, because it resumed after its last ack. An ephemeral one
    /// has omitted messages, and must be replaced.
    #[cold]
    pub(super) fn rewind(&mut self, id: FeedId, metadata: &DeliveryMetadata) -> bool {
        let feed = self.feeds.get_mut(&id).expect("the feed exists");
        let reading = feed.reading();
        let is_durable = reading.is_durable;
        let has_gap = metadata.consumer_sequence != reading.delivered + 1;
        if feed.is_mirror || is_durable && has_gap {
            return false;
        }

        feed.scanned_to = None;
        let mark = feed.last_copied.take();
        if is_durable {
            feed.position = metadata.stream_sequence.saturating_sub(1);
            feed.start_time = None;
        } else {
            feed.position = 0;
            feed.start_time = mark.map(|mark| Time::since_epoch(mark.time.saturating_add(1)));
        }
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
