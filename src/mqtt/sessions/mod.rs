//! The state of one client id. A shared subscription is also stored as a session, which no client
//! owns.
//!
//! A persistent session is stored in the log as a series of change records (`Note`s). Queues are
//! not stored in the log. Startup rebuilds them from the subscriptions, and from the messages after
//! each session's position.
//!
//! | file | contents |
//! |---|---|
//! | `table` | all sessions, and their pending changes for the log |
//! | `ready_queue` | the sessions that can send, and their timers |
//! | `window` | the limit on in-flight messages |
//! | `shared` | the members and the queue of a shared subscription |
//! | `retained_scan` | a subscription's progress through its retained messages |

mod ready_queue;
pub(crate) mod retained_scan;
pub(crate) mod shared;
pub(crate) mod table;
mod window;

use crate::call_context::SECOND;
use crate::store_protocol::layout::packet_id_range;
use crate::store_protocol::records::{
    ADDITION, Addition, NEVER, Note, Record, Retain, Sent, SessionSettings, Stamp, Subscription,
    Will, to_bytes,
};
use retained_scan::RetainedScan;
use shared::HandoverState;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use trunkline_log::{SavedState, Sequence};
use trunkline_protocols::protocol::mqtt::{SubscriptionOptions, topic};

/// After its channel to the store has ended, or the store has restarted, a connection has this long
/// to claim its session again. It is then considered lost.
pub(crate) const RENEWAL_TIMEOUT: u64 = 30 * SECOND;

impl Sent {
    /// Whether this delivery keeps a retained message in the log.
    pub fn pins_message(&self) -> bool {
        !self.is_released && self.retain == Retain::ForSubscription
    }

    /// Whether this delivery keeps a queued message in the log.
    pub fn needs_message(&self) -> bool {
        !self.is_released && self.retain != Retain::ForSubscription
    }
}

/// A session's index in the in-memory table.
pub(crate) type SessionKey = u32;

/// A group name or a pattern.
pub(crate) type Text = Box<[u8]>;

/// Identifies a connection: its agent (its shard's relay to the store), and its handle there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Address {
    pub(crate) agent: u64,
    pub(crate) handle: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Session {
    pub(crate) id: Box<[u8]>,
    /// The token of the connection that owns the session, or last owned it.
    pub(crate) token: u64,
    /// The address of the owning connection. `None` while it is unknown.
    pub(crate) address: Option<Address>,
    pub(crate) settings: SessionSettings,
    pub(crate) will: Option<Box<[u8]>>,
    /// The owning connection's [`crate::records::Claim::outbox_bytes_max`].
    pub(crate) outbox_bytes_max: u32,
    pub(crate) stamp: Stamp,
    /// This store's index, if the connection uses several stores.
    pub(crate) store: Option<u8>,
    /// The connection has not yet asked this store for its messages.
    pub(crate) is_paused: bool,
    /// The deadline of the session's timer in the table, or 0.
    pub(crate) timer_at: u64,
    pub(crate) is_ready: bool,
    /// Whether the owning connection's claim created the session.
    pub(crate) is_new: bool,
    /// The packet identifier of the last delivery. The next delivery gets a different one, so that
    /// a duplicate acknowledgement cannot apply to it.
    last_id: u16,
    pub(crate) outgoing: Option<Box<Outgoing>>,
    /// Present only if the session is in the log: it is persistent, or is clean but has requested a
    /// queue.
    pub(crate) durable: Option<Box<DurableState>>,
    /// The number of the state that holds the will of a session without `durable`.
    will_state: Option<NonZeroU64>,
}

/// A session's outbound delivery state.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    pub(crate) in_flight: VecDeque<Sent>,
    /// Number of messages at the end of `in_flight` that must be resent.
    pub(crate) resend_count: usize,
    pub(crate) is_timed_resend: bool,
    /// The size of each in-flight message that the client has yet to confirm. `bytes` is their sum.
    pub(crate) sizes: BTreeMap<u16, usize>,
    pub(crate) bytes: usize,
    pub(crate) scans: VecDeque<RetainedScan>,
    /// Bytes sent since the last flow-control mark that do not count towards `bytes`: QoS 0 and
    /// resent messages.
    pub(crate) unmarked_bytes: usize,
    pub(crate) awaits_drain: bool,
}

