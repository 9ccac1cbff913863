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
use super::unacked::{MEMBER_ALLOWANCE_BYTES, Unacked};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

#[derive(Debug)]
pub(super) struct Member {
    pub(super) client: Sequence,
    /// The sequence of the member's log record, or `None` until its consumer exists.
    pub(super) record: Option<Sequence>,
    pub(super) options: MemberOptions,
    pub(super) presence: Presence,
    /// Whether the member's client missed the last heartbeat.
    pub(super) is_failing: bool,
    pub(super) pending: u32,
    pending_bytes: usize,
    /// The part of `pending_bytes` that is accounted in [`Unacked`].
    pub(super) counted_bytes: usize,
    is_throttled: bool,
    pub(super) last_sent: Sequence,
    /// The group's delivery counter when this member last got a message.
    last_delivery: u64,
    seen_at: MonoTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// The subscription request has not been answered yet.
    Joining,
    /// The member's inbox has no subscriber.
    Absent,
    Present,
}

/// The sort key of a ready member. The lowest gets the next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_failing: bool,
    pending: u32,
    last_delivery: u64,
    id: u64,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    /// `None` while the message is unassigned.
    member: Option<u64>,
    received_at: MonoTime,
    /// When the message was stored.
    stored_at: u64,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct Windows {
    members: BTreeMap<u64, Member>,
    ready: BTreeSet<Rank>,
    capacity: u64,
    present_count: usize,
    absent: BTreeSet<u64>,
    delivery_count: u64,
    sent: BTreeMap<Sequence, Sent>,
    /// The messages of `sent`, oldest first. May contain stale entries.
    by_age: VecDeque<(MonoTime, Sequence)>,
    /// Deliveries that no member had capacity for, because a member has left or was throttled since
    /// the pull.
    unassigned: BTreeMap<Sequence, Vec<u8>>,
    /// The members whose bytes must be recounted.
    uncounted: BTreeSet<u64>,
}

impl Member {
    pub(super) fn new(client: Sequence, options: MemberOptions) -> Member {
        Member {
            client,
            record: None,
            options,
            presence: Presence::Joining,
            is_failing: false,
            pending: 0,
            pending_bytes: 0,
            counted_bytes: 0,
            is_throttled: false,
            last_sent: 0,
            last_delivery: 0,
            seen_at: MonoTime::NEVER,
        }
    }

    fn capacity(&self) -> u32 {
        match self.presence {
            Presence::Present if !self.is_throttled => self.options.window - self.pending,
            Presence::Present | Presence::Joining | Presence::Absent => 0,
        }
    }

    fn excess_bytes(&self) -> usize {
        self.pending_bytes.saturating_sub(MEMBER_ALLOWANCE_BYTES)
    }

    fn release(&mut self, sent: &Sent) {
        self.pending -= 1;
        self.pending_bytes -= sent.bytes;
    }

    fn rank(&self, id: u64) -> Option<Rank> {
        (self.capacity() > 0).then_some(Rank {
            is_failing: self.is_failing,
            pending: self.pending,
            last_delivery: self.last_delivery,
            id,
        })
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
        self.update_member(id, |member| member.presence = Presence::Joining);
        let member = self
            .members
            .remove(&id)
            .expect("the member was just updated");
        self.uncounted.remove(&id);

        let sequences = self.sent.iter().filter(|(_, sent)| sent.member == Some(id));
        let sequences: Vec<_> = sequences
            .take(member.pending as usize)
            .map(|(sequence, _)| *sequence)
            .collect();
        for sequence in &sequences {
            self.sent.remove(sequence);
        }
        (member, sequences)
    }

    /// Applies `change` to a member, and updates the sets and totals that are derived from it.
    #[inline]
    pub(super) fn update_member(&mut self, id: u64, change: impl FnOnce(&mut Member)) {
        let member = self
            .members
            .get_mut(&id)
            .expect("the id belongs to a member of this group");
        let old_rank = member.rank(id);
        let old_capacity = member.capacity();
        let old_presence = member.presence;

        change(member);

        if let Some(old_rank) = old_rank {
            self.ready.remove(&old_rank);
        }
        self.ready.extend(member.rank(id));
        self.capacity = self.capacity - u64::from(old_capacity) + u64::from(member.capacity());
        if member.excess_bytes() != member.counted_bytes {
            self.uncounted.insert(id);
        }

        if member.presence != old_presence {
            self.present_count -= usize::from(old_presence == Presence::Present);
            self.present_count += usize::from(member.presence == Presence::Present);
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
            self.update_member(id, |member| {
                let excess = member.excess_bytes();
                let previous = std::mem::replace(&mut member.counted_bytes, excess);
                let client_bytes = unacked.replace(member.client, previous, excess);
                member.is_throttled = excess > 0 && client_bytes >= bytes_max;
            });
        }
    }

    pub(super) fn has_present(&self) -> bool {
        self.present_count > 0
    }

    pub(super) fn has_absent(&self) -> bool {
        !self.absent.is_empty()
    }

    /// Checks which absent members are back.
    pub(super) fn poll_absent(&mut self, mut has_subscriber: impl FnMut(&[u8]) -> bool) {
        let returned = self.absent.iter().copied();
        let returned =
            returned.filter(|id| has_subscriber(self.members[id].options.inbox.as_bytes()));
        for id in returned.collect::<Vec<_>>() {
            self.update_member(id, |member| member.presence = Presence::Present);
        }
    }

