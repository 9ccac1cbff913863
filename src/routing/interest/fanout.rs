//! The result of a subject lookup: the recipients, in a form that is ready for delivery. *Hot
//! path.*
//!
//! | recipient | where the answer lists it |
//! |---|---|
//! | local plain subscriptions | [`Recipients::One`], [`Fanout::targets`] |
//! | queue groups, wherever their members are | [`Fanout::groups`] |
//! | shards with plain subscriptions | [`Recipients::Shards`], [`Fanout::shards`] |
//! | servers with plain subscriptions, behind local links | [`Fanout::links`] |
//! | other accounts, through service imports | [`Fanout::hops`] |
//!
//! The result is called an *answer*. A *link* is a connection to another server, and a *peer* is
//! another shard. A delivery consists of a *head* (the start of its `MSG` line) and a *tail* (the
//! rest). The head is the same for every message with a given subject and subscription. It is
//! therefore encoded once, when the answer is built, and stored in the answer.

use super::epochs::EpochIndices;
use super::groups::GroupId;
use super::stream_leaders::RemoteStream;
use super::subscription_counts::SCAN_THRESHOLD;
use super::{LinkLocation, SubscriptionId};
use std::ops::Range;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::{ShardId, ShardSet, Slot};
use trunkline_base::key_table::KeyTable;
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_protocols::protocol::dialect::client;

/// The result of a lookup: the recipients of a subject, and the pre-encoded heads of their
/// deliveries.
#[derive(Debug)]
pub struct Answer {
    /// The head of a delivery to [`Recipients::One`]. For other recipients, only the subject in it
    /// is used.
    head: Head,
    recipients: Recipients,
    subject_len: u16,
    /// Cache bookkeeping. It is stored here because it fits in the padding, and a cache entry must
    /// not exceed one cache line.
    pub(super) epoch_indices: EpochIndices,
    pub(super) used: bool,
    pub(super) kind: AnswerKind,
}

/// What determined an answer's recipients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AnswerKind {
    /// No wildcard pattern matches the subject's last token literally
    /// ([`super::one_off_subjects`]).
    General,
    /// Like `General`, and no wildcard pattern has a `*` in that position, so the answer also holds
    /// for subjects with further tokens.
    OpenEnded,
    /// Any other set of patterns.
    Specific,
    /// Permissions also applied: some plain subscriptions are omitted, because the subject is
    /// denied to them.
    Filtered,
}

/// The recipients of messages with one subject.
#[derive(Debug)]
pub enum Recipients {
    None,
    /// One plain subscription of this shard.
    One {
        slot: Slot,
        subscription: SubscriptionId,
    },
    /// Other shards with plain subscriptions.
    Shards(ShardSet),
    Many(Box<Fanout>),
}

/// Any other mixture of recipients.
#[derive(Debug, Default)]
pub struct Fanout {
    /// The number of local members in queue groups that are too large to list.
    pub unlisted_members: u32,
    /// Plain subscriptions of this shard. Each gets a copy.
    pub targets: Vec<Target>,
    /// Queue groups. One member of each gets a copy.
    pub groups: Vec<GroupFanout>,
    /// Shards with plain subscriptions. Each gets one copy over its lane.
    pub shards: ShardSet,
    /// Links of this shard to servers with plain subscriptions. Each gets one copy.
    pub links: Vec<Slot>,
    /// Whether any link on this shard leads to plain subscriptions or queue group members.
    pub has_links: bool,
    /// The remote stream, behind a link on this shard, that responds to requests.
    pub remote_stream: RemoteStream,
    /// Whether the subject may be denied to a local queue group member.
    pub may_deny_members: bool,
    /// Hops into other accounts. Few subjects have any.
    pub hops: Option<Arc<[Hop]>>,
    pub(super) heads: Vec<u8>,
    /// Whether some targets have no head in `heads` ([`Fanout::head`]).
    pub(super) lacks_heads: bool,
    /// An index of `groups` by name, used when there are many.
    pub(super) group_index: KeyTable,
    /// The cost of the local deliveries, excluding the message's tail ([`Fanout::local_cost`]).
    pub(super) heads_cost: usize,
    /// The number of plain subscriptions on the busiest other shard, or 0 if it is small.
    pub(super) busiest_shard_subscriptions: usize,
    /// The cost of their heads, plus that of choosing queue members on other shards if there are
    /// many such groups.
    pub(super) other_shards_cost: usize,
}

