//! Stores the position of each source (the last sequence copied from its origin stream), as the log
//! state [`POSITIONS`]. *Once per commit batch.*
//!
//! ```text
//! value and change: for each source: key, position, identity of the origin
//!                   and, if it has a mark: an empty key, its time, its sequence in decimal
//! ```
//!
//! A mark identifies the last copied message. It is encoded like a source, so a release that does
//! not know marks skips it, and drops it with its next change to that source.
//!
//! A later triple replaces an earlier one with the same key. Removed sources are kept, so a source
//! that is added again copies nothing twice. As in nats-server, such a source only goes back to its
//! `opt_start_seq` if the stream no longer has any of its messages.

use super::feed::Feed;
use super::history::CopyMark;
use super::{Feeds, Sourcing};
use crate::config::{StreamConfig, StreamSource};
use crate::json::Time;
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use crate::stream::headers::{HeaderName, PublishHeaders};
use crate::stream::saved::work;
use crate::stream::scan::next_with_headers_from;
use crate::stream::{Role, SliceStatus};
use serde::{Deserialize, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;
use trunkline_base::codec::{Decode, Encode};
use trunkline_log::{Log, LogState, SavedState, Sequence};

pub(in crate::stream) const POSITIONS: &[u8] = b".sources";
/// The key of a triple that holds the mark of the preceding source.
pub(in crate::stream) const MARK_KEY: &str = "";

#[derive(Debug, Default)]
pub(super) struct Positions {
    /// The positions of sources that currently have no feed (no running copy task), by key.
    retired: PositionMap,
    unsaved: Vec<FeedId>,
    /// Whether the log has a full value, to which deltas can be appended.
    has_full_value: bool,
    /// A mirror's last message, if that has changed. Its position is in its log anyway.
    unsaved_mirror_mark: Option<CopyMark>,
}

/// The positions of sources, by key.
type PositionMap = BTreeMap<String, SourcePosition>;

/// How far a source has copied. A snapshot has it as a JSON array of these fields in this order.
#[derive(Debug, Deserialize)]
struct SourcePosition {
    sequence: Sequence,
    /// The origin's identity, or empty if unknown.
    identity: String,
    mark: Option<CopyMark>,
}

impl SourcePosition {
    fn without_mark(sequence: Sequence, identity: String) -> SourcePosition {
        SourcePosition {
            sequence,
            identity,
            mark: None,
        }
    }
}

impl Serialize for SourcePosition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.sequence, &self.identity, self.mark).serialize(serializer)
    }
}

/// The positions derived from the headers of copied messages.
#[derive(Debug, Default)]
pub(in crate::stream) struct LearnedPositions(PositionMap);

/// Maximum number of derived positions. It exceeds the number of sources that a stream may have.
const LEARNED_MAX: usize = 1 << 14;

impl LearnedPositions {
    /// Updates the positions from the headers of the next message.
    pub(in crate::stream) fn learn(&mut self, header_block: &[u8]) {
        if let Some(source) = parse_source_header(header_block)
            && (self.0.len() < LEARNED_MAX || self.0.contains_key(&source.key))
        {
            let position = SourcePosition::without_mark(source.sequence, source.identity.into());
            self.0.insert(source.key, position);
        }
    }
}

/// How far a stream has copied, as fields of a snapshot's `state.json` that nats-server ignores.
/// The messages alone do not say it: they have no marks, and the last ones may be gone.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::stream) struct SavedPositions {
    #[serde(
        default,
        rename = "trunkline_sources",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    sources: PositionMap,
    #[serde(
        default,
        rename = "trunkline_mirror",
        skip_serializing_if = "Option::is_none"
    )]
    mirror: Option<CopyMark>,
}

/// An origin's identity is a short hash.
const IDENTITY_BYTES_MAX: usize = 256;

impl SavedPositions {
    pub(in crate::stream) fn from_log(log: &Log) -> SavedPositions {
        let saved = log.states().get(POSITIONS);
        SavedPositions {
            sources: saved.map_or_default(|saved| Positions::restored(saved).retired),
            mirror: work::get(log, work::ORIGIN),
        }
    }

    /// Drops what a stream with this configuration cannot use.
    pub(in crate::stream) fn retain_for(&mut self, config: &StreamConfig) {
        let keys: BTreeSet<String> = config.sources.iter().map(StreamSource::key).collect();
        self.sources.retain(|key, position| {
            keys.contains(key)
                && position.sequence < Sequence::MAX
                && position.identity.len() <= IDENTITY_BYTES_MAX
        });
        if config.mirror.is_none() {
            self.mirror = None;
        }
    }

    /// Replaces the positions that a restore has learned from the messages.
    pub(in crate::stream) fn restore(self, log: &mut Log, learned: &mut LearnedPositions) {
        learned.0.extend(self.sources);
        if let Some(mark) = self.mirror {
            work::put(log, work::ORIGIN, &mark);
        }
    }
}

