//! The state of one client id. A shared subscription has such a state too, which no client holds.
//!
//! The log has no queues. A start makes them from the subscriptions, and from the messages that
//! each session has not passed.

use super::Key;
use super::handing_over::Relief;
use super::layout::ids_of;
use super::records::{
    ADDITION, Addition, NEVER, Note, Record, Sent, SessionSettings, Stamp, Subscription, Will,
    packed,
};
use super::walking::Walk;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use trunkline_log::{SavedState, Sequence};
use trunkline_protocols::protocol::mqtt::{SubscriptionOptions, topic};

/// A group or a pattern.
pub(super) type Text = Box<[u8]>;

#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) id: Box<[u8]>,
    /// The token of the connection that holds the session, or has held it last.
    pub(super) token: u64,
    /// The agent of that connection, and its handle there. `None` while neither is known.
    pub(super) address: Option<(u64, u64)>,
    pub(super) terms: SessionSettings,
    pub(super) will: Option<Box<[u8]>>,
    /// [`super::records::Claim::outbox_bytes_max`] of that connection.
    pub(super) outbox_bytes_max: u32,
    pub(super) stamp: Stamp,
    /// The index of this store, if that connection has several.
    pub(super) store: Option<u8>,
    /// That connection has yet to ask this store for its messages.
    pub(super) is_paused: bool,
    /// The time of the session's entry in [`super::SessionStore::due`], or 0.
    pub(super) due: u64,
    pub(super) is_ready: bool,
    /// Whether the session has begun with the claim of that connection.
    pub(super) is_new: bool,
    /// The identifier of the last delivery. The next delivery gets another one, so that a repeated
    /// acknowledgement does not count for it.
    pub(super) last_id: u16,
    pub(super) flow: Option<Box<Flow>>,
    /// The part that only a session in the log has: a persistent one, or a clean one that has asked
    /// for a queue.
    pub(super) kept: Option<Box<Kept>>,
}

/// The messages that are on their way to the client.
#[derive(Debug, Default)]
pub(super) struct Flow {
    pub(super) in_flight: VecDeque<Sent>,
    /// How many messages at the end of `in_flight` are to be sent again.
    pub(super) unsent: usize,
    pub(super) is_reminding: bool,
    /// The bytes of each message in flight that the client has yet to take. `bytes` is their sum.
    pub(super) sizes: BTreeMap<u16, usize>,
    pub(super) bytes: usize,
    pub(super) walks: VecDeque<Walk>,
    /// Bytes since the last mark that `bytes` does not limit: of QoS 0, and repeated ones.
    pub(super) unmarked_bytes: usize,
    pub(super) awaits_drain: bool,
}

#[derive(Debug, Default)]
pub(super) struct Kept {
    pub(super) number: u64,
    pub(super) left_at: u64,
    /// Whether it ends with its connection. This is decided before it has a queue, and stays.
    pub(super) is_transient: bool,
    /// The group, pattern and options of each subscription, sorted by group and pattern.
    pub(super) subscriptions: Vec<(Text, Text, Subscribed)>,
    /// Subscriptions that one of QoS 0 has replaced, while the queue may have their messages: each
    /// with its pattern, and the first sequence that it has not got.
    pub(super) replaced: Vec<(Text, Subscribed, Sequence)>,
    pub(super) next: Sequence,
    pub(super) queue: VecDeque<Sequence>,
    pub(super) queue_bytes: u64,
    pub(super) accepted: BTreeSet<u16>,
    pub(super) returned: VecDeque<Sequence>,
    /// The shared subscriptions of a client, or the members of one.
    pub(super) partners: VecDeque<Key>,
    pub(super) relief: Option<Box<Relief>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Subscribed {
    pub(super) options: SubscriptionOptions,
    pub(super) identifier: u32,
    pub(super) since: Sequence,
}

impl Subscribed {
    pub(super) fn of(subscription: &Subscription<'_>, since: Sequence) -> Subscribed {
        Subscribed {
            options: SubscriptionOptions(subscription.options),
            identifier: subscription.identifier,
            since,
        }
    }

    pub(super) fn to<'a>(self, group: &'a [u8], pattern: &'a [u8]) -> Subscription<'a> {
        Subscription {
            group,
            pattern,
            options: self.options.0,
            identifier: self.identifier,
        }
    }

