//! The receiving side of the lanes: decides which parcels a drain consumes, and in which order.
//! *Hot path.* A *lane* is a queue from another shard, and a *parcel* is one timestamped batch on
//! it, of either messages or subscription *announcements*. A *drain* is one pass over the lanes. A
//! lane's *debt* is the stamp of the oldest parcel that the sender has yet to put on it. The
//! *board* is a bitmap in which senders mark the lanes that they have used.
//!
//! Invariants
//! - A drain reads the clock, then the debts, then the message lanes, then the announcement lanes
//!   (`lanes` explains why). Anything pushed later waits for the next drain.
//! - All announcements in the drain's snapshot are consumed before its first message.
//! - Restarting a drain loses nothing, because unconsumed parcels are still on their lanes.
//! - A drain consumes only parcels that are older than every debt. If a debt held some back, the
//!   drain is repeated with its old clock reading. Newer debts are later than that reading, so they
//!   cannot hold it back again.

use super::flood::counted_weight;
use super::{Board, Incoming, Lanes, Parcel};
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ShardId, ShardSet};

/// A snapshot of the parcels that the current drain has yet to consume.
#[derive(Debug)]
pub(super) struct Drain {
    started_at: MonoTime,
    /// The peers whose lanes may be non-empty, in addition to those on the board.
    watched: ShardSet,
    /// With exactly two shards, there is no board, and this set holds the only peer. Otherwise it
    /// is empty.
    always_watched: ShardSet,
    announcements: Vec<AnnouncementLane>,
    /// Lanes with messages that may be taken.
    ready_lanes: Vec<ReadyLane>,
    /// Only parcels that were stamped before this time are taken.
    stamp_limit: MonoTime,
    /// The oldest debt. Parcels that are on other lanes may have to wait for it.
    blocked_by: Option<BlockingDebt>,
    /// Per shard, the number of parcels on the lane that a debt holds back.
    held_back: Vec<usize>,
    /// The shard that most recently sent messages to this one.
    last_sender: Option<ShardId>,
    inflow: InflowStats,
}

/// Cumulative statistics on the messages received from other shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InflowStats {
    pub parcels: u64,
    /// How often the sending shard differed from the previous one. While this stays constant, at
    /// most one shard feeds this one.
    pub sender_changes: u64,
}

/// A lane with announcements that may be taken.
#[derive(Debug)]
struct AnnouncementLane {
    from: ShardId,
    parcels: usize,
}

#[derive(Clone, Copy, Debug)]
struct BlockingDebt {
    debtor: ShardId,
    stamp: MonoTime,
}

/// A lane with messages that may be taken.
#[derive(Debug)]
struct ReadyLane {
    from: ShardId,
    parcels: usize,
    /// The stamp of the first parcel.
    stamp: MonoTime,
}

impl Drain {
    pub(super) fn new(local_shard: ShardId, shards: u8) -> Drain {
        let mut always_watched = ShardSet::EMPTY;
        if !Board::is_needed(shards.into()) {
            always_watched.insert(ShardId(1 - local_shard.0));
        }
        Drain {
            started_at: MonoTime::ZERO,
            watched: always_watched,
            always_watched,
            announcements: Vec::new(),
            ready_lanes: Vec::new(),
            stamp_limit: MonoTime::ZERO,
            blocked_by: None,
            held_back: vec![0; usize::from(shards)],
            last_sender: None,
            inflow: InflowStats::default(),
        }
    }

    fn clear(&mut self) {
        self.announcements.clear();
        self.ready_lanes.clear();
        // Only a debt leaves parcels behind.
        if self.blocked_by.take().is_some() {
            self.held_back.fill(0);
        }
    }
}

impl Incoming {
    /// Reads the debt first, because it is cleared only after its parcel is on the lane.
    #[inline]
    fn is_idle(&self) -> bool {
        self.debt.oldest() == MonoTime::NEVER
            && self.messages.is_empty()
            && self.announcements.is_empty()
    }
}

impl Lanes {
    /// Takes a snapshot of the lanes for [`Lanes::next_arrival`]. Later parcels wait for the next
    /// drain. Otherwise a busy peer could keep this shard from ever sending.
    ///
    /// `clock` must be the same clock that the other shards pass to [`Lanes::push`].
    pub fn start_drain(&mut self, clock: impl FnOnce() -> MonoTime) {
        if self.update_watched_is_idle() {
            self.drain.clear();
            return;
        }

        self.snapshot_messages(clock);
        self.snapshot_announcements();
    }

    /// Whether no parcel is queued for or owed to this shard. Stops watching idle lanes.
    #[inline]
    fn update_watched_is_idle(&mut self) -> bool {
        let Lanes { peers, drain, .. } = self;
        self.board.move_posted_to(&mut drain.watched);

        let mut busy = ShardSet::EMPTY;
        for shard in drain.watched.iter() {
            if !peers[shard].incoming.is_idle() {
                busy.insert(shard);
            }
        }
        drain.watched = busy.union(drain.always_watched);
        busy.is_empty()
    }