/// The `Nats-Stream-Source` header of a sourced message.
struct SourceHeader<'a> {
    key: String,
    /// The message's sequence in the origin.
    sequence: Sequence,
    identity: &'a str,
}

fn parse_source_header(header_block: &[u8]) -> Option<SourceHeader<'_>> {
    let value = PublishHeaders::parse(header_block).get(HeaderName::Source)?;

    // The fields are: label, sequence, filters, destinations, original subject, identity.
    let words: Vec<&str> = str::from_utf8(value).ok()?.splitn(7, ' ').collect();
    let [label, sequence, filters, destinations, rest @ ..] = &words[..] else {
        return None;
    };
    Some(SourceHeader {
        key: format!("{label} {filters} {destinations}"),
        sequence: sequence.parse().ok()?,
        identity: rest.get(1).copied().unwrap_or_default(),
    })
}

/// How often a search polls for the reads that it needs.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum number of removed sources whose positions are kept.
const RETIRED_MAX: usize = 1024;

/// Whether startup would be able to parse the state.
pub(in crate::stream) fn is_valid_positions(saved: &SavedState) -> bool {
    read_positions(saved, &mut PositionMap::new()).is_some()
}

fn read_positions(saved: &SavedState, positions: &mut PositionMap) -> Option<()> {
    let text = |rest: &mut &[u8]| String::from_utf8(rest.take_string()?.to_vec()).ok();
    let changes = saved.changes.iter().map(Vec::as_slice);
    for mut rest in std::iter::once(&saved.value[..]).chain(changes) {
        let mut previous_key = None;
        while !rest.is_empty() {
            let key = text(&mut rest)?;
            let number = rest.take_varint()?;
            let text_field = text(&mut rest)?;

            if key != MARK_KEY {
                let position = SourcePosition::without_mark(number, text_field);
                positions.insert(key.clone(), position);
                previous_key = Some(key);
            } else if let Some(key) = previous_key.take()
                && let Some(position) = positions.get_mut(&key)
            {
                position.mark = Some(CopyMark {
                    sequence: text_field.parse().ok()?,
                    time: number,
                });
            }
        }
    }
    Some(())
}

fn write(key: &str, position: Sequence, identity: &str, mark: Option<CopyMark>, out: &mut Vec<u8>) {
    out.put_string(key.as_bytes());
    out.put_varint(position);
    out.put_string(identity.as_bytes());
    if let Some(mark) = mark {
        write(MARK_KEY, mark.time, &mark.sequence.to_string(), None, out);
    }
}

impl Feed {
    /// Whether the feed has a position that must survive a restart.
    fn has_position(&self) -> bool {
        !self.is_mirror && self.start_time.is_none()
    }

    fn write(&self, out: &mut Vec<u8>) {
        if self.has_position() {
            write(
                &self.key(),
                self.position,
                &self.identity,
                self.last_copied,
                out,
            );
        }
    }
}

impl Positions {
    /// Restores as much of the state as is readable.
    pub(super) fn restored(saved: &SavedState) -> Positions {
        let mut retired = PositionMap::new();
        let has_full_value = read_positions(saved, &mut retired).is_some();
        Positions {
            retired,
            has_full_value,
            ..Positions::default()
        }
    }

    /// Gives a new feed its saved position, or determines where it starts without one.
    pub(super) fn init_feed(&mut self, id: FeedId, feed: &mut Feed, state: &LogState) {
        if feed.is_mirror {
            return;
        }
        if let Some(saved) = self.retired.remove(&feed.key()) {
            feed.position = saved.sequence;
            feed.identity = saved.identity;
            feed.last_copied = saved.mark;
            feed.is_resumed = true;
            // The source contacted its origin before the origin had lost any message.
            feed.has_reached_end = feed.position == 0 && !feed.identity.is_empty();
            return;
        }

        // As in nats-server, assume that the stream may already have had this origin's older
        // messages.
        let last = Time::since_epoch(state.last_time);
        let may_have_copied = match feed.source.opt_start_time {
            Some(start) => start.time < last,
            None => state.first > 1,
        };
        if may_have_copied && state.last_time > 0 && feed.source.opt_start_seq == 0 {
            feed.start_time = Some(last);
        }
        self.mark_changed(id, feed);
    }

    /// Makes the next save write the full value.
    fn require_full_value(&mut self) {
        self.has_full_value = false;
        if self.unsaved.is_empty() {
            // Any id will do: a non-empty `unsaved` triggers the write.
            self.unsaved.push(FeedId(0));
        }
    }

    pub(super) fn retire(&mut self, feed: &Feed) {
        // The feed's last change may not be saved yet.
        self.require_full_value();
        if feed.has_position() && self.retired.len() < RETIRED_MAX {
            let position = SourcePosition {
                sequence: feed.position,
                identity: feed.identity.clone(),
                mark: feed.last_copied,
            };
            self.retired.insert(feed.key(), position);
        }
    }

