//! Queued and retained messages on their way to a client. *Hot path.*
//!
//! Invariants
//! - A client gets what it has not acknowledged first, with the same identifiers and in the same
//!   order. The messages of its queue follow in the order of the log.
//! - The identifier of a message is durable before the client sees it, and so is its `PUBREC`
//!   before `PUBREL`. So no message of QoS 2 comes under two identifiers, or after its release.
//! - Retained messages come behind those that were queued before their subscription.

use super::layout::ids_of;
use super::records::{Addition, Content, Delivery, News, Note, Retain, Sent};
use super::session::{Flow, Session, Subscribed};
use super::storing::Removal;
use super::{Io, Key, QUEUED, RETAINED, SECOND, SessionStore};
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::fnv;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::Rest;
use trunkline_log::{Lookup, Sequence, Stored};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::properties::{self, Value};
use trunkline_protocols::protocol::mqtt::topic;

/// Bytes of unacknowledged messages from which on a client gets no further one.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// Bytes of repeated messages, and of retained ones of QoS 0, between two marks.
const UNMARKED_BYTES_MAX: usize = 512 << 10;
/// Neither of these is more than such a part of the connection's outbox.
const OUTBOX_PARTS: usize = 8;
/// Messages that a session sends before the next one has its turn.
const SENT_AT_ONCE: usize = 64;

/// What one attempt to send has led to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    Reading,
    Idle,
}

/// What `Nmqtt-From` has for a client id. Never 0.
pub fn from_of(id: &[u8]) -> u64 {
    fnv::fnv_1a_64(id).max(1)
}

impl Sent {
    /// Whether its message is a retained one, which must stay in the log for it.
    pub fn pins_message(&self) -> bool {
        !self.is_released && self.retain == Retain::ForSubscription
    }

    /// Whether its message is a queued one, which must stay in the log for it.
    pub fn needs_message(&self) -> bool {
        !self.is_released && self.retain != Retain::ForSubscription
    }
}

/// A message that was read from the log.
pub(super) struct Loaded<'a> {
    pub(super) content: Content<'a>,
    pub(super) envelope: Envelope<'a>,
    pub(super) age_seconds: u32,
}

impl<'a> Loaded<'a> {
    pub(super) fn of(stored: &Stored<'a>, wall: u64) -> Option<Loaded<'a>> {
        let subject = stored.subject;
        let content = Content {
            subject: subject
                .strip_prefix(QUEUED)
                .or_else(|| subject.strip_prefix(RETAINED))?,
            headers: stored.headers(),
            payload: stored.payload(),
        };
        let age_seconds =
            u32::try_from(wall.saturating_sub(stored.time) / SECOND).unwrap_or(u32::MAX);
        Some(Loaded {
            content,
            envelope: Envelope::read(content.headers),
            age_seconds,
        })
    }

    pub(super) fn has_expired(&self) -> bool {
        self.envelope
            .expiry
            .is_some_and(|seconds| seconds <= self.age_seconds)
    }

    /// These headers for a store that counts the expiry anew.
    pub(super) fn with_time_left(&self, block: Vec<u8>) -> Vec<u8> {
        let Some(seconds) = self.envelope.expiry else {
            return block;
        };
        let left = seconds.saturating_sub(self.age_seconds).to_string();
        headers::with(&block, "Nmqtt-Expiry", left.as_bytes())
    }

    /// The delivery for these subscriptions together. `None` if there is none.
    fn delivery(
        &self,
        all: impl Iterator<Item = Subscribed>,
        ids: &'a mut Vec<u8>,
    ) -> Option<Delivery<'a>> {
        let (mut qos, mut is_retained) = (None, false);
        for own in all {
            qos = qos.max(Some(own.options.qos()));
            is_retained |= own.options.keeps_retain() && self.envelope.is_retained;
            if own.identifier > 0 {
                properties::put(
                    properties::SUBSCRIPTION_ID,
                    Value::Number(own.identifier),
                    ids,
                );
            }
        }
        Some(Delivery {
            qos: qos?.min(self.envelope.qos),
            is_retained,
            age_seconds: self.age_seconds,
            properties: ids,
            content: self.content,
            ..Delivery::default()
        })
    }
}

impl Session {
    /// `usual`, or less if the outbox of its connection is small.
    fn bytes_max(&self, usual: usize) -> usize {
        (self.outbox_bytes_max as usize / OUTBOX_PARTS).clamp(1, usual)
    }

