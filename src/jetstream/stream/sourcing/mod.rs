//! Mirrors and sources: how a stream copies the messages of other streams. *Hot path* of such
//! streams.
//!
//! Each origin (a stream that is copied) has a [`Feed`], which creates a push consumer on the
//! origin through the API. The origin can therefore be in any account or domain, and on Trunkline
//! or nats-server. The host, which runs the stream on a shard, executes each [`StreamEffect`].
//!
//! A rollup, or the last message of a schedule, removes messages from the copy only if the copy has
//! `allow_rollup_hdrs`.
//!
//! In these cases a feed may not notice that its origin reuses sequences (see `history`), and then
//! skips the new messages below its next sequence:
//!
//! - The clock has gone back, and the origin has removed the new message with the copy's last
//!   sequence.
//! - A source has no timestamp, because it has copied nothing since an import or a restore. It
//!   notices only while the origin is behind it.
//! - The origin is on nats-server. The feed notices only if it receives a new message with an old
//!   sequence, as it does from a durable consumer.
//!
//! | file | purpose |
//! |---|---|
//! | `feeds` | the interface for the stream and its host |
//! | `feed` | the state for one origin |
//! | `consumer_request` | the request for a consumer, and its response |
//! | `deliveries` | deliveries, heartbeats and flow control |
//! | `silence` | distinguishes a slow link from a lost consumer |
//! | `consistent_origin` | how a mirror learns that it must not serve its origin's gets |
//! | `history` | detects an origin that has restarted empty |
//! | `positions` | the position of each source, as a state in the log |
//!
//! Invariants
//! - A position is written in the same commit batch and Raft entry as its message. A mirror's
//!   position is its last sequence. No restart or failover can therefore cause a gap or a
//!   duplicate.
//! - A flow control request is answered once the messages before it are durable. That paces the
//!   origin, and serves as the ack for a work queue.

mod consistent_origin;
mod consumer_request;
mod deliveries;
mod feed;
mod feeds;
mod history;
mod positions;
mod silence;

use super::core::Core;
use super::effects::FeedId;
use super::intake::Intake;
use super::{OutboundMessage, Quota, Role, SliceStatus, StreamEffect, StreamSubscription};
use crate::api::SourceInfo;
use crate::config::{StreamConfig, StreamSource};
use crate::errors::ApiError;
use consistent_origin::announcement_subject;
use feed::{Feed, FeedPhase};
use positions::Positions;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Log, Position};

pub(super) use consistent_origin::{NoticeSender, reject_serving_mirror};
pub(super) use consumer_request::{IDENTITY_HEADER, SOURCE_PREFIX, identity_of};
pub use feeds::Feeds;
pub(super) use history::CopyMark;
pub(super) use positions::{
    LearnedPositions, MARK_KEY, POSITIONS, SavedPositions, is_valid_positions,
};

#[derive(Debug, Default)]
pub(super) struct Sourcing {
    feeds: BTreeMap<FeedId, Feed>,
    by_key: BTreeMap<String, FeedId>,
    positions: Positions,
    /// The stream's account. Set once the feeds may run.
    account: Option<Box<str>>,
    /// The feeds' timers. Each feed has at most one.
    timers: BTreeSet<(MonoTime, FeedId)>,
    /// The feeds that have queued deliveries. `queued_bytes` is the total size of those deliveries.
    backlogged: VecDeque<FeedId>,
    queued_bytes: usize,
    effects: VecDeque<StreamEffect>,
    flow_responses: VecDeque<FlowResponse>,
    serves_origin_gets: bool,
    /// Whether the stream itself had consistent reads when `serves_origin_gets` was decided.
    had_consistent_reads: bool,
    /// Scratch buffer for a message's headers.
    header_buffer: Vec<u8>,
}

/// A flow control response that waits until the messages before it are durable.
#[derive(Debug)]
struct FlowResponse {
    waits_for: Position,
    message: OutboundMessage,
}

/// The retry delay after the first failure. It doubles with each further one, up to the maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(125);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// Maximum retry delay for a mirror that serves gets in place of a deleted origin. The mirror must
/// stop serving them promptly when the origin is recreated.
const MAX_DELETED_ORIGIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of feed timers handled in one slice.
const TIMERS_PER_SLICE: usize = 32;

impl Sourcing {
    #[inline]
    pub(super) fn poll_effect(&mut self, log: &Log) -> Option<StreamEffect> {
        if let Some(effect) = self.effects.pop_front() {
            return Some(effect);
        }
        let response = self
            .flow_responses
            .pop_front_if(|response| response.waits_for <= log.durable())?;
        Some(StreamEffect::Send(response.message))
    }

    /// Returns when a feed next has work to do, unless an event arrives first.
    #[inline]
    pub(super) fn next_deadline(&self) -> MonoTime {
        self.timers.first().map_or(MonoTime::NEVER, |(at, _)| *at)
    }