#[derive(Debug, Default)]
pub(crate) struct DurableState {
    pub(crate) number: u64,
    /// When the connection left, in nanoseconds since the Unix epoch. 0 while one owns the session.
    pub(crate) left_at: u64,
    /// Whether the session ends with its connection. Fixed before the session gets a queue.
    is_transient: bool,
    /// Sorted by group and pattern.
    pub(crate) subscriptions: Vec<SubscriptionEntry>,
    pub(crate) replaced: Vec<ReplacedSubscription>,
    /// The session's position: the first sequence that may still be in its queue.
    pub(crate) next: Sequence,
    pub(crate) queue: VecDeque<Sequence>,
    pub(crate) queue_bytes: u64,
    /// The packet identifiers of the client's QoS 2 publishes that await `PUBREL`.
    pub(crate) accepted: BTreeSet<u16>,
    /// A shared subscription's messages that a member did not acknowledge. They are sent before the
    /// queue.
    pub(crate) returned: VecDeque<Sequence>,
    /// A client's shared subscriptions, or a shared subscription's members.
    pub(crate) partners: VecDeque<SessionKey>,
    handover: Option<Box<HandoverState>>,
}

/// One subscription of a session in the log.
#[derive(Clone, Debug)]
pub(crate) struct SubscriptionEntry {
    /// The name of a shared subscription, or empty.
    pub(crate) group: Text,
    pub(crate) pattern: Text,
    pub(crate) subscribed: Subscribed,
}

impl SubscriptionEntry {
    /// The group and the pattern, which identify the subscription within its session.
    pub(crate) fn filter(&self) -> (&[u8], &[u8]) {
        (&self.group, &self.pattern)
    }

    pub(crate) fn has_queue(&self) -> bool {
        self.subscribed.has_queue(&self.group)
    }

    pub(crate) fn to_subscription(&self) -> Subscription<'_> {
        self.subscribed.to_subscription(&self.group, &self.pattern)
    }
}

/// A subscription that was replaced by a QoS 0 one while the queue may still hold its messages.
#[derive(Debug)]
pub(crate) struct ReplacedSubscription {
    pub(crate) pattern: Text,
    subscribed: Subscribed,
    /// The first sequence that the subscription did not receive.
    pub(crate) end: Sequence,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Subscribed {
    pub(crate) options: SubscriptionOptions,
    pub(crate) identifier: u32,
    /// The first sequence that the subscription receives.
    pub(crate) since: Sequence,
}

impl Subscribed {
    pub(crate) fn from_subscription(
        subscription: &Subscription<'_>,
        since: Sequence,
    ) -> Subscribed {
        Subscribed {
            options: SubscriptionOptions(subscription.options),
            identifier: subscription.identifier,
            since,
        }
    }

    pub(crate) fn to_subscription<'a>(
        self,
        group: &'a [u8],
        pattern: &'a [u8],
    ) -> Subscription<'a> {
        Subscription {
            group,
            pattern,
            options: self.options.0,
            identifier: self.identifier,
        }
    }

    /// Whether messages are queued for this subscription, given that its session is in the log.
    pub(crate) fn has_queue(&self, group: &[u8]) -> bool {
        self.options.qos() > 0 || !group.is_empty() && self.options.requests_queue()
    }
}

impl Session {
    /// Rebuilds a session from its saved state. Returns `None` if that cannot be parsed.
    pub(crate) fn read(number: u64, saved: &SavedState) -> Option<Session> {
        let mut session = Session::default();
        session.durable.get_or_insert_default().number = number;
        for value in std::iter::once(&saved.value).chain(&saved.changes) {
            let mut notes = value.as_slice();
            while !notes.is_empty() {
                session.apply(&Note::read(&mut notes)?);
            }
        }

        let is_transient = session.settings.expiry_seconds == 0;
        session.durable.get_or_insert_default().is_transient = is_transient;
        (!session.id.is_empty()).then_some(session)
    }