    fn has_window(&self) -> bool {
        let ids = ids_of(self.store);
        let max = self.terms.in_flight_max.clamp(1, ids.end() - ids.start());
        let is_open = |flow: &Flow| {
            flow.unsent == 0
                && flow.in_flight.len() < max.into()
                && flow.bytes < self.bytes_max(IN_FLIGHT_BYTES_MAX)
        };
        self.address.is_some() && self.flow.as_deref().is_none_or(is_open)
    }

    /// The subscriptions that want a message from the session's own queue, or from that of the
    /// shared subscription `from`. A clean session gets the messages of other session stores than
    /// `store_id` from the router, so that it needs no copies.
    fn subscribed_to(
        &self,
        from: &Session,
        message: &Loaded<'_>,
        (store_id, sequence): (u64, Sequence),
    ) -> Vec<Subscribed> {
        let Some(kept) = &self.kept else {
            return Vec::new();
        };
        let is_own = message.envelope.from == from_of(&self.id);
        match from.as_group() {
            Some((group, pattern)) => kept
                .find(group, pattern)
                .iter()
                .map(|at| kept.subscriptions[*at].2)
                .collect(),
            None => kept
                .wanting(message.content.subject, sequence)
                .filter(|it| !(is_own && it.options.is_no_local()))
                .filter(|it| !it.options.asks_for_queue() || message.envelope.store_id == store_id)
                .collect(),
        }
    }
}

impl SessionStore {
    /// Lets a session send what it can.
    #[inline]
    pub(super) fn wake(&mut self, key: Key) {
        let can_send = |it: &&mut Session| it.address.is_some() || it.id.starts_with(b"\0");
        if let Some(session) = self.sessions.get_mut(key).filter(can_send)
            && !std::mem::replace(&mut session.is_ready, true)
        {
            self.ready.push_back(key);
        }
    }

    pub(super) fn wake_with_groups(&mut self, key: Key) {
        self.wake(key);
        for shared in self.partners(key).collect::<Vec<_>>() {
            self.wake(shared);
        }
    }

    /// Does one slice of the deliveries.
    pub(super) fn deliver_some(&mut self, io: &mut Io<'_>) -> Rest {
        std::mem::take(&mut self.reading)
            .into_iter()
            .for_each(|key| self.wake(key));
        let slice = io.log.slice();
        while !io.log.meter.has_reached(slice)
            && let Some(key) = self.ready.pop_front()
        {
            let Some(session) = self.sessions.get_mut(key) else {
                continue;
            };
            session.is_ready = false;
            let is_group = session.as_group().is_some();
            let mut steps = (0..SENT_AT_ONCE).map_while(|_| {
                io.log.meter.count(price::STORED);
                let has_time = !io.log.meter.has_reached(slice);
                has_time.then(|| {
                    if is_group {
                        self.share_next(key, io)
                    } else {
                        self.send_next(key, io)
                    }
                })
            });
            match steps.find(|step| *step != Step::Done) {
                Some(Step::Reading) => self.reading.push(key),
                Some(_) => {
                    self.rest(key);
                    self.review_lag(key, io);
                }
                None => self.wake(key),
            }
        }
        match (self.ready.is_empty(), self.reading.is_empty()) {
            (false, _) => Rest::More,
            (true, false) => Rest::Reading,
            (true, true) => Rest::Idle,
        }
    }

    /// Frees the memory of a session that can send nothing more for now, and wakes its groups.
    fn rest(&mut self, key: Key) {
        let session = &mut self.sessions[key];
        let is_empty = |flow: &mut Box<Flow>| flow.in_flight.is_empty() && flow.walks.is_empty();
        if session.kept.is_none() {
            session.flow.take_if(is_empty);
        } else if let Some(flow) = session
            .flow
            .as_mut()
            .filter(|flow| flow.in_flight.is_empty())
        {
            flow.in_flight.shrink_to(4);
        }
        if session.has_window() {
            for shared in self.partners(key).collect::<Vec<_>>() {
                self.wake(shared);
            }
        }
    }

