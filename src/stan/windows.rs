//! The members of a group (the subscriptions that share a consumer), their in-flight windows, and
//! which member holds which message. *Hot path.*
//!
//! Invariants
//! - No member holds more messages than its window allows. A message leaves the window when its ack
//!   wait expires.
//! - A member has no capacity while its client has too many unacknowledged bytes (`unacked`).
//! - `ready` contains exactly the members that are present and have capacity, and `capacity` is the
//!   sum of that capacity.

use super::subscribing::MemberOptions;
use super::unacked::{OWN_BYTES, Unacked};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

#[derive(Debug)]
pub(super) struct Member {
    pub(super) client: Sequence,
    /// The sequence of the member's log record, or `None` until its consumer exists.
    pub(super) record: Option<Sequence>,
    pub(super) terms: MemberOptions,
    pub(super) presence: Presence,
    /// Whether the member's client missed the last heartbeat.
    pub(super) is_failing: bool,
    pub(super) pending: u32,
    pending_bytes: usize,
    /// The part of `pending_bytes` that is accounted in [`Unacked`].
    pub(super) counted_bytes: usize,
    is_held_back: bool,
    pub(super) last_sent: Sequence,
    /// The group's delivery counter when this member last got a message.
    turn: u64,
    seen_at: Now,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// The subscription request has not been answered yet.
    Joining,
    /// The member's inbox has no subscriber.
    Absent,
    Present,
}

/// The sort key of a ready member: failing, pending count, `last_delivery` and id. The lowest gets
/// the next message.
type Rank = (bool, u32, u64, u64);

#[derive(Clone, Copy, Debug)]
struct Sent {
    /// `None` while the message is unassigned.
    member: Option<u64>,
    came_at: Now,
    /// When the message was stored.
    time: u64,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct Windows {
    members: BTreeMap<u64, Member>,
    ready: BTreeSet<Rank>,
    room: u64,
    present: usize,
    absent: BTreeSet<u64>,
    turns: u64,
    sent: BTreeMap<Sequence, Sent>,
    /// The messages of `sent`, oldest first. May contain stale entries.
    by_age: VecDeque<(Now, Sequence)>,
    /// Deliveries that no member had capacity for, because a member has left or was throttled since
    /// the pull.
    held: BTreeMap<Sequence, Vec<u8>>,
    /// The members whose bytes must be recounted.
    uncounted: BTreeSet<u64>,
}

impl Member {
    pub(super) fn new(client: Sequence, terms: MemberOptions) -> Member {
        Member {
            client,
            record: None,
            terms,
            presence: Presence::Joining,
            is_failing: false,
            pending: 0,
            pending_bytes: 0,
            counted_bytes: 0,
            is_held_back: false,
            last_sent: 0,
            turn: 0,
            seen_at: Now::NEVER,
        }
    }

    fn room(&self) -> u32 {
        match self.presence {
            Presence::Present if !self.is_held_back => self.terms.window - self.pending,
            Presence::Present | Presence::Joining | Presence::Absent => 0,
        }
    }

    fn shared_bytes(&self) -> usize {
        self.pending_bytes.saturating_sub(OWN_BYTES)
    }

    fn release(&mut self, sent: &Sent) {
        self.pending -= 1;
        self.pending_bytes -= sent.bytes;
    }

    fn rank(&self, id: u64) -> Option<Rank> {
        (self.room() > 0).then_some((self.is_failing, self.pending, self.turn, id))
    }
}

impl Windows {
    pub(super) fn members(&self) -> &BTreeMap<u64, Member> {
        &self.members
    }

    /// Adds a member that is joining.
    pub(super) fn add(&mut self, id: u64, member: Member) {
        assert_eq!(member.presence, Presence::Joining);
        self.members.insert(id, member);
    }

    /// Removes a member, and returns it with its messages in order.
    pub(super) fn remove(&mut self, id: u64) -> (Member, Vec<Sequence>) {
        // A joining member has no capacity, so this removes it from `ready`, `absent` and the
        // totals.
        self.change(id, |member| member.presence = Presence::Joining);
        let member = self.members.remove(&id).expect("the member was just updated");
        self.uncounted.remove(&id);
        let own = self.sent.iter().filter(|(_, sent)| sent.member == Some(id));
        let own: Vec<_> = own
            .take(member.pending as usize)
            .map(|(at, _)| *at)
            .collect();
        for sequence in &own {
            self.sent.remove(sequence);
        }
        (member, own)
    }