    /// Whether a flow control response is waiting for the log to become durable.
    pub(super) fn awaits_log(&self) -> bool {
        !self.flow_responses.is_empty()
    }

    /// Returns the memory used by queued deliveries.
    pub(super) fn bytes(&self) -> usize {
        self.queued_bytes
    }

    fn feed(&mut self, id: FeedId) -> &mut Feed {
        self.feeds
            .get_mut(&id)
            .expect("the id belongs to an existing feed")
    }

    fn subscribe(&mut self, subscription: StreamSubscription, subject: Option<String>) {
        self.effects
            .push_back(StreamEffect::Subscribe(subscription, subject));
    }

    fn sync_with_config(&mut self, stream: &mut Core) {
        let mut desired = desired_feeds(&stream.config);
        stream.log.meter.count(desired.len() * cost::STREAM_REQUEST);

        // Keep the unchanged feeds, and retire the others.
        for (key, id) in self.by_key.clone() {
            let old = &self.feeds[&id];
            if desired.get(&key).is_some_and(|new| new.is_equivalent(old)) {
                desired.remove(&key);
                continue;
            }

            // A source whose filter changes keeps the same durable consumer.
            if !desired.values().any(|new| new.shares_consumer(old)) {
                self.delete_consumer(stream, id);
            }
            self.disconnect(id);
            self.set_timer(id, MonoTime::NEVER);
            self.by_key.remove(&key);
            let old = self.feeds.remove(&id).expect("each key has its feed");
            self.positions.retire(&old);
        }

        // Start the new feeds.
        let used_ids: BTreeSet<FeedId> = self.feeds.keys().copied().collect();
        let free_ids = (0..=u16::MAX)
            .map(FeedId)
            .filter(|id| !used_ids.contains(id));
        for ((key, mut feed), id) in desired.into_iter().zip(free_ids) {
            self.positions.init_feed(id, &mut feed, &stream.state());
            self.feeds.insert(id, feed);
            self.by_key.insert(key, id);
            if self.account.is_some() {
                self.set_timer(id, MonoTime::ZERO);
            }
        }

        self.update_direct_gets(stream);
    }

    fn run(&mut self, intake: &mut Intake<'_>, account: &str, quota: &Quota) -> SliceStatus {
        if self.account.is_none() {
            self.account = Some(account.into());
            for id in self.feeds.keys().copied().collect::<Vec<_>>() {
                self.set_timer(id, MonoTime::ZERO);
            }
        }
        if self.had_consistent_reads != intake.core.has_consistent_reads {
            self.update_direct_gets(intake.core);
        }

        let status = self.run_queues(intake, quota);
        let now = intake.core.time.now;
        for _ in 0..TIMERS_PER_SLICE {
            let Some((_, id)) = self.timers.first().copied().filter(|(at, _)| *at <= now) else {
                return status;
            };

            intake.core.log.meter.count(cost::STREAM_REQUEST);
            let feed = self.feed(id);
            match (feed.phase, feed.search_from) {
                (_, Some(from)) => {
                    self.search_earlier_messages(intake.core, id, from);
                    break;
                }
                (FeedPhase::Waiting, None) => self.request_consumer(intake.core, id, None),
                (FeedPhase::Requesting, None) => self.handle_response_timeout(intake.core, id),
                (FeedPhase::Reading, None) => self.handle_reading_timeout(intake.core, id),
            }
        }
        SliceStatus::More
    }

    fn set_timer(&mut self, id: FeedId, at: MonoTime) {
        let previous = std::mem::replace(&mut self.feed(id).wake_at, at);
        self.timers.remove(&(previous, id));
        if at < MonoTime::NEVER {
            self.timers.insert((at, id));
        }
    }

    /// Ends a feed's subscriptions, and drops its queued deliveries.
    fn disconnect(&mut self, id: FeedId) {
        self.end_request(id);
        let feed = self.feed(id);
        feed.phase = FeedPhase::Waiting;
        if let Some(reading) = feed.reading.take() {
            self.queued_bytes -= reading.queue.bytes();
            self.backlogged.retain(|other| *other != id);
            self.subscribe(StreamSubscription::Feed(id), None);
            if reading.probe.is_some() {
                self.subscribe(StreamSubscription::FeedResponses(id), None);
            }
        }
    }

    /// Schedules the creation of a new consumer after a delay. The position is kept.
    fn retry(&mut self, stream: &mut Core, id: FeedId) {
        self.disconnect(id);
        self.schedule_request(stream, id);
    }

