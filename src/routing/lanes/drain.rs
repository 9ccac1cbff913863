//! A drain: which of the parcels on the lanes are taken in now, and in which order. *Hot path.*
//!
//! Invariants
//! - A drain reads the clock, then the debts, then the lanes of messages, then the lanes of
//!   announcements (`lanes` says why). What is pushed later waits for the next drain.
//! - All noted announcements are taken before the first message.
//! - Starting another drain loses nothing: what the last one left is still on its lane.
//! - A drain that a debt has held is repeated with its old clock. Later debts cannot hold it again.

use super::{Lanes, Parcel, Peer};
use trunkline_configuration::base::clock::Now;
use trunkline_configuration::base::ids::ShardId;

/// What the current drain has noted and not taken yet.
#[derive(Debug)]
pub(super) struct Drain {
    began: Now,
    /// How many announcement parcels, by shard.
    announcements: Vec<(ShardId, usize)>,
    /// Lanes with messages that may be taken.
    due: Vec<Due>,
    /// Only parcels that were stamped before this time are taken.
    limit: Now,
    /// The shard with the oldest debt, and the stamp of that debt. Parcels that are on other lanes
    /// may have to wait for it.
    held_by: Option<(ShardId, Now)>,
    /// By shard: parcels that are on the lane and must not be taken because of a debt.
    left: Vec<usize>,
    /// The shard that last had messages for this one.
    feeder: Option<ShardId>,
    fed: Fed,
}

/// Where a shard's messages from other shards have come from, since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fed {
    pub parcels: u64,
    /// How often another shard had messages than the time before. While this stays the same, at
    /// most one shard feeds this one.
    pub changes: u64,
}

/// A lane with messages that may be taken.
#[derive(Debug)]
struct Due {
    from: ShardId,
    parcels: usize,
    /// The stamp of the first parcel.
    stamp: Now,
}

impl Drain {
    pub(super) fn new(shards: usize) -> Drain {
        Drain {
            began: Now::ZERO,
            announcements: Vec::new(),
            due: Vec::new(),
            limit: Now::ZERO,
            held_by: None,
            left: vec![0; shards],
            feeder: None,
            fed: Fed::default(),
        }
    }

    fn clear(&mut self) {
        self.announcements.clear();
        self.due.clear();
        // Only a debt leaves parcels behind.
        if self.held_by.take().is_some() {
            self.left.fill(0);
        }
    }
}

impl Lanes {
    /// Notes what is on the lanes now, for [`Lanes::next_arrival`]. Later parcels wait for the next
    /// drain; otherwise a busy peer could keep this shard from ever sending.
    ///
    /// The clock must be the one that the other shards give to [`Lanes::push`].
    pub fn begin_drain(&mut self, clock: impl FnOnce() -> Now) {
        if self.is_quiet() {
            self.drain.clear();
            return;
        }
        self.note_messages(clock);
        self.note_announcements();
    }

    /// Whether no parcel is on a lane to this shard, and none is owed.
    #[inline]
    fn is_quiet(&self) -> bool {
        self.peers.iter().flatten().all(|peer| {
            let incoming = &peer.incoming;
            incoming.debt.oldest() == Now::NEVER
                && incoming.messages.is_empty()
                && incoming.announcements.is_empty()
        })
    }