    /// Turns a session that was read from the log back into a clean one without a queue, if only
    /// its will was saved. Only such a state lacks a position.
    pub(crate) fn restore_if_unqueued(&mut self, saved: &SavedState) {
        let is_clean = self.settings.expiry_seconds == 0 && self.will.is_some();
        if is_clean
            && saved.changes.is_empty()
            && let Some(durable) = &self.durable
            && durable.next == 0
            && durable.subscriptions.is_empty()
        {
            self.will_state = NonZeroU64::new(durable.number);
            self.durable = None;
            // A clean session is never resumed, so a repeated claim must not report one.
            self.is_new = true;
        }
    }

    /// Returns the group name and the pattern, if this is a shared subscription.
    pub(crate) fn as_group(&self) -> Option<(&[u8], &[u8])> {
        let name = self.id.strip_prefix(b"\0")?;
        let space = memchr::memchr(b' ', name)?;
        Some((&name[..space], &name[space + 1..]))
    }

    pub(crate) fn will(&self) -> Option<Will<'_>> {
        Will::read(&mut self.will.as_deref()?)
    }

    /// Whether a connection owns the session, as far as the session store knows.
    pub(crate) fn is_owned(&self) -> bool {
        self.durable
            .as_ref()
            .is_none_or(|durable| durable.left_at == 0)
    }

    /// When an offline session's will is due, in nanoseconds since the Unix epoch.
    pub(crate) fn will_due_at(&self) -> Option<u64> {
        Some(self.after_leaving(self.will()?.delay_seconds))
    }

    /// When an offline session expires, in nanoseconds since the Unix epoch.
    pub(crate) fn expires_at(&self) -> Option<u64> {
        let seconds = self.settings.expiry_seconds;
        (seconds != NEVER).then(|| self.after_leaving(seconds))
    }

    fn after_leaving(&self, seconds: u32) -> u64 {
        let left_at = self.durable.as_ref().map_or(0, |durable| durable.left_at);
        left_at.saturating_add(u64::from(seconds) * SECOND)
    }

    /// The subscriptions in the log. A session that is not in the log has none.
    pub(crate) fn subscriptions(&self) -> &[SubscriptionEntry] {
        self.durable
            .as_ref()
            .map_or(&[], |durable| &durable.subscriptions)
    }

    /// Looks up a subscription in the log.
    pub(crate) fn subscribed(&self, group: &[u8], pattern: &[u8]) -> Option<Subscribed> {
        let durable = self.durable.as_ref()?;
        let index = durable.find(group, pattern).ok()?;
        Some(durable.subscriptions[index].subscribed)
    }

    /// Serializes the subscriptions in the log as a series of [`Subscription`] records.
    pub(crate) fn write_subscriptions(&self, out: &mut Vec<u8>) {
        for entry in self.subscriptions() {
            entry.to_subscription().write(out);
        }
    }

    /// The pending scans for retained messages, oldest first.
    pub(crate) fn scans(&self) -> impl Iterator<Item = &RetainedScan> {
        self.outgoing.iter().flat_map(|outgoing| &outgoing.scans)
    }

    pub(crate) fn scan_count(&self) -> usize {
        self.outgoing
            .as_ref()
            .map_or(0, |outgoing| outgoing.scans.len())
    }

    pub(crate) fn in_flight(&self) -> impl Iterator<Item = &Sent> {
        self.outgoing
            .iter()
            .flat_map(|outgoing| &outgoing.in_flight)
    }

    pub(crate) fn apply(&mut self, note: &Note<'_>) {
        match *note {
            Note::Held {
                id,
                token,
                settings,
                left_at,
                will,
            } => {
                self.id = id.into();
                self.token = token;
                self.settings = settings;
                self.will = will.as_ref().map(to_bytes);
                if let Some(durable) = &mut self.durable {
                    durable.left_at = left_at;
                }
            }
            Note::Sent { sent } => {
                let outgoing = self.outgoing.get_or_insert_default();
                outgoing.in_flight.push_back(sent);
                outgoing.sizes.insert(sent.id, 0);
                self.last_id = sent.id;
            }
            Note::Released { id } | Note::Done { id } => {
                let outgoing = self.outgoing.get_or_insert_default();
                let Some(index) = outgoing.in_flight.iter().position(|sent| sent.id == id) else {
                    return;
                };

                outgoing.bytes -= outgoing.sizes.insert(id, 0).unwrap_or(0);
                outgoing.in_flight[index].is_released = true;
                if matches!(note, Note::Done { .. }) {
                    outgoing.sizes.remove(&id);
                    outgoing.resend_count -=
                        usize::from(index >= outgoing.in_flight.len() - outgoing.resend_count);
                    outgoing.in_flight.remove(index);
                }
            }
            // An `Addition` is a newer kind of change, which is stored as an unsubscription that
            // earlier versions ignore.
            Note::Unsubscribed { group, mut pattern } if group == ADDITION => {
                // An unknown addition from a later version is ignored.
                match Addition::read(&mut pattern) {
                    Some(Addition::Stamped { stamp }) => self.stamp = stamp,
                    Some(addition) => self.outgoing.get_or_insert_default().apply(&addition),
                    None => {}
                }
            }
            _ => {
                if let Some(durable) = &mut self.durable {
                    durable.apply(note);
                }
            }
        }
    }

    /// Serializes the full state of a session as `Note` change records. Without `durable`, that is
    /// only its connection and will.
    pub(crate) fn snapshot(&self) -> Vec<u8> {
        let mut state = Vec::new();
        let held_note = Note::Held {
            id: &self.id,
            token: self.token,
            settings: self.settings,
            left_at: self.durable.as_ref().map_or(0, |durable| durable.left_at),
            will: self.will(),
        };

        held_note.write(&mut state);
        let stamped = Addition::Stamped { stamp: self.stamp };
        let Some(durable) = &self.durable else {
            write_addition(&stamped, &mut state);
            return state;
        };
        Note::Passed { next: durable.next }.write(&mut state);

        // A replaced subscription is written as itself, followed by a QoS 0 successor.
        let mut write_subscribed = |subscription: Subscription<'_>, since| {
            Note::Subscribed {
                subscription,
                since,
            }
            .write(&mut state);
        };
        for replaced in &durable.replaced {
            let mut subscription = replaced.subscribed.to_subscription(b"", &replaced.pattern);
            write_subscribed(subscription, replaced.subscribed.since);
            subscription.options = 0;
            write_subscribed(subscription, replaced.end);
        }
        for entry in &durable.subscriptions {
            write_subscribed(entry.to_subscription(), entry.subscribed.since);
        }

        for &sent in self.in_flight() {
            Note::Sent { sent }.write(&mut state);
        }
        for &id in &durable.accepted {
            Note::Accepted { id }.write(&mut state);
        }
        for &sequence in &durable.returned {
            Note::Returned { sequence }.write(&mut state);
        }

        for addition in self.scans().filter_map(RetainedScan::to_addition) {
            write_addition(&addition, &mut state);
        }
        if self.stamp != Stamp::default() {
            write_addition(&stamped, &mut state);
        }
        state
    }

    /// Returns an unused packet identifier. One always exists, because the window is smaller than
    /// the range.
    pub(crate) fn new_id(&self) -> u16 {
        let mut id = self.last_id;
        let id_range = packet_id_range(self.store);
        loop {
            id = id.wrapping_add(1);
            if !id_range.contains(&id) {
                id = *id_range.start();
            }
            if (self.outgoing.as_ref()).is_none_or(|outgoing| !outgoing.sizes.contains_key(&id)) {
                return id;
            }
        }
    }

    fn check_invariants(&self) {
        let Self {
            address,
            outgoing: outgoing_state,
            durable: durable_state,
            will_state,
            // No invariants to check.
            id: _,
            token: _,
            settings: _,
            will: _,
            outbox_bytes_max: _,
            stamp: _,
            store: _,
            is_paused: _,
            timer_at: _,
            is_ready: _,
            is_new: _,
            last_id: _,
        } = self;

        if let Some(outgoing) = outgoing_state {
            assert!(outgoing.resend_count <= outgoing.in_flight.len());
            assert_eq!(outgoing.bytes, outgoing.sizes.values().sum::<usize>());
            assert_eq!(
                outgoing.sizes.len(),
                outgoing.in_flight.len(),
                "packet identifiers in flight differ"
            );
        }

        if let Some(durable) = durable_state {
            assert!(
                durable.queue.iter().is_sorted(),
                "a queue is in the order of the log"
            );
            let filters = durable.subscriptions.iter().map(SubscriptionEntry::filter);
            assert!(
                filters.is_sorted_by(|a, b| a < b),
                "subscriptions are sorted, and differ"
            );
        }

        assert!(
            will_state.is_none() || durable_state.is_none(),
            "a session has one state"
        );
        assert!(address.is_none() || self.is_owned() && self.as_group().is_none());
    }
}