    fn schedule_request(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        feed.phase = FeedPhase::Waiting;
        let max_delay = if feed.is_mirror && stream.config.mirror_direct && feed.is_origin_gone() {
            MAX_DELETED_ORIGIN_RETRY_DELAY
        } else {
            MAX_RETRY_DELAY
        };
        let wait = (MIN_RETRY_DELAY * (1 << feed.failures.min(8))).min(max_delay);
        feed.failures = feed.failures.saturating_add(1);

        // Add up to 25 % of jitter, so that the feeds of a hub do not all reconnect at once.
        let jitter = u32::try_from(stream.random.next_u64() % 64).unwrap_or(0);
        self.set_timer(id, stream.time.now.after(wait + wait / 256 * jitter));
    }

    fn fail(&mut self, stream: &mut Core, id: FeedId, error: ApiError) {
        self.report_error(id, error);
        self.retry(stream, id);
        self.update_direct_gets(stream);
    }

    fn report_error(&mut self, id: FeedId, error: ApiError) {
        let feed = self.feed(id);
        if feed.error.as_ref() != Some(&error) {
            let name = &feed.source.name;
            let reason = &error.description;
            let text = format!("cannot copy from {name:?}: {reason:?}");
            feed.error = Some(error);
            self.effects.push_back(StreamEffect::Warn(text));
        }
    }

    /// Decides whether a mirror serves its origin's direct gets, which it does once it has caught
    /// up. On a standalone server, serving them for a local origin gains nothing, so the mirror
    /// does so only while the origin is deleted. A mirror always lags, so it does not serve gets if
    /// either stream has consistent reads.
    fn update_direct_gets(&mut self, stream: &Core) {
        self.had_consistent_reads = stream.has_consistent_reads;
        let is_wanted =
            stream.config.mirror_direct && !stream.has_consistent_reads && self.account.is_some();

        let mut origin = None;
        if is_wanted
            && let Some(feed) = self.feeds.values().next()
            && feed.is_mirror
            && !feed.has_consistent_origin
        {
            let is_remote = stream.revision > 0 || feed.source.external.is_some();
            if feed.has_caught_up && is_remote || feed.is_origin_gone() {
                origin = Some(feed.source.name.clone());
            }
        }
        self.serve_gets_for(origin);
    }

    fn serve_gets_for(&mut self, origin: Option<String>) {
        if self.serves_origin_gets != origin.is_some() {
            self.serves_origin_gets = origin.is_some();
            let subject = origin.as_deref().map(announcement_subject);
            self.subscribe(StreamSubscription::ConsistentOrigin, subject);
            self.effects.push_back(StreamEffect::ServeGetsFor(origin));
        }
    }

    pub(super) fn check_invariants(&self) {
        let Sourcing {
            feeds,
            by_key,
            timers,
            queued_bytes,
            // These may refer to removed feeds.
            positions: _,
            backlogged: _,
            effects: _,
            flow_responses: _,
            // Settings and buffers.
            account: _,
            serves_origin_gets: _,
            had_consistent_reads: _,
            header_buffer: _,
        } = self;

        assert!(by_key.values().all(|id| feeds.contains_key(id)));
        for (at, id) in timers {
            assert_eq!(feeds.get(id).map(|feed| feed.wake_at), Some(*at));
        }
        let readings = feeds.values().filter_map(|feed| feed.reading.as_deref());
        let bytes: usize = readings.map(|reading| reading.queue.bytes()).sum();
        assert_eq!(bytes, *queued_bytes);
    }
}

/// Creates a feed for each origin that the stream should copy, by key.
fn desired_feeds(config: &StreamConfig) -> BTreeMap<String, Feed> {
    if config.sealed || config.is_filling() {
        return BTreeMap::new();
    }

    let mut name_counts = BTreeMap::<&str, usize>::new();
    for origin in config.origins() {
        *name_counts.entry(&origin.name).or_default() += 1;
    }

    let mut feeds = BTreeMap::new();
    for origin in config.origins() {
        let shares_name = name_counts[&*origin.name] > 1;
        let feed = Feed::new(origin, config.mirror.is_some(), shares_name);
        feeds.insert(origin.key(), feed);
    }
    feeds
}

/// Returns the info of the stream's mirror and sources, for responses.
pub(super) fn origins_info(
    stream: &Core,
    sourcing: Option<&Sourcing>,
    wall: u64,
) -> (Option<Box<SourceInfo>>, Vec<SourceInfo>) {
    // Monitoring calls this while the stream is not running, so `stream.time` may be stale. Advance
    // it by the elapsed wall-clock time.
    let elapsed = Duration::from_nanos(wall.saturating_sub(stream.time.wall));
    let now = stream.time.now.after(elapsed);

    let info = |source: &StreamSource| {
        if stream.role == Role::Leading
            && let Some(sourcing) = sourcing
            && let Some(id) = sourcing.by_key.get(&source.key())
        {
            return sourcing.feeds[id].info(now);
        }
        SourceInfo::new(source)
    };
    let mirror = stream.config.mirror.as_deref().map(info).map(Box::new);
    (mirror, stream.config.sources.iter().map(info).collect())
}
