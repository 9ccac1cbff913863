//! A shard's local subscriptions. *Hot path: finding a member of a large queue group. The rest runs
//! when an answer is built.* An *answer* is the cached result of a subject lookup. A delivery's
//! *head* is the start of its `MSG` line. A JetStream delivery *shows* the stored message's subject
//! instead of the subject that it was routed by.

use super::delivery_permissions::DeliveryPermissions;
use super::fanout::{Answer, Fanout, GroupFanout, Recipients};
use super::groups::{GroupId, Groups};
use super::import_subscriptions::ImportSubscriptions;
use super::{NONE, PatternId, SubscriptionId};
use crate::account::{Accounts, StreamImport};
use hashbrown::HashMap;
use std::borrow::Cow;
use std::sync::Arc;
use trunkline_base::budget::Meter;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_base::small_bytes::SmallBytes;
use trunkline_base::subject::PatternSet;
use trunkline_protocols::protocol::dialect::client;

/// The subscriptions of one shard.
#[derive(Debug)]
pub struct Subscribers {
    pub(super) subscriptions: Slab<Subscription>,
    pub(super) groups: Groups,
    pub(super) imported: ImportSubscriptions,
    pub(super) accounts: Arc<Accounts>,
    /// The denied subjects of each connection. Few connections have any.
    pub(super) denied: HashMap<Slot, Arc<PatternSet>, KeyedHasher>,
    pub(super) delivery_permissions: DeliveryPermissions,
    /// Counts the steps (units of the shard's work budget) spent on building answers, beyond the
    /// per-recipient cost.
    pub(super) meter: Meter,
}

/// A subscription of a connection on this shard.
#[derive(Debug)]
pub struct Subscription {
    /// The connection's slot.
    pub slot: Slot,
    /// The ID that the client gave the subscription.
    pub sid: SmallBytes<14>,
    pub(super) pattern: PatternId,
    pub(super) position: PackedListPosition,
}

/// Where a subscription is listed.
#[derive(Clone, Copy, Debug)]
pub(super) enum ListPosition {
    /// In the list of its pattern's plain subscriptions, between these two. Either may be [`NONE`].
    Plain { next: u32, previous: u32 },
    /// In the list of its queue group's members.
    Member { group: GroupId, index: u32 },
}

const _: () = assert!(size_of::<Subscription>() <= 32, "there may be millions");

/// A [`ListPosition`] packed into eight bytes. Subscription IDs and member indices are below
/// [`MEMBER`].
#[derive(Clone, Copy, Debug)]
pub(super) struct PackedListPosition(u32, u32);

/// Flag that marks the second word as a member index.
const MEMBER: u32 = 1 << 31;

impl ListPosition {
    pub(super) fn pack(self) -> PackedListPosition {
        match self {
            ListPosition::Plain { next, previous } => PackedListPosition(next, previous),
            ListPosition::Member { group, index } => PackedListPosition(group, index | MEMBER),
        }
    }
}

impl PackedListPosition {
    pub(super) fn unpack(self) -> ListPosition {
        match self {
            PackedListPosition(next, previous @ (..MEMBER | NONE)) => {
                ListPosition::Plain { next, previous }
            }
            PackedListPosition(group, flagged) => ListPosition::Member {
                group,
                index: flagged & !MEMBER,
            },
        }
    }

    /// The next subscription in the list. Only valid for a plain subscription.
    pub(super) fn next(self) -> u32 {
        self.0
    }

    /// Sets the next subscription in the list. Only valid for a plain subscription.
    pub(super) fn set_next(&mut self, id: u32) {
        self.0 = id;
    }

    /// Sets the previous subscription in the list. Only valid for a plain subscription.
    pub(super) fn set_previous(&mut self, id: u32) {
        self.1 = id;
    }
}

impl Subscribers {
    pub(super) fn new(accounts: Arc<Accounts>, seed: u64) -> Subscribers {
        Subscribers {
            subscriptions: Slab::new(),
            groups: Groups::new(seed),
            imported: ImportSubscriptions::new(seed),
            accounts,
            denied: HashMap::with_hasher(KeyedHasher::with_seed(seed)),
            delivery_permissions: DeliveryPermissions::default(),
            meter: Meter::default(),
        }
    }

    pub fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// Encodes the head of a delivery of `subject`, for a target whose head is not stored in the
    /// answer.
    pub fn write_head(&self, id: SubscriptionId, subject: &[u8], out: &mut Vec<u8>) {
        out.clear();
        let sid = self.subscriptions[id].sid.as_slice();
        client::write_head(&self.client_subject(id, subject), sid, out);
    }

    /// Encodes the head of a delivery that shows a subject other than the one it was routed by.
    pub fn write_shown_head(&self, id: SubscriptionId, shown_subject: &[u8], out: &mut Vec<u8>) {
        out.clear();
        client::write_head(shown_subject, self.subscriptions[id].sid.as_slice(), out);
    }