/// A hop into another account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hop {
    /// Through a service import of the account, as `subject` of the exporting account.
    Request {
        /// The import's number ([`crate::account::Accounts::service`]).
        import: usize,
        subject: Box<[u8]>,
    },
    /// To a client of this shard that waits for the response with this subject.
    Response,
}

/// A queue group that matches the subject, merged across all patterns and shards.
#[derive(Debug, Default)]
pub struct GroupFanout {
    pub name: Box<[u8]>,
    /// Members on this shard. Empty if there are too many to list.
    pub members: Vec<Target>,
    /// Locates unlisted members.
    pub(super) parts: Vec<GroupPart>,
    /// The number of members on this shard.
    pub local_count: u32,
    /// Whether the local members are listed, and each belongs to a different connection.
    pub has_distinct_connections: bool,
    /// The member count of each other shard, including members behind its links.
    pub peer_weights: Vec<(ShardId, u32)>,
    /// The member count behind each link on this shard. `link_weight` is their sum.
    pub links: Vec<(Slot, u32)>,
    pub link_weight: u32,
    /// Per link, the members that are [far](super::FAR): on leaf nodes or in other clusters. No
    /// other count here includes them.
    pub far_links: Vec<(Slot, u32)>,
    /// The links of other shards whose members are counted in `peer_weights`. `peer_far_links`
    /// lists those with far members.
    pub peer_links: Vec<(LinkLocation, u32)>,
    pub peer_far_links: Vec<(LinkLocation, u32)>,
    /// The total member count, from which a random pick is drawn.
    pub weight: u32,
}

/// One pattern's queue group, as part of a [`GroupFanout`].
#[derive(Debug)]
pub(super) struct GroupPart {
    pub(super) id: GroupId,
    /// The number of its first local member in the merged group.
    pub(super) first_member: u32,
}

/// A subscription of this shard.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub slot: Slot,
    pub subscription: SubscriptionId,
    head_start: u32,
    head_len: u32,
}

impl Answer {
    /// `sid` is the recipient's SID if there is exactly one, and empty otherwise. `scratch` is used
    /// to encode the head.
    ///
    /// # Panics
    /// If the subject is longer than a [`Subject`](trunkline_base::subject::Subject) can be.
    pub(super) fn new(
        subject: &[u8],
        sid: &[u8],
        recipients: Recipients,
        scratch: &mut Vec<u8>,
    ) -> Answer {
        let subject_len = u16::try_from(subject.len()).expect("a subject's length fits in a u16");
        scratch.clear();
        client::write_head(subject, sid, scratch);
        Answer {
            head: Head::new(scratch),
            recipients,
            subject_len,
            epoch_indices: EpochIndices::default(),
            used: true,
            kind: AnswerKind::Specific,
        }
    }

    /// Reuses this answer, and its head's allocation, for another subject.
    pub(super) fn reuse_for(&mut self, subject: &[u8], sid: &[u8], recipients: Recipients) {
        let mut head = match &mut self.head {
            Head::Heap(bytes) => std::mem::take(bytes).into_vec(),
            Head::Inline { .. } => Vec::new(),
        };
        head.clear();
        head.reserve_exact(client::head_len(subject, sid));
        client::write_head(subject, sid, &mut head);

        self.head = Head::Heap(head.into_boxed_slice());
        self.subject_len = u16::try_from(subject.len()).expect("a subject's length fits in a u16");
        self.recipients = recipients;
        self.kind = AnswerKind::Specific;
    }

    /// A placeholder without a subject or recipients.
    pub(super) fn empty() -> Answer {
        Answer::new(b"", b"", Recipients::None, &mut Vec::new())
    }

    #[inline]
    pub fn subject(&self) -> &[u8] {
        client::subject_of(self.head.as_slice(), usize::from(self.subject_len))
    }

    #[inline]
    pub fn recipients(&self) -> &Recipients {
        &self.recipients
    }

    /// Whether plain subscriptions were omitted because the subject is denied to them.
    #[inline]
    pub fn is_filtered(&self) -> bool {
        self.kind == AnswerKind::Filtered
    }

    /// The hops into other accounts.
    #[inline]
    pub fn hops(&self) -> Option<&[Hop]> {
        match &self.recipients {
            Recipients::Many(fanout) => fanout.hops.as_deref(),
            Recipients::None | Recipients::One { .. } | Recipients::Shards(_) => None,
        }
    }