impl DurableState {
    fn find(&self, group: &[u8], pattern: &[u8]) -> Result<usize, usize> {
        self.subscriptions
            .binary_search_by(|entry| entry.filter().cmp(&(group, pattern)))
    }

    /// The subscriptions on whose behalf this message is in the session's own queue.
    pub(crate) fn matching(
        &self,
        subject: &[u8],
        sequence: Sequence,
    ) -> impl Iterator<Item = Subscribed> {
        // The unshared subscriptions sort first, because their group is empty.
        let unshared = self
            .subscriptions
            .iter()
            .take_while(|entry| entry.group.is_empty())
            .map(|entry| (&entry.pattern, entry.subscribed));
        let replaced = self
            .replaced
            .iter()
            .filter(move |old| sequence < old.end)
            .map(|old| (&old.pattern, old.subscribed));

        unshared
            .chain(replaced)
            .filter_map(move |(pattern, subscribed)| {
                let is_eligible = subscribed.since <= sequence && subscribed.options.qos() > 0;
                (is_eligible && topic::matches(pattern, subject)).then_some(subscribed)
            })
    }

    /// Keeps the messages queued before `end` for a subscription that was replaced (MQTT-3.8.4-4).
    fn keep_replaced(&mut self, pattern: &[u8], subscribed: Subscribed, end: Sequence) {
        if end <= subscribed.since.max(self.next) {
            return;
        }

        let replaced = &mut self.replaced;
        match replaced.iter_mut().find(|old| *old.pattern == *pattern) {
            Some(existing) => existing.end = end,
            None => replaced.push(ReplacedSubscription {
                pattern: pattern.into(),
                subscribed,
                end,
            }),
        }
    }