    /// Looks up a member of a group that is too large for the answer to list. `number` is below
    /// [`GroupFanout::local_count`]. Returns `None` if the subject is denied to that member.
    ///
    /// The answer must be current, so that the numbers still refer to the same members.
    pub fn member(
        &self,
        group: &GroupFanout,
        number: u32,
        subject: &[u8],
    ) -> Option<(Slot, SubscriptionId)> {
        let parts_up_to = group
            .parts
            .partition_point(|part| part.first_member <= number);
        let part = group.parts.get(parts_up_to.checked_sub(1)?)?;
        let members = &self.groups.get(part.id).members;
        let id = *members.get((number - part.first_member) as usize)?;

        let is_allowed = self.denied.is_empty() || !self.is_denied(id, subject, &group.name);
        is_allowed.then(|| (self.subscriptions[id].slot, id))
    }

    /// Whether any connection has denied subjects.
    pub fn has_denied_subjects(&self) -> bool {
        !self.denied.is_empty()
    }

    /// Finds a queue group in an answer by name.
    pub fn find_group<'f>(&self, fanout: &'f Fanout, name: &[u8]) -> Option<&'f GroupFanout> {
        let index = self.index_of_group(fanout, name)?;
        fanout.groups.get(index)
    }

    /// The index of the named queue group among an answer's groups.
    pub fn index_of_group_in(&self, answer: &Answer, name: &[u8]) -> Option<usize> {
        match answer.recipients() {
            Recipients::Many(fanout) => self.index_of_group(fanout, name),
            Recipients::None | Recipients::One { .. } | Recipients::Shards(_) => None,
        }
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        if self.denied.capacity() / 8 > self.denied.len() {
            self.denied.shrink_to(self.denied.len() * 2);
        }
    }

    /// The queue group of a subscription. Empty for a plain one.
    pub(super) fn queue_of(&self, id: SubscriptionId) -> &[u8] {
        match self.subscriptions[id].position.unpack() {
            ListPosition::Plain { .. } => b"",
            ListPosition::Member { group, .. } => &self.groups.get(group).name,
        }
    }

    /// The importing account and the import that created an import subscription. `None` for other
    /// subscriptions.
    pub fn import_of(&self, id: SubscriptionId) -> Option<(AccountId, &StreamImport)> {
        self.imported.import_of(id)
    }

    /// Whether a subject is denied to a subscription. Permissions apply to the subject as the
    /// client sees it.
    pub(super) fn is_denied(&self, id: SubscriptionId, subject: &[u8], queue: &[u8]) -> bool {
        let Some(denied) = self.denied.get(&self.subscriptions[id].slot) else {
            return false;
        };
        self.meter.count(denied.cost());
        denied.matches(&self.client_subject(id, subject), queue)
    }

    /// Whether a subscription must not get a delivery that shows this subject.
    pub fn is_shown_denied(&self, id: SubscriptionId, shown_subject: &[u8]) -> bool {
        let Some(denied) = self.denied.get(&self.subscriptions[id].slot) else {
            return false;
        };
        self.meter.count(denied.cost());
        denied.matches(shown_subject, self.queue_of(id))
    }

    /// Whether a delivery falls outside the grants of the subscription's user.
    #[inline]
    pub fn is_outside_grants(
        &self,
        id: SubscriptionId,
        shown_subject: &[u8],
        reply: &[u8],
    ) -> bool {
        let permissions = &self.delivery_permissions;
        if permissions.is_empty() {
            return false;
        }

        // An alias receives only the deliveries of consumers.
        permissions.withholds(self.slot_of(id), shown_subject, reply)
            || !reply.starts_with(b"$JS.ACK.") && self.is_alias(id)
    }

    /// Whether a subscription is an alias: the inbox subject as a client with grants wrote it.
    pub fn is_alias(&self, id: SubscriptionId) -> bool {
        self.imported.is_alias(id)
    }

    pub fn slot_of(&self, id: SubscriptionId) -> Slot {
        self.subscriptions[id].slot
    }

    /// Moves the plain subscriptions to which a subject is denied into `denied_ids`. A connection
    /// may have thousands, so the verdict is computed once per connection.
    pub(super) fn retain_permitted(
        &self,
        plain: &mut Vec<SubscriptionId>,
        denied_ids: &mut Vec<SubscriptionId>,
        subject: &[u8],
    ) {
        denied_ids.clear();
        let mut verdicts: HashMap<Slot, bool, KeyedHasher> = HashMap::default();
        plain.retain(|id| {
            let slot = self.subscriptions[*id].slot;
            let is_allowed = || !self.is_denied(*id, subject, b"");
            // An import subscription sees another subject, so it cannot share the verdict.
            let keep = if self.denied.contains_key(&slot) && self.import_of(*id).is_none() {
                *verdicts.entry(slot).or_insert_with(is_allowed)
            } else {
                is_allowed()
            };
            if !keep {
                denied_ids.push(*id);
            }
            keep
        });
    }

    /// A subject as the client of a subscription sees it.
    pub(super) fn client_subject<'s>(
        &'s self,
        id: SubscriptionId,
        subject: &'s [u8],
    ) -> Cow<'s, [u8]> {
        match self.import_of(id) {
            None => subject.into(),
            Some((_, import)) => import.local_subject(subject),
        }
    }

    pub(super) fn index_of_group(&self, fanout: &Fanout, name: &[u8]) -> Option<usize> {
        let groups = &fanout.groups;
        if fanout.group_index.is_empty() {
            return groups.iter().position(|group| *group.name == *name);
        }

        let hash = self.groups.name_hash(name);
        let is_match = |index: u32| *groups[index as usize].name == *name;
        Some(fanout.group_index.find(hash, is_match)? as usize)
    }
}