    /// The first step of [`Lanes::start_drain`].
    pub fn snapshot_messages(&mut self, clock: impl FnOnce() -> MonoTime) {
        let Lanes { peers, drain, .. } = self;

        // Read the clock, unless this repeats a drain that a debt held back.
        if drain.blocked_by.is_none() {
            drain.started_at = clock();
        }
        drain.clear();
        drain.stamp_limit = drain.started_at;
        self.board.move_posted_to(&mut drain.watched);

        // Read the debts. The oldest one limits the drain.
        for debtor in drain.watched.iter() {
            let stamp = peers[debtor].incoming.debt.oldest();
            if stamp < drain.stamp_limit {
                drain.stamp_limit = stamp;
                drain.blocked_by = Some(BlockingDebt { debtor, stamp });
            }
        }

        // Only then read the lanes.
        for from in drain.watched.iter() {
            let incoming = &peers[from].incoming;
            let parcel_count = incoming.messages.slots();
            if parcel_count == 0 {
                // `peek` might see a parcel that came after the count.
                continue;
            }
            match incoming.messages.peek().map(Parcel::sealed_at) {
                Ok(stamp) if stamp < drain.stamp_limit => {
                    drain.inflow.parcels += parcel_count as u64;
                    drain.inflow.sender_changes += u64::from(drain.last_sender != Some(from));
                    drain.last_sender = Some(from);
                    drain.ready_lanes.push(ReadyLane {
                        from,
                        parcels: parcel_count,
                        stamp,
                    });
                }
                Ok(_) if drain.blocked_by.is_some() => drain.held_back[from.index()] = parcel_count,
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// The second step of [`Lanes::start_drain`]. It must come second. If an announcement preceded
    /// a message in the snapshot, then that announcement is on its lane by now.
    pub fn snapshot_announcements(&mut self) {
        let Lanes { peers, drain, .. } = self;
        self.board.move_posted_to(&mut drain.watched);
        for from in drain.watched.iter() {
            let parcels = peers[from].incoming.announcements.slots();
            if parcels > 0 {
                drain.announcements.push(AnnouncementLane { from, parcels });
            }
        }
    }

    /// Statistics on the messages that drains have found.
    pub fn inflow(&self) -> InflowStats {
        self.drain.inflow
    }

    /// When the drain began.
    pub fn drain_started_at(&self) -> MonoTime {
        self.drain.started_at
    }

    /// Whether [`Lanes::next_arrival`] has another parcel.
    #[inline]
    pub fn has_snapshot_parcels(&self) -> bool {
        !self.drain.ready_lanes.is_empty() || !self.drain.announcements.is_empty()
    }

    #[inline]
    pub fn has_snapshot_announcements(&self) -> bool {
        !self.drain.announcements.is_empty()
    }

    /// Takes the next parcel of the snapshot, with its sender.
    #[inline]
    pub fn next_arrival(&mut self) -> Option<(ShardId, Parcel)> {
        self.next_announcement().or_else(|| self.next_message())
    }

    fn next_announcement(&mut self) -> Option<(ShardId, Parcel)> {
        let lane = self.drain.announcements.last_mut()?;
        let from = lane.from;
        lane.parcels -= 1;
        if lane.parcels == 0 {
            self.drain.announcements.pop();
        }

        let announced = self.peers[from].incoming.announcements.pop();
        Some((from, announced.expect(STILL_QUEUED).into_parcel()))
    }

    /// Takes the parcel with the earliest stamp. It is the first on one of the lanes.
    #[inline]
    fn next_message(&mut self) -> Option<(ShardId, Parcel)> {
        let drain = &mut self.drain;
        let lanes = drain.ready_lanes.iter().enumerate();
        let (index, _) = lanes.min_by_key(|(_, lane)| lane.stamp)?;
        let lane = &mut drain.ready_lanes[index];
        let from = lane.from;

        let messages = &mut self.peers[from].incoming.messages;
        let parcel = messages.pop().expect(STILL_QUEUED);
        if drain.always_watched.is_empty()
            && let Some(weight) = counted_weight(&parcel)
        {
            self.board.remove_queued(weight);
        }

        lane.parcels -= 1;
        if lane.parcels > 0 {
            lane.stamp = messages.peek().expect(STILL_QUEUED).sealed_at();
        }
        if lane.parcels == 0 || lane.stamp >= drain.stamp_limit {
            if drain.blocked_by.is_some() {
                drain.held_back[from.index()] = lane.parcels;
            }
            drain.ready_lanes.swap_remove(index);
        }
        Some((from, parcel))
    }

    /// Whether another shard's debt held back the last drain. Client input must then wait. A client
    /// may already have seen an effect of the owed parcel, such as a `PONG`, and its input may be a
    /// reaction to that.
    #[inline]
    pub fn is_blocked_by_debt(&self) -> bool {
        self.drain.blocked_by.is_some()
    }

    /// Whether a new drain would find something that the last one did not.
    #[inline]
    pub fn has_arrivals(&self) -> bool {
        let mut peers = self.drain.watched.union(self.board.posted()).iter();
        let has_parcels = peers.any(|shard| {
            let incoming = &self.peers[shard].incoming;
            incoming.messages.slots() > self.drain.held_back[shard.index()]
                || !incoming.announcements.is_empty()
        });
        has_parcels || self.has_debt_changed()
    }

    /// Whether the debt that limited the last drain has changed.
    fn has_debt_changed(&self) -> bool {
        self.drain
            .blocked_by
            .is_some_and(|debt| self.peers[debt.debtor].incoming.debt.oldest() != debt.stamp)
    }
}

const STILL_QUEUED: &str = "a parcel counted as ready stays queued until this shard pops it";