    fn send_next(&mut self, key: Key, io: &mut Io<'_>) -> Step {
        if !self.has_credit(key) {
            return Step::Idle;
        }
        let session = &self.sessions[key];
        let flow = session.flow.as_deref();
        if let Some(flow) = flow.filter(|flow| flow.unsent > 0) {
            if flow.awaits_drain {
                return Step::Idle;
            }
            return self.resend(key, flow.in_flight[flow.in_flight.len() - flow.unsent], io);
        }
        let queued = session
            .kept
            .as_ref()
            .and_then(|kept| kept.queue.front().copied());
        let walk = flow.and_then(|flow| flow.walks.front());
        match (queued, walk.map(|walk| walk.subscribed.since)) {
            (_, Some(since)) if queued.is_none_or(|first| first >= since) => self.walk(key, io),
            (Some(sequence), _) if session.has_window() => self.send_queued(key, key, sequence, io),
            _ => Step::Idle,
        }
    }

    /// Gives the next message of a shared subscription to the next member that can take it.
    fn share_next(&mut self, shared: Key, io: &mut Io<'_>) -> Step {
        if let Some(step) = self.hand_over(shared, io) {
            return step;
        }
        let kept = self.sessions[shared]
            .kept
            .as_ref()
            .expect("it is persistent");
        let Some(sequence) = kept
            .returned
            .front()
            .or_else(|| kept.queue.front())
            .copied()
        else {
            return Step::Idle;
        };
        for _ in 0..kept.partners.len() {
            io.log.meter.count(price::NODE);
            let members = &mut self.sessions[shared]
                .kept
                .as_mut()
                .expect("it was")
                .partners;
            let member = members[0];
            members.rotate_left(1);
            let session = &self.sessions[member];
            let is_drained = session.flow.as_ref().is_none_or(|flow| !flow.awaits_drain);
            if session.has_window() && is_drained && self.has_credit(member) {
                return self.send_queued(shared, member, sequence, io);
            }
        }
        Step::Idle
    }

    /// Sends the first message of the session `from` to the client of `to`, or drops it if that
    /// does not want it any more.
    fn send_queued(&mut self, from: Key, to: Key, sequence: Sequence, io: &mut Io<'_>) -> Step {
        let Moment { now, wall } = io.time;
        let message = match io.log.get(sequence) {
            Lookup::Reading => return Step::Reading,
            Lookup::Ready(stored) => Loaded::of(&stored, wall).filter(|it| !it.has_expired()),
            // An operator has removed it, or the log reports damage.
            Lookup::Gone | Lookup::Damaged => None,
        };
        // A start makes the queues from the subjects alone.
        let id = &self.sessions[from].id;
        let message = message.filter(|it| self.addressees(it.content.headers).include(id));
        match self.sessions[from]
            .kept
            .as_ref()
            .is_some_and(|kept| kept.returned.is_empty())
        {
            true => drop(self.dequeue(from)),
            false => self.note(from, Note::Retaken {}),
        }
        let (origin, session, mut ids) = (&self.sessions[from], &self.sessions[to], Vec::new());
        let compared = session
            .kept
            .as_ref()
            .map_or(0, |kept| kept.subscriptions.len());
        let group = origin
            .as_group()
            .map(|(name, _)| name.to_vec())
            .unwrap_or_default();
        let number = origin
            .kept
            .as_ref()
            .filter(|_| from != to)
            .map_or(0, |kept| kept.number);
        let delivery = message.as_ref().and_then(|message| {
            message.delivery(
                session
                    .subscribed_to(origin, message, (self.id, sequence))
                    .into_iter(),
                &mut ids,
            )
        });
        let bytes = match delivery {
            Some(delivery) => {
                let sent = Sent {
                    sequence,
                    retain: match delivery.is_retained {
                        true => Retain::AsPublished,
                        false => Retain::No,
                    },
                    group: number,
                    ..Sent::default()
                };
                let group = &group[..];
                let bytes = self.send(to, sent, Delivery { group, ..delivery }, now);
                if delivery.qos == 0 {
                    self.let_go(sequence);
                    self.count_unmarked(to, bytes);
                }
                bytes
            }
            None => {
                self.let_go(sequence);
                0
            }
        };
        io.log
            .meter
            .count(compared * price::NODE + bytes / price::COPIED);
        Step::Done
    }