    /// Marks a feed's position or identity as changed.
    #[inline]
    pub(super) fn mark_changed(&mut self, id: FeedId, feed: &mut Feed) {
        if feed.is_mirror {
            self.unsaved_mirror_mark = feed.last_copied;
        } else if !feed.is_unsaved {
            feed.is_unsaved = true;
            self.unsaved.push(id);
        }
    }
}

impl Sourcing {
    /// Serializes the full state.
    pub(in crate::stream) fn serialize(&self) -> Vec<u8> {
        let mut value = Vec::new();
        for (key, saved) in &self.positions.retired {
            write(key, saved.sequence, &saved.identity, saved.mark, &mut value);
        }
        self.feeds.values().for_each(|feed| feed.write(&mut value));
        value
    }

    /// Sets a source's position from the headers of a migrated message.
    pub(in crate::stream) fn learn_position(&mut self, header_block: &[u8]) {
        if let Some(source) = parse_source_header(header_block) {
            self.set_position(source.key, source.sequence);
        }
    }

    /// Sets where a source starts when its stream opens.
    pub(in crate::stream) fn set_position(&mut self, key: String, sequence: Sequence) {
        let retired = &mut self.positions.retired;
        if retired.len() < LEARNED_MAX || retired.contains_key(&key) {
            retired.insert(key, SourcePosition::without_mark(sequence, String::new()));
            self.positions.require_full_value();
        }
    }

    /// Does one slice of searching for a message that a source copied before it was removed.
    pub(super) fn search_earlier_messages(
        &mut self,
        stream: &mut Core,
        id: FeedId,
        mut from: Sequence,
    ) {
        let feed = self.feeds.get_mut(&id).expect("the searching feed exists");
        let key = feed.key();
        let slice_end = stream.log.slice_end();
        let mut wake_at = stream.time.now;

        feed.search_from = loop {
            if stream.log.meter.has_reached(slice_end) {
                break Some(from);
            }
            match next_with_headers_from(&mut stream.log, &mut from) {
                Ok(Some(message)) => {
                    let source = parse_source_header(&message.headers);
                    if source.is_some_and(|source| source.key == key) {
                        break None;
                    }
                }
                Ok(None) => {
                    // The stream has none of the source's messages, so the source starts over.
                    feed.position = 0;
                    feed.identity = String::new();
                    feed.last_copied = None;
                    self.positions.mark_changed(id, feed);
                    break None;
                }
                Err(SliceStatus::Reading) => {
                    wake_at = wake_at.after(POLL_INTERVAL);
                    break Some(from);
                }
                Err(_) => break Some(from),
            }
        };
        self.set_timer(id, wake_at);
    }
}

impl Feeds<'_> {
    /// Handles sources that an update has re-added, and whose saved position is already past their
    /// `opt_start_seq`. For each, starts a search for messages that it copied earlier.
    pub(in crate::stream) fn search_readded_sources(&mut self, old: &StreamConfig) {
        let Some(sourcing) = self.sourcing else {
            return;
        };
        let old_keys: BTreeSet<String> = old.sources.iter().map(StreamSource::key).collect();
        for feed in sourcing.feeds.values_mut() {
            let has_passed = (1..=feed.position).contains(&feed.source.opt_start_seq);
            if has_passed && !feed.is_mirror && !old_keys.contains(&feed.key()) {
                feed.search_from = Some(self.intake.core.log.state().first);
            }
        }
    }

    /// Creates the feeds of a stream that was restored from a backup.
    pub(in crate::stream) fn start_feeds_at(&mut self, learned: LearnedPositions) {
        let positions = Positions {
            retired: learned.0,
            ..Positions::default()
        };
        *self.sourcing = self.intake.core.config.has_origins().then(|| {
            Box::new(Sourcing {
                positions,
                ..Sourcing::default()
            })
        });
        self.sync_with_config();
        if let Some(sourcing) = self.sourcing {
            self.intake.core.put_state(POSITIONS, &sourcing.serialize());
        }
    }
}

impl Sourcing {
    /// Writes the positions that have changed.
    #[inline]
    pub(in crate::stream) fn save_positions(&mut self, stream: &mut Core) {
        if stream.role == Role::Following {
            return;
        }
        if !self.positions.unsaved.is_empty() {
            self.write_positions(stream);
        }
        if let Some(mark) = self.positions.unsaved_mirror_mark.take() {
            work::put(&mut stream.log, work::ORIGIN, &mark);
        }
    }

    fn write_positions(&mut self, stream: &mut Core) {
        let mut change = Vec::new();
        for id in self.positions.unsaved.drain(..) {
            if let Some(feed) = self.feeds.get_mut(&id) {
                feed.is_unsaved = false;
                feed.write(&mut change);
            }
        }

        if !self.positions.has_full_value {
            self.positions.has_full_value = true;
            stream.put_state(POSITIONS, &self.serialize());
        } else if !change.is_empty() {
            stream.log.change_state(POSITIONS, &change);
        }
    }
}