    /// How many more messages the members can accept.
    pub(super) fn free_slots(&self) -> u64 {
        self.capacity.saturating_sub(self.unassigned.len() as u64)
    }

    /// Number of messages that wait for an ack, or for a member.
    pub(super) fn len(&self) -> usize {
        self.sent.len()
    }

    /// Buffers a delivery from the consumer, which [`Windows::next_delivery`] assigns to a member.
    #[inline]
    pub(super) fn buffer(
        &mut self,
        sequence: Sequence,
        stored_at: u64,
        delivery: Vec<u8>,
        now: MonoTime,
    ) {
        let entry = Sent {
            member: None,
            received_at: now,
            stored_at,
            bytes: delivery.len(),
        };
        if let Some(previous) = self.sent.insert(sequence, entry)
            && let Some(id) = previous.member
        {
            self.update_member(id, |member| member.release(&previous));
        }
        self.unassigned.insert(sequence, delivery);

        // Purge the stale entries once they outnumber the live ones.
        if self.by_age.len() > 2 * self.sent.len() + 64 {
            self.by_age.retain(|(at, sequence)| {
                self.sent
                    .get(sequence)
                    .is_some_and(|sent| sent.received_at == *at)
            });
        }
        self.by_age.push_back((now, sequence));
    }

    /// Assigns the next unassigned delivery to a member with capacity, and returns both.
    #[inline]
    pub(super) fn next_delivery(
        &mut self,
        now: MonoTime,
        mut has_subscriber: impl FnMut(&[u8]) -> bool,
    ) -> Option<(&Member, Vec<u8>)> {
        while !self.unassigned.is_empty() {
            let id = self.ready.first()?.id;
            let member = &self.members[&id];
            if member.seen_at != now && !has_subscriber(member.options.inbox.as_bytes()) {
                self.update_member(id, |member| member.presence = Presence::Absent);
                continue;
            }

            let (sequence, delivery) = self.unassigned.pop_first()?;
            self.sent
                .get_mut(&sequence)
                .expect("an unassigned delivery is also in `sent`")
                .member = Some(id);
            self.delivery_count += 1;
            let delivery_number = self.delivery_count;
            self.update_member(id, |member| {
                member.pending += 1;
                member.pending_bytes += delivery.len();
                member.last_sent = member.last_sent.max(sequence);
                member.last_delivery = delivery_number;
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
            Some(id) => self.update_member(id, |member| member.release(&sent)),
            None => _ = self.unassigned.remove(&sequence),
        }
        Some(sent.stored_at)
    }

    /// Removes at most `max` messages whose arrival time satisfies `is_expired`. Returns the
    /// arrival time of the oldest remaining one.
    pub(super) fn expire(
        &mut self,
        max: usize,
        is_expired: impl Fn(MonoTime) -> bool,
    ) -> Option<MonoTime> {
        let mut expired = 0;
        while let Some(&(received_at, sequence)) = self.by_age.front() {
            if (self.sent.get(&sequence)).is_some_and(|sent| sent.received_at == received_at) {
                if expired == max || !is_expired(received_at) {
                    return Some(received_at);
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
        let busy = self.members.iter().filter(|(_, member)| member.pending > 0);
        for id in busy.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.update_member(id, |member| (member.pending, member.pending_bytes) = (0, 0));
        }
        (self.sent, self.by_age, self.unassigned) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::time::Duration;

    fn join(windows: &mut Windows, id: u64, window: u32) {
        let options = MemberOptions {
            inbox: id.to_string(),
            window,
            ..MemberOptions::default()
        };
        windows.add(id, Member::new(1, options));
        windows.update_member(id, |member| member.presence = Presence::Present);
    }

    proptest! {


        #[test]
        fn no_window_is_exceeded_and_no_space_is_lost(
            steps in prop::collection::vec((0..7_u8, 0..4_u64, 1..12_u64), 1..300),
        ) {
            let mut windows = Windows::default();
            for (second, (step, id, number)) in (1..).zip(steps) {
                let now = MonoTime::from_duration(Duration::from_secs(second));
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
                    _ => windows.buffer(number, 0, Vec::new(), now),
                }
                let has_subscriber = |inbox: &[u8]| number > 2 || inbox != id.to_string().as_bytes();
                while windows.next_delivery(now, has_subscriber).is_some() {}

                let members = windows.members.iter();
                for (id, member) in members.clone() {
                    let own = windows.sent.values().filter(|it| it.member == Some(*id));
                    prop_assert_eq!(member.pending as usize, own.count());
                    prop_assert!(member.pending <= member.options.window);
                }
                let capacity: u32 = members.clone().map(|(_, it)| it.capacity()).sum();
                prop_assert_eq!(windows.capacity, u64::from(capacity));
                prop_assert!(capacity == 0 || windows.unassigned.is_empty());
                let ranks: BTreeSet<_> = members.filter_map(|(id, it)| it.rank(*id)).collect();
                prop_assert_eq!(&windows.ready, &ranks);
            }
            windows.expire(usize::MAX, |_| true);
            prop_assert!(windows.sent.is_empty() && windows.unassigned.is_empty());
        }
    }
}