    /// Sends a message for the first time. Returns its bytes.
    fn send(&mut self, key: Key, sent: Sent, delivery: Delivery<'_>, now: Now) -> usize {
        let (bytes, qos) = (delivery.content.bytes(), delivery.qos);
        let mut id = 0;
        if qos > 0 {
            id = self.sessions[key].new_id();
            if sent.pins_message() {
                *self.pinned.entry(sent.sequence).or_default() += 1;
            }
            self.note(
                key,
                Note::Sent {
                    sent: Sent { id, qos, ..sent },
                },
            );
            let flow = self.sessions[key].flow.get_or_insert_default();
            flow.sizes.insert(id, bytes);
            flow.bytes += bytes;
            self.plan_reminder(key, now);
        }
        self.tell(key, |handle| News::Deliver {
            handle,
            delivery: Delivery { id, ..delivery },
        });
        bytes
    }

    fn resend(&mut self, key: Key, sent: Sent, io: &mut Io<'_>) -> Step {
        let (Moment { now, wall }, id) = (io.time, sent.id);
        let message = match sent.is_released {
            true => None,
            false => match io.log.get(sent.sequence) {
                Lookup::Reading => return Step::Reading,
                Lookup::Ready(stored) => Loaded::of(&stored, wall),
                Lookup::Gone | Lookup::Damaged => None,
            },
        };
        let flow = self.sessions[key].flow.get_or_insert_default();
        flow.unsent -= 1;
        let is_reminder = flow.is_reminding;
        self.plan_reminder(key, now);
        let Some(message) = message else {
            // The client may have it, and await the release.
            match sent.qos {
                2 => self.note_received(key, id, io),
                _ => self.note_done(key, id, io),
            }
            return Step::Done;
        };
        let origin = self.by_number.get(&sent.group).copied().unwrap_or(key);
        let (origin, mut ids) = (&self.sessions[origin], Vec::new());
        let group = origin
            .as_group()
            .map(|(name, _)| name.to_vec())
            .unwrap_or_default();
        let all = self.sessions[key].subscribed_to(origin, &message, (self.id, Sequence::MAX));
        let first = message
            .delivery(all.into_iter(), &mut ids)
            .unwrap_or_default();
        let delivery = Delivery {
            id,
            qos: sent.qos,
            is_retained: sent.retain != Retain::No,
            is_duplicate: true,
            is_reminder,
            age_seconds: message.age_seconds,
            group: &group,
            properties: first.properties,
            content: message.content,
        };
        self.tell(key, |handle| News::Deliver { handle, delivery });
        let bytes = message.content.bytes();
        io.log.meter.count(bytes / price::COPIED);
        self.count_unmarked(key, bytes);
        Step::Done
    }

    /// Sends the next retained message, or looks for more.
    fn walk(&mut self, key: Key, io: &mut Io<'_>) -> Step {
        let (has_window, Moment { now, wall }) = (self.sessions[key].has_window(), io.time);
        let flow = self.sessions[key].flow.get_or_insert_default();
        let walk = flow.walks.front_mut().expect("the caller has looked");
        let Some((listed, subject)) = walk.found.last().copied() else {
            match walk.search(&io.log) {
                Rest::More => {}
                Rest::Reading => return Step::Reading,
                Rest::Idle => self.end_walk(key),
            }
            return Step::Done;
        };
        if flow.awaits_drain || !has_window && walk.subscribed.options.qos() > 0 {
            return Step::Idle;
        }
        // A message that has replaced the listed one may have passed before the subscription.
        let state = io.log.subject_state(subject);
        let sequence = state.map_or(listed, |state| state.last);
        let stored = match io.log.get(sequence) {
            Lookup::Reading => return Step::Reading,
            // The number of a subject that has ended may be that of another one by now.
            Lookup::Ready(stored) => Some(stored).filter(|it| it.subject.starts_with(RETAINED)),
            Lookup::Gone | Lookup::Damaged => None,
        };
        walk.found.pop();
        let message = stored.and_then(|stored| Loaded::of(&stored, wall));
        let message = message.filter(|it| topic::matches(&walk.pattern, it.content.subject));
        let message = message.filter(|it| self.place.owns(it.content.subject));
        let subscribed = walk.subscribed;
        if walk.next.is_some() {
            self.note_addition(key, &Addition::WalkPassed { next: listed + 1 });
        }
        let Some(message) = message else {
            return Step::Done;
        };
        if message.content.payload.is_empty() || message.has_expired() {
            let name = [RETAINED, message.content.subject].concat();
            self.removals
                .push_back(Removal::Retained(name, sequence + 1));
            return Step::Done;
        }
        let mut ids = Vec::new();
        let delivery = message.delivery(std::iter::once(subscribed), &mut ids);
        let delivery = Delivery {
            is_retained: true,
            ..delivery.expect("it has a subscription")
        };
        let sent = Sent {
            sequence,
            retain: Retain::ForSubscription,
            ..Sent::default()
        };
        let (bytes, qos) = (self.send(key, sent, delivery, now), delivery.qos);
        io.log.meter.count(bytes / price::COPIED);
        if qos == 0 {
            self.count_unmarked(key, bytes);
        }
        Step::Done
    }