    /// Whether a link of this shard has a recipient behind it.
    #[inline]
    pub fn has_links(&self) -> bool {
        matches!(&self.recipients, Recipients::Many(fanout) if fanout.has_links)
    }

    /// Whether a link of this shard has a plain subscription behind it.
    #[inline]
    pub fn has_plain_links(&self) -> bool {
        matches!(&self.recipients, Recipients::Many(fanout) if !fanout.links.is_empty())
    }

    /// The other shards that get a copy for their plain subscriptions.
    #[inline]
    pub fn shards(&self) -> ShardSet {
        match &self.recipients {
            Recipients::Shards(shards) => *shards,
            Recipients::Many(fanout) => fanout.shards,
            Recipients::None | Recipients::One { .. } => ShardSet::EMPTY,
        }
    }

    /// The head of a delivery to [`Recipients::One`].
    #[inline]
    pub fn single_head(&self) -> &[u8] {
        self.head.as_slice()
    }

    /// The cost of a delivery to [`Recipients::One`]. The head may be much longer than the message.
    #[inline]
    pub fn single_delivery_cost(&self) -> usize {
        cost::DELIVERY + self.single_head().len() / cost::COPIED_BYTES_PER_STEP
    }

    /// The number of local plain subscriptions, queue groups and links in the answer.
    pub fn width(&self) -> usize {
        match &self.recipients {
            Recipients::None | Recipients::Shards(_) => 0,
            Recipients::One { .. } => 1,
            Recipients::Many(fanout) => fanout.width(),
        }
    }

    /// Heap memory owned by the answer.
    pub(super) fn heap_bytes(&self) -> usize {
        let head = match &self.head {
            Head::Inline { .. } => 0,
            Head::Heap(bytes) => bytes.len(),
        };
        let fanout = match &self.recipients {
            Recipients::None | Recipients::One { .. } | Recipients::Shards(_) => 0,
            Recipients::Many(fanout) => size_of::<Fanout>() + fanout.heap_bytes(),
        };
        head + fanout
    }
}

impl Fanout {
    #[inline]
    fn width(&self) -> usize {
        self.targets.len() + self.groups.len() + self.links.len()
    }

    /// The queue group, if it is the only recipient and no local link is involved.
    pub fn sole_group(&self) -> Option<&GroupFanout> {
        let [group] = &*self.groups else {
            return None;
        };
        let is_alone = self.targets.is_empty() && self.shards.is_empty() && !self.has_links;
        (is_alone && group.weight > 0).then_some(group)
    }

    /// The link, if it is the only recipient.
    pub fn sole_link(&self) -> Option<Slot> {
        if self.width() != 1 || !self.shards.is_empty() || self.hops.is_some() {
            return None;
        }
        self.links.first().copied()
    }

    /// The cost charged to a message's publisher: the local deliveries, plus the work on the
    /// busiest other shard if that is significant.
    #[inline]
    pub fn cost(&self, tail_len: usize) -> usize {
        self.local_cost(tail_len) + self.remote_shard_cost(tail_len)
    }

    /// The cost of all local deliveries.
    #[inline]
    pub fn local_cost(&self, tail_len: usize) -> usize {
        self.heads_cost + self.width() * tail_cost(tail_len)
    }

    /// The cost of a message on the busiest other shard, or 0 if it is insignificant.
    #[inline]
    pub fn remote_shard_cost(&self, tail_len: usize) -> usize {
        self.other_shards_cost + self.busiest_shard_subscriptions * tail_cost(tail_len)
    }

    /// Whether a message causes significant work on another shard.
    #[inline]
    pub fn is_costly_for_peers(&self) -> bool {
        self.busiest_shard_subscriptions > 0
    }

    /// Records the number of plain subscriptions on the busiest other shard, and the cost of the
    /// queue groups that have members on other shards.
    pub(super) fn set_peer_load(&mut self, peer_load: usize, subject: &[u8]) {
        self.busiest_shard_subscriptions = peer_load;
        self.other_shards_cost =
            peer_load * (cost::DELIVERY + subject.len() / cost::COPIED_BYTES_PER_STEP);

        let groups = self.groups.iter();
        let picks = groups
            .filter(|group| !group.peer_weights.is_empty())
            .count();
        // With few such groups, the work is already bounded by the size of the messages.
        if picks > SCAN_THRESHOLD as usize {
            self.other_shards_cost += picks * cost::QUEUE_PICK;
        }
    }