    /// Applies `change` to a member, and updates the sets and totals that are derived from it.
    #[inline]
    pub(super) fn change(&mut self, id: u64, change: impl FnOnce(&mut Member)) {
        let member = self.members.get_mut(&id).expect("the id belongs to a member of this group");
        let rank = member.rank(id);
        let room = member.room();
        let presence = member.presence;
        change(member);
        if let Some(rank) = rank {
            self.ready.remove(&rank);
        }
        self.ready.extend(member.rank(id));
        self.room = self.room - u64::from(room) + u64::from(member.room());
        if member.shared_bytes() != member.counted_bytes {
            self.uncounted.insert(id);
        }
        if member.presence != presence {
            self.present -= usize::from(presence == Presence::Present);
            self.present += usize::from(member.presence == Presence::Present);
            match member.presence {
                Presence::Absent => self.absent.insert(id),
                _ => self.absent.remove(&id),
            };
        }
    }

    /// Recounts the bytes of members that have received or acknowledged large messages, and
    /// throttles them while their clients are at `bytes_max`.
    #[inline]
    pub(super) fn count_bytes(&mut self, unacked: &mut Unacked, bytes_max: usize) {
        while let Some(id) = self.uncounted.pop_first() {
            self.change(id, |member| {
                let own = member.shared_bytes();
                let before = std::mem::replace(&mut member.counted_bytes, own);
                let of_client = unacked.replace(member.client, before, own);
                member.is_held_back = own > 0 && of_client >= bytes_max;
            });
        }
    }

    pub(super) fn has_present(&self) -> bool {
        self.present > 0
    }

    pub(super) fn has_absent(&self) -> bool {
        !self.absent.is_empty()
    }

    /// Checks which absent members are back.
    pub(super) fn poll_absent(&mut self, mut listens: impl FnMut(&[u8]) -> bool) {
        let back = self.absent.iter().copied();
        let back = back.filter(|id| listens(self.members[id].terms.inbox.as_bytes()));
        for id in back.collect::<Vec<_>>() {
            self.change(id, |member| member.presence = Presence::Present);
        }
    }

    /// How many more messages the members can accept.
    pub(super) fn spare(&self) -> u64 {
        self.room.saturating_sub(self.held.len() as u64)
    }

    /// Number of messages that wait for an ack, or for a member.
    pub(super) fn len(&self) -> usize {
        self.sent.len()
    }

    /// Buffers a delivery from the consumer, which [`Windows::next_delivery`] assigns to a member.
    #[inline]
    pub(super) fn hold(&mut self, sequence: Sequence, time: u64, delivery: Vec<u8>, now: Now) {
        let new = Sent {
            member: None,
            came_at: now,
            time,
            bytes: delivery.len(),
        };
        if let Some(earlier) = self.sent.insert(sequence, new)
            && let Some(id) = earlier.member
        {
            self.change(id, |member| member.release(&earlier));
        }
        self.held.insert(sequence, delivery);
        // Purge the stale entries once they outnumber the live ones.
        if self.by_age.len() > 2 * self.sent.len() + 64 {
            let sent = &self.sent;
            (self.by_age).retain(|(at, it)| sent.get(it).is_some_and(|it| it.came_at == *at));
        }
        self.by_age.push_back((now, sequence));
    }