    /// Counts sent bytes that the window does not limit. After many, the session waits until its
    /// client has taken them.
    fn count_unmarked(&mut self, key: Key, bytes: usize) {
        let max = self.sessions[key].bytes_max(UNMARKED_BYTES_MAX);
        let flow = self.sessions[key].flow.get_or_insert_default();
        flow.unmarked_bytes += bytes;
        if flow.unmarked_bytes > max {
            (flow.unmarked_bytes, flow.awaits_drain) = (0, true);
            self.tell(key, |handle| News::Mark { handle });
        }
    }

    fn in_flight(&self, key: Key, id: u16, io: &Io<'_>) -> Option<Sent> {
        let flow = self.sessions[key]
            .flow
            .as_ref()
            .filter(|it| it.sizes.contains_key(&id))?;
        let place = flow.in_flight.iter().position(|sent| sent.id == id)?;
        io.log.meter.count(place / 2);
        Some(flow.in_flight[place])
    }

    pub(super) fn note_received(&mut self, key: Key, id: u16, io: &mut Io<'_>) {
        if let Some(sent) = self.in_flight(key, id, io).filter(|sent| !sent.is_released) {
            self.note(key, Note::Released { id });
            self.finish(key, &sent, io.time.now);
        }
        self.tell(key, |handle| News::Release { handle, id });
    }

    pub(super) fn note_done(&mut self, key: Key, id: u16, io: &mut Io<'_>) {
        if let Some(sent) = self.in_flight(key, id, io) {
            self.note(key, Note::Done { id });
            self.finish(key, &sent, io.time.now);
        }
    }

    fn finish(&mut self, key: Key, sent: &Sent, now: Now) {
        self.let_go_of(sent);
        // A client that answers needs no reminder yet. Half of the time is exact enough.
        let session = &self.sessions[key];
        let half = u64::from(session.terms.resend_millis) * 500_000;
        if session.due < now.nanos() + half || session.in_flight().next().is_none() {
            self.set_due(key, None);
            self.plan_reminder(key, now);
        }
        self.wake(key);
    }

    pub(super) fn note_drained(&mut self, key: Key) {
        self.sessions[key]
            .flow
            .iter_mut()
            .for_each(|flow| flow.awaits_drain = false);
        self.wake(key);
    }

    fn plan_reminder(&mut self, key: Key, now: Now) {
        let session = &self.sessions[key];
        let wait = u64::from(session.terms.resend_millis) * 1_000_000;
        if session.due == 0 && wait > 0 && session.in_flight().next().is_some() {
            self.set_due(key, Some(now.nanos() + wait));
        }
    }

    pub(super) fn remind(&mut self, key: Key) {
        if let Some(flow) = self.sessions[key]
            .flow
            .as_mut()
            .filter(|flow| flow.unsent == 0)
        {
            (flow.unsent, flow.is_reminding) = (flow.in_flight.len(), true);
            self.wake(key);
        }
    }

    /// Gives the unacknowledged messages of QoS 1 back to the shared subscriptions of a client that
    /// has left. Unless that `is_for_good`, only to those with another member that is there.
    pub(super) fn return_shared(&mut self, key: Key, is_for_good: bool) {
        let shared = self.sessions[key]
            .in_flight()
            .filter(|it| it.group > 0 && it.qos == 1);
        let shared: Vec<Sent> = shared.filter(|it| it.needs_message()).copied().collect();
        for group in self
            .partners(key)
            .filter(|_| !shared.is_empty())
            .collect::<Vec<_>>()
        {
            let number = self.sessions[group].kept.as_ref().map(|kept| kept.number);
            if is_for_good
                || self
                    .partners(group)
                    .any(|it| self.sessions[it].address.is_some())
            {
                for Sent { id, sequence, .. } in shared.iter().filter(|it| Some(it.group) == number)
                {
                    self.note(key, Note::Done { id: *id });
                    self.note(
                        group,
                        Note::Returned {
                            sequence: *sequence,
                        },
                    );
                }
                self.wake(group);
            }
        }
    }
}