    /// Whether messages are queued for it, in a session that is in the log.
    pub(super) fn has_queue(&self, group: &[u8]) -> bool {
        self.options.qos() > 0 || !group.is_empty() && self.options.asks_for_queue()
    }
}

/// The id of a shared subscription. That of a client has no null byte.
pub(super) fn group_id(group: &[u8], pattern: &[u8]) -> Vec<u8> {
    [b"\0", group, b" ", pattern].concat()
}

impl Session {
    /// `None` if the state cannot be read.
    pub(super) fn read(number: u64, saved: &SavedState) -> Option<Session> {
        let mut session = Session::default();
        session.kept.get_or_insert_default().number = number;
        for mut notes in std::iter::once(&saved.value)
            .chain(&saved.changes)
            .map(Vec::as_slice)
        {
            while !notes.is_empty() {
                session.apply(&Note::read(&mut notes)?);
            }
        }
        let is_transient = session.terms.expiry_seconds == 0;
        session.kept.get_or_insert_default().is_transient = is_transient;
        (!session.id.is_empty()).then_some(session)
    }

    /// The name and the pattern, if it is a shared subscription.
    pub(super) fn as_group(&self) -> Option<(&[u8], &[u8])> {
        let both = self.id.strip_prefix(b"\0")?;
        let blank = memchr::memchr(b' ', both)?;
        Some((&both[..blank], &both[blank + 1..]))
    }

    pub(super) fn will(&self) -> Option<Will<'_>> {
        Will::read(&mut self.will.as_deref()?)
    }

    /// Whether a connection holds it, as far as the session store knows.
    pub(super) fn is_held(&self) -> bool {
        self.kept.as_ref().is_none_or(|kept| kept.left_at == 0)
    }

    /// When the will of a session that is not held is due, and when the session ends.
    pub(super) fn ends(&self) -> [Option<u64>; 2] {
        let left_at = self.kept.as_ref().map_or(0, |kept| kept.left_at);
        let expiry = Some(self.terms.expiry_seconds).filter(|it| *it != NEVER);
        let delay = self.will().map(|will| will.delay_seconds);
        [delay, expiry].map(|it| Some(left_at.saturating_add(u64::from(it?) * super::SECOND)))
    }

    pub(super) fn in_flight(&self) -> impl Iterator<Item = &Sent> {
        self.flow.iter().flat_map(|flow| &flow.in_flight)
    }

    pub(super) fn apply(&mut self, note: &Note<'_>) {
        match *note {
            Note::Held {
                id,
                token,
                terms,
                left_at,
                will,
            } => {
                (self.id, self.token, self.terms) = (id.into(), token, terms);
                self.will = will.as_ref().map(packed);
                self.kept.iter_mut().for_each(|kept| kept.left_at = left_at);
            }
            Note::Sent { sent } => {
                let flow = self.flow.get_or_insert_default();
                flow.in_flight.push_back(sent);
                flow.sizes.insert(sent.id, 0);
                self.last_id = sent.id;
            }
            Note::Released { id } | Note::Done { id } => {
                let flow = self.flow.get_or_insert_default();
                let Some(place) = flow.in_flight.iter().position(|sent| sent.id == id) else {
                    return;
                };
                flow.bytes -= flow.sizes.insert(id, 0).unwrap_or(0);
                flow.in_flight[place].is_released = true;
                if matches!(note, Note::Done { .. }) {
                    flow.sizes.remove(&id);
                    flow.unsent -= usize::from(place >= flow.in_flight.len() - flow.unsent);
                    flow.in_flight.remove(place);
                }
            }
            Note::Unsubscribed { group, mut pattern } if group == ADDITION => {
                // One of a later version is ignored, as this one is by earlier versions.
                match Addition::read(&mut pattern) {
                    Some(Addition::Stamped { stamp }) => self.stamp = stamp,
                    Some(addition) => self.flow.get_or_insert_default().apply(&addition),
                    None => {}
                }
            }
            _ => self.kept.iter_mut().for_each(|kept| kept.apply(note)),
        }
    }

    /// The whole state of a persistent session, as notes.
    pub(super) fn whole(&self) -> Vec<u8> {
        let mut state = Vec::new();
        let Some(kept) = &self.kept else {
            return state;
        };
        let held = Note::Held {
            id: &self.id,
            token: self.token,
            terms: self.terms,
            left_at: kept.left_at,
            will: self.will(),
        };
        let replaced = kept.replaced.iter().flat_map(|(pattern, own, end)| {
            let subscription = own.to(b"", pattern);
            let successor = Subscription {
                options: 0,
                ..subscription
            };
            [(subscription, own.since), (successor, *end)]
        });
        let subscribed = replaced
            .chain(kept.subscriptions())
            .map(|(subscription, since)| Note::Subscribed {
                subscription,
                since,
            });
        let notes = [held, Note::Passed { next: kept.next }]
            .into_iter()
            .chain(subscribed);
        let notes = notes
            .chain(self.in_flight().map(|&sent| Note::Sent { sent }))
            .chain(kept.accepted.iter().map(|&id| Note::Accepted { id }))
            .chain(
                kept.returned
                    .iter()
                    .map(|&sequence| Note::Returned { sequence }),
            );
        notes.for_each(|note| note.write(&mut state));
        let walks = self.flow.iter().flat_map(|flow| &flow.walks);
        let stamp = Some(self.stamp).filter(|it| *it != Stamp::default());
        let stamped = stamp.map(|stamp| Addition::Stamped { stamp });
        for addition in walks.filter_map(Walk::saved).chain(stamped) {
            let (group, pattern) = (ADDITION, &*packed(&addition));
            Note::Unsubscribed { group, pattern }.write(&mut state);
        }
        state
    }