    /// Adds a subscription, or replaces the one with the same group and pattern.
    fn subscribe(&mut self, subscription: &Subscription<'_>, since: Sequence) {
        let Subscription { group, pattern, .. } = *subscription;
        let subscribed = Subscribed::from_subscription(subscription, since);

        match self.find(group, pattern) {
            Ok(index) => {
                let old = std::mem::replace(&mut self.subscriptions[index].subscribed, subscribed);
                if group.is_empty() && old.has_queue(group) && !subscribed.has_queue(group) {
                    self.keep_replaced(pattern, old, since);
                }
            }
            Err(index) => {
                let entry = SubscriptionEntry {
                    group: group.into(),
                    pattern: pattern.into(),
                    subscribed,
                };
                self.subscriptions.insert(index, entry);
            }
        }
    }

    fn apply(&mut self, note: &Note<'_>) {
        match *note {
            Note::Subscribed {
                subscription,
                since,
            } => self.subscribe(&subscription, since),
            Note::Unsubscribed { group, pattern } => {
                if let Ok(index) = self.find(group, pattern) {
                    self.subscriptions.remove(index);
                }
                if group.is_empty() {
                    self.replaced.retain(|old| *old.pattern != *pattern);
                }
            }
            Note::Passed { next } => {
                self.next = next;
                // Inclusive, because the message before `next` has yet to be matched against its
                // subscriptions.
                self.replaced.retain(|old| old.end >= next);
            }
            Note::Accepted { id } => drop(self.accepted.insert(id)),
            Note::Freed { id } => drop(self.accepted.remove(&id)),
            Note::Returned { sequence } => self.returned.push_back(sequence),
            Note::Retaken {} => drop(self.returned.pop_front()),
            Note::Held { .. } | Note::Sent { .. } | Note::Released { .. } | Note::Done { .. } => {}
        }
    }
}

fn write_addition(addition: &Addition<'_>, state: &mut Vec<u8>) {
    let group = ADDITION;
    let pattern = &*to_bytes(addition);
    Note::Unsubscribed { group, pattern }.write(state);
}

/// The session id of a shared subscription. It starts with a null byte, which no client id
/// contains.
pub(crate) fn group_id(group: &[u8], pattern: &[u8]) -> Vec<u8> {
    [b"\0", group, b" ", pattern].concat()
}