    /// The head of a delivery to a target or member. Empty if storing all heads would take too much
    /// memory, in which case [`super::Subscribers::write_head`] encodes it.
    #[inline]
    pub fn head(&self, target: &Target) -> &[u8] {
        &self.heads[target.head_start as usize..][..target.head_len as usize]
    }

    /// Whether a head is stored for every target and member.
    #[inline]
    pub fn has_all_heads(&self) -> bool {
        !self.lacks_heads
    }

    /// Copies the recipients for use with another subject, if they are only other servers and
    /// shards.
    pub(super) fn clone_if_headless(&self) -> Option<Fanout> {
        let has_heads = !self.targets.is_empty() || !self.groups.is_empty() || self.hops.is_some();
        (self.has_links && !has_heads).then(|| Fanout {
            shards: self.shards,
            links: self.links.clone(),
            has_links: true,
            remote_stream: self.remote_stream,
            heads_cost: self.heads_cost,
            busiest_shard_subscriptions: self.busiest_shard_subscriptions,
            other_shards_cost: self.other_shards_cost,
            ..Fanout::default()
        })
    }

    fn heap_bytes(&self) -> usize {
        let hop_bytes = |hop: &Hop| match hop {
            Hop::Request { subject, .. } => size_of::<Hop>() + subject.len(),
            Hop::Response => size_of::<Hop>(),
        };
        let hops = self.hops.iter().flat_map(|hops| hops.iter());
        let groups = self.groups.iter().map(GroupFanout::heap_bytes);
        self.targets.capacity() * size_of::<Target>()
            + self.heads.capacity()
            + self.links.capacity() * size_of::<Slot>()
            + self.groups.capacity() * size_of::<GroupFanout>()
            + groups.sum::<usize>()
            + self.group_index.capacity() * 10
            + hops.map(hop_bytes).sum::<usize>()
    }
}

impl GroupFanout {
    /// The number of members on this shard and behind its links. In the range `0..weight` from
    /// which a member is drawn, these members come first.
    #[inline]
    pub fn local_weight(&self) -> u32 {
        self.local_count.saturating_add(self.link_weight)
    }

    fn heap_bytes(&self) -> usize {
        self.name.len()
            + self.members.capacity() * size_of::<Target>()
            + self.parts.capacity() * size_of::<GroupPart>()
            + (self.links.capacity() + self.far_links.capacity()) * size_of::<(Slot, u32)>()
            + self.peer_weights.capacity() * size_of::<(ShardId, u32)>()
            + (self.peer_links.capacity() + self.peer_far_links.capacity())
                * size_of::<(LinkLocation, u32)>()
    }
}

impl Target {
    pub(super) fn new(slot: Slot, subscription: SubscriptionId, head: Range<usize>) -> Target {
        let to_u32 = |len: usize| u32::try_from(len).expect("heads of one answer are bounded");
        Target {
            slot,
            subscription,
            head_start: to_u32(head.start),
            head_len: to_u32(head.len()),
        }
    }

    pub(super) fn with_same_head(self, slot: Slot, subscription: SubscriptionId) -> Target {
        Target {
            slot,
            subscription,
            ..self
        }
    }

    /// Whether both targets share one stored head, so that their deliveries are identical. `false`
    /// for equal heads that are stored twice.
    #[inline]
    pub fn shares_head(&self, other: &Target) -> bool {
        self.head_start == other.head_start
    }
}

/// The cost of copying a tail once, on top of the cost of the delivery.
#[inline]
fn tail_cost(len: usize) -> usize {
    len.min(SHARED_TAIL_BYTES) / cost::COPIED_BYTES_PER_STEP
}

/// A delivery head, usually small enough to be stored inline in a cache entry.
#[derive(Debug)]
enum Head {
    Inline {
        len: u8,
        bytes: [u8; Head::INLINE_MAX],
    },
    Heap(Box<[u8]>),
}

impl Head {
    const INLINE_MAX: usize = 30;

    fn new(content: &[u8]) -> Head {
        match u8::try_from(content.len()) {
            Ok(len) if content.len() <= Head::INLINE_MAX => {
                let mut bytes = [0; Head::INLINE_MAX];
                bytes[..content.len()].copy_from_slice(content);
                Head::Inline { len, bytes }
            }
            _ => Head::Heap(content.into()),
        }
    }

    #[inline]
    fn as_slice(&self) -> &[u8] {
        match self {
            Head::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Head::Heap(bytes) => bytes,
        }
    }
}