    /// Assigns the next unassigned delivery to a member with capacity, and returns both.
    #[inline]
    pub(super) fn next_delivery(
        &mut self,
        now: Now,
        mut listens: impl FnMut(&[u8]) -> bool,
    ) -> Option<(&Member, Vec<u8>)> {
        while !self.held.is_empty() {
            let &(.., id) = self.ready.first()?;
            let member = &self.members[&id];
            if member.seen_at != now && !listens(member.terms.inbox.as_bytes()) {
                self.change(id, |member| member.presence = Presence::Absent);
                continue;
            }
            let (sequence, delivery) = self.held.pop_first()?;
            self.sent.get_mut(&sequence).expect("an unassigned delivery is also in `sent`").member = Some(id);
            self.turns += 1;
            let turn = self.turns;
            self.change(id, |member| {
                member.pending += 1;
                member.pending_bytes += delivery.len();
                member.last_sent = member.last_sent.max(sequence);
                member.turn = turn;
                member.seen_at = now;
            });
            return Some((&self.members[&id], delivery));
        }
        None
    }

    /// Removes a message. Returns when it was stored, if it was present.
    #[inline]
    pub(super) fn settle(&mut self, sequence: Sequence) -> Option<u64> {
        let sent = self.sent.remove(&sequence)?;
        match sent.member {
            Some(id) => self.change(id, |member| member.release(&sent)),
            None => _ = self.held.remove(&sequence),
        }
        Some(sent.time)
    }

    /// Removes at most `max` messages whose arrival time satisfies `is_over`. Returns the arrival
    /// time of the oldest remaining one.
    pub(super) fn expire(&mut self, max: usize, is_over: impl Fn(Now) -> bool) -> Option<Now> {
        let mut expired = 0;
        while let Some(&(came_at, sequence)) = self.by_age.front() {
            if (self.sent.get(&sequence)).is_some_and(|it| it.came_at == came_at) {
                if expired == max || !is_over(came_at) {
                    return Some(came_at);
                }
                self.settle(sequence);
                expired += 1;
            }
            self.by_age.pop_front();
        }
        None
    }

    /// Forgets all messages.
    pub(super) fn clear(&mut self) {
        let busy = self.members.iter().filter(|(_, it)| it.pending > 0);
        for id in busy.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.change(id, |member| (member.pending, member.pending_bytes) = (0, 0));
        }
        (self.sent, self.by_age, self.held) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::time::Duration;

    fn join(windows: &mut Windows, id: u64, window: u32) {
        let terms = MemberOptions {
            inbox: id.to_string(),
            window,
            ..MemberOptions::default()
        };
        windows.add(id, Member::new(1, terms));
        windows.change(id, |member| member.presence = Presence::Present);
    }

    proptest! {


        #[test]
        fn no_window_is_exceeded_and_no_room_is_lost(
            steps in prop::collection::vec((0..7_u8, 0..4_u64, 1..12_u64), 1..300),
        ) {
            let mut windows = Windows::default();
            for (second, (step, id, number)) in (1..).zip(steps) {
                let now = Now::from_duration(Duration::from_secs(second));
                let is_member = windows.members.contains_key(&id);
                match step {
                    0 if !is_member => join(&mut windows, id, u32::try_from(number % 3 + 1)?),
                    0 => {
                        let (member, own) = windows.remove(id);
                        prop_assert_eq!(member.pending as usize, own.len());
                    }
                    1 => _ = windows.settle(number),
                    2 => _ = windows.expire(2, |at| now.since(at).as_secs() > number),
                    3 => windows.poll_absent(|_| true),
                    4 if number == 1 => windows.clear(),
                    _ => windows.hold(number, 0, Vec::new(), now),
                }
                let listens = |inbox: &[u8]| number > 2 || inbox != id.to_string().as_bytes();
                while windows.next_delivery(now, listens).is_some() {}

                let members = windows.members.iter();
                for (id, member) in members.clone() {
                    let own = windows.sent.values().filter(|it| it.member == Some(*id));
                    prop_assert_eq!(member.pending as usize, own.count());
                    prop_assert!(member.pending <= member.terms.window);
                }
                let room: u32 = members.clone().map(|(_, it)| it.room()).sum();
                prop_assert_eq!(windows.room, u64::from(room));
                prop_assert!(room == 0 || windows.held.is_empty());
                let ranks: BTreeSet<_> = members.filter_map(|(id, it)| it.rank(*id)).collect();
                prop_assert_eq!(&windows.ready, &ranks);
            }
            windows.expire(usize::MAX, |_| true);
            prop_assert!(windows.sent.is_empty() && windows.held.is_empty());
        }
    }
}