    /// An identifier that is not in use. There is one, as the window is smaller than their number.
    pub(super) fn new_id(&self) -> u16 {
        let (mut id, own) = (self.last_id, ids_of(self.store));
        loop {
            id = id.wrapping_add(1);
            if !own.contains(&id) {
                id = *own.start();
            }
            if (self.flow.as_ref()).is_none_or(|flow| !flow.sizes.contains_key(&id)) {
                return id;
            }
        }
    }
}

impl Kept {
    pub(super) fn find(&self, group: &[u8], pattern: &[u8]) -> Result<usize, usize> {
        let all = &self.subscriptions;
        all.binary_search_by(|own| (&*own.0, &*own.1).cmp(&(group, pattern)))
    }

    /// The subscriptions, each with the first sequence that it gets.
    pub(super) fn subscriptions(&self) -> impl Iterator<Item = (Subscription<'_>, Sequence)> {
        let all = self.subscriptions.iter();
        all.map(|(group, pattern, own)| (own.to(group, pattern), own.since))
    }

    /// The subscriptions for which this message is in its own queue.
    pub(super) fn wanting(
        &self,
        subject: &[u8],
        sequence: Sequence,
    ) -> impl Iterator<Item = Subscribed> {
        let unshared = self
            .subscriptions
            .iter()
            .take_while(|(group, ..)| group.is_empty());
        let replaced = self
            .replaced
            .iter()
            .filter(move |(.., end)| sequence < *end);
        let all = unshared
            .map(|(_, pattern, own)| (pattern, own))
            .chain(replaced.map(|(pattern, own, _)| (pattern, own)));
        let earlier = all.filter(move |(_, own)| own.since <= sequence && own.options.qos() > 0);
        earlier.filter_map(|(pattern, own)| topic::matches(pattern, subject).then_some(*own))
    }

    /// Keeps what was queued for a subscription before the sequence `end` (MQTT-3.8.4-4).
    fn keep_replaced(&mut self, pattern: &[u8], own: Subscribed, end: Sequence) {
        if end <= own.since.max(self.next) {
            return;
        }
        match self.replaced.iter_mut().find(|it| *it.0 == *pattern) {
            Some(earlier) => earlier.2 = end,
            None => self.replaced.push((pattern.into(), own, end)),
        }
    }

    fn apply(&mut self, note: &Note<'_>) {
        match *note {
            Note::Subscribed {
                subscription,
                since,
            } => {
                let Subscription { group, pattern, .. } = subscription;
                let own = Subscribed::of(&subscription, since);
                match self.find(group, pattern) {
                    Ok(place) => {
                        let before = std::mem::replace(&mut self.subscriptions[place].2, own);
                        if group.is_empty() && before.has_queue(group) && !own.has_queue(group) {
                            self.keep_replaced(pattern, before, since);
                        }
                    }
                    Err(place) => self
                        .subscriptions
                        .insert(place, (group.into(), pattern.into(), own)),
                }
            }
            Note::Unsubscribed { group, pattern } => {
                if let Ok(place) = self.find(group, pattern) {
                    self.subscriptions.remove(place);
                }
                self.replaced
                    .retain(|it| !group.is_empty() || *it.0 != *pattern);
            }
            Note::Passed { next } => {
                self.next = next;
                // The message before `next` is yet to be matched with its subscriptions.
                self.replaced.retain(|(.., end)| *end >= next);
            }
            Note::Accepted { id } => drop(self.accepted.insert(id)),
            Note::Freed { id } => drop(self.accepted.remove(&id)),
            Note::Returned { sequence } => self.returned.push_back(sequence),
            Note::Retaken {} => drop(self.returned.pop_front()),
            Note::Held { .. } | Note::Sent { .. } | Note::Released { .. } | Note::Done { .. } => {}
        }
    }
}