    /// The first step of [`Lanes::begin_drain`].
    pub fn note_messages(&mut self, clock: impl FnOnce() -> Now) {
        let Lanes { peers, drain, .. } = self;
        if drain.held_by.is_none() {
            drain.began = clock();
        }
        drain.clear();
        drain.limit = drain.began;
        let peers = || (0..).map(ShardId).zip(peers.iter());
        let peers = || peers().filter_map(|(shard, peer)| Some((shard, &peer.as_ref()?.incoming)));
        for (shard, incoming) in peers() {
            let owed = incoming.debt.oldest();
            if owed < drain.limit {
                drain.limit = owed;
                drain.held_by = Some((shard, owed));
            }
        }
        for (from, incoming) in peers() {
            let parcels = incoming.messages.slots();
            if parcels == 0 {
                // `peek` might see a parcel that came after the count.
                continue;
            }
            match incoming.messages.peek().map(Parcel::sealed_at) {
                Ok(stamp) if stamp < drain.limit => {
                    drain.fed.parcels += parcels as u64;
                    drain.fed.changes += u64::from(drain.feeder != Some(from));
                    drain.feeder = Some(from);
                    drain.due.push(Due {
                        from,
                        parcels,
                        stamp,
                    });
                }
                Ok(_) if drain.held_by.is_some() => drain.left[from.index()] = parcels,
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// The second step of [`Lanes::begin_drain`]. It comes after the first: whatever was announced
    /// before a noted message was published is on its lane now.
    pub fn note_announcements(&mut self) {
        let Lanes { peers, drain, .. } = self;
        for (peer, shard) in peers.iter().zip(0u8..) {
            let parcels = peer
                .as_ref()
                .map_or(0, |peer| peer.incoming.announcements.slots());
            if parcels > 0 {
                drain.announcements.push((ShardId(shard), parcels));
            }
        }
    }

    /// Counts of the noted messages.
    pub fn fed(&self) -> Fed {
        self.drain.fed
    }

    /// When the drain began.
    pub fn drain_began(&self) -> Now {
        self.drain.began
    }

    /// Whether [`Lanes::next_arrival`] has another parcel.
    #[inline]
    pub fn has_noted(&self) -> bool {
        !self.drain.due.is_empty() || !self.drain.announcements.is_empty()
    }

    /// The next of the noted parcels, with the shard that sent it.
    #[inline]
    pub fn next_arrival(&mut self) -> Option<(ShardId, Parcel)> {
        self.next_announcement().or_else(|| self.next_message())
    }

    fn next_announcement(&mut self) -> Option<(ShardId, Parcel)> {
        let (from, parcels) = self.drain.announcements.last_mut()?;
        let from = *from;
        *parcels -= 1;
        if *parcels == 0 {
            self.drain.announcements.pop();
        }
        let peer = self.peers[from.index()].as_mut().expect("it was noted");
        let parcel = peer.incoming.announcements.pop();
        Some((from, parcel.expect(STAYS)))
    }

    /// Takes the parcel with the earliest stamp. It is the first on one of the lanes.
    #[inline]
    fn next_message(&mut self) -> Option<(ShardId, Parcel)> {
        let drain = &mut self.drain;
        let firsts = drain.due.iter().enumerate();
        let (place, _) = firsts.min_by_key(|(_, due)| due.stamp)?;
        let due = &mut drain.due[place];
        let from = due.from;
        let peer = self.peers[from.index()].as_mut().expect("it was noted");
        let messages = &mut peer.incoming.messages;
        let parcel = messages.pop().expect(STAYS);
        due.parcels -= 1;
        if due.parcels > 0 {
            due.stamp = messages.peek().expect(STAYS).sealed_at();
        }
        if due.parcels == 0 || due.stamp >= drain.limit {
            if drain.held_by.is_some() {
                drain.left[from.index()] = due.parcels;
            }
            drain.due.swap_remove(place);
        }
        Some((from, parcel))
    }

    /// Whether a debt of another shard limits the last drain. Bytes of clients must wait then: the
    /// owed parcel may have caused them.
    #[inline]
    pub fn is_held(&self) -> bool {
        self.drain.held_by.is_some()
    }

    /// Whether a new drain would find something that the last one did not.
    #[inline]
    pub fn has_arrivals(&self) -> bool {
        let lanes = self.peers.iter().zip(&self.drain.left);
        let has_more = |(peer, left): (&Option<Peer>, &usize)| {
            peer.as_ref().is_some_and(|peer| {
                peer.incoming.messages.slots() > *left || !peer.incoming.announcements.is_empty()
            })
        };
        lanes.into_iter().any(has_more) || self.is_debt_paid()
    }

    /// Whether the debt that limited the last drain has changed.
    fn is_debt_paid(&self) -> bool {
        self.drain.held_by.is_some_and(|(shard, owed)| {
            let peer = self.peers[shard.index()].as_ref();
            peer.is_some_and(|peer| peer.incoming.debt.oldest() != owed)
        })
    }
}

const STAYS: &str = "a noted parcel stays on its lane until this shard takes it";
