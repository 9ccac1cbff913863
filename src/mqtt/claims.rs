//! Who has a client id, the beginning and the end of sessions, and wills. *Per connection.*
//!
//! Invariant: a will is published once, by the session store, unless its client has said goodbye or
//! has come back within the delay, or a server that is cut off has published it (`wills`).

use super::agents::SILENCE_MAX;
use super::recency::Late;
use super::records::{Added, Claim, Content, Join, News, Note, Record, SessionSettings, Will};
use super::session::{Kept, Session};
use super::wills::stamped_headers;
use super::{Io, Key, SECOND, SessionStore, state_of};
use std::collections::{BTreeSet, VecDeque};
use std::hash::BuildHasher;
use trunkline_base::budget::price;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::Rest;
use trunkline_protocols::protocol::mqtt::Reason;

/// A connection whose channel or session store has ended counts as lost after this time.
const RENEWAL_WAIT: u64 = 30 * SECOND;

/// How a claim has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// It may be answered later (`takeovers`).
    New,
    /// It has waited already.
    Deferred,
    /// A server that was cut off has accepted its connection at this time. Requests may follow it,
    /// so it cannot wait.
    Late(u64),
}

/// The connections whose wills were lately published or cancelled. A farewell can still come from
/// one, after a takeover or again on a new channel.
#[derive(Debug, Default)]
pub(super) struct Mourned {
    tokens: BTreeSet<u64>,
    /// The tokens with the times of their insertion, the oldest first.
    order: VecDeque<(u64, u64)>,
}

impl Mourned {
    const KEPT_FOR: u64 = 10 * RENEWAL_WAIT;
    const COUNT_MAX: usize = 1 << 17;

    /// Returns whether the token is new.
    pub(super) fn insert(&mut self, token: u64, wall: u64) -> bool {
        let is_new = self.tokens.insert(token);
        self.order.extend(is_new.then_some((token, wall)));
        while let Some(&(oldest, at)) = self.order.front()
            && (wall.saturating_sub(at) > Self::KEPT_FOR || self.order.len() > Self::COUNT_MAX)
        {
            self.order.pop_front();
            self.tokens.remove(&oldest);
        }
        is_new
    }
}

impl SessionStore {
    pub(super) fn with_id(&self, id: &[u8]) -> Option<Key> {
        let hash = self.hasher.hash_bytes(id);
        self.by_id.find(hash, |key| *self.sessions[key].id == *id)
    }

    /// The session that a connection holds.
    #[inline]
    pub(super) fn held_by(&self, token: u64) -> Option<Key> {
        let hash = self.hasher.hash_one(token);
        self.by_token
            .find(hash, |key| self.sessions[key].token == token)
    }

    pub(super) fn insert(&mut self, session: Session) -> Key {
        let (hash, number) = (
            self.hasher.hash_bytes(&session.id),
            session.kept.as_ref().map(|it| it.number),
        );
        let key = self.sessions.insert(session);
        self.by_id.insert(hash, key);
        self.by_number.extend(number.map(|number| (number, key)));
        key
    }

    /// A new session. A persistent one must be saved.
    pub(super) fn begin(&mut self, id: &[u8], is_persistent: bool, io: &Io<'_>) -> Key {
        let key = self.insert(Session {
            id: id.into(),
            ..Session::default()
        });
        if is_persistent {
            self.keep(key, false, io);
        }
        key
    }

    /// Gives a session a place in the log. It must be saved.
    pub(super) fn keep(&mut self, key: Key, is_transient: bool, io: &Io<'_>) {
        self.last_number += 1;
        let kept = Kept {
            number: self.last_number,
            is_transient,
            next: io.log.next_sequence(),
            ..Kept::default()
        };
        let before = self.sessions[key].kept.replace(Box::new(kept));
        assert!(before.is_none(), "a session has one state");
        self.by_number.insert(self.last_number, key);
    }

    /// Grants or refuses a claim. A further store gets the first one's grant as `join`.
    pub(super) fn claim(
        &mut self,
        agent: u64,
        mut claim: Claim<'_>,
        join: Option<&Join<'_>>,
        how: Arrival,
        io: &mut Io<'_>,
    ) {
        claim
            .will
            .take_if(|will| !self.place.owns(will.content.subject));
        io.log.meter.count(price::SESSION);
        let (handle, is_persistent) = (claim.handle, claim.terms.expiry_seconds > 0);
        let mut known = self.with_id(claim.id);
        let is_same = known.is_some_and(|key| self.sessions[key].token == claim.token);
        let is_kept = known.is_some_and(|key| self.sessions[key].kept.is_some());
        let (claimed_at, is_late) = match how {
            Arrival::Late(since) => (since, true),
            _ if claim.is_renewal => (0, false),
            _ => (io.time.wall, false),
        };
        // Its dismissal may have been lost with a channel.
        let is_displaced = claim.is_renewal && (known.is_some() || is_persistent)
            || is_late && known.is_some_and(|key| self.sessions[key].stamp.claimed_at > claimed_at)
            || self.mourned.tokens.contains(&claim.token);
        let refusal = if claim.id.is_empty() || claim.id.contains(&0) {
            Some(Reason::INVALID_CLIENT_ID)
        } else if !is_same && is_displaced {
            // Without a session, no other connection has the id: the stream may have been deleted.
            Some(known.map_or(Reason::UNAVAILABLE, |_| Reason::TAKEN_OVER))
        } else if is_persistent && !is_kept && !io.may_grow {
            self.warn("has no room for a new MQTT session".to_owned());
            Some(Reason::QUOTA_EXCEEDED)
        } else {
            None
        };
        if let Some(Reason(reason)) = refusal {
            return self.tell_agent(agent, &News::Dismissed { handle, reason });
        } else if let Some(news) = join.and_then(|join| self.refuse_join(known, &claim, join)) {
            return self.tell_agent(agent, &news);
        }
        if let Some(key) = known.filter(|_| !is_same) {
            if how == Arrival::New && self.defer(key, agent, (&claim, join), io.time.now) {
                return;
            } else if is_late {
                self.expect_local_will(key, io);
            }
            let reason = Reason::TAKEN_OVER.0;
            self.tell(key, |handle| News::Dismissed { handle, reason });
            let session = &self.sessions[key];
            let goes_on = is_kept && !claim.is_clean_start && session.terms.expiry_seconds > 0;
            if !goes_on {
                self.end(key, io);
                known = None;
            } else if session.will().is_some_and(|will| will.delay_seconds == 0) {
                self.publish_will_of(key, io);
            } else if session.will.is_some() {
                self.mourned.insert(session.token, io.time.wall);
            }
        }
        let stamp = match join {
            _ if is_same => None,
            Some(join) => Some(join.stamp),
            None => Some(self.new_stamp(known, claimed_at, io)),
        };
        let key = known.unwrap_or_else(|| self.begin(claim.id, is_persistent, io));
        self.detach(key);
        let held = Note::Held {
            id: claim.id,
            token: claim.token,
            terms: claim.terms,
            left_at: 0,
            will: claim.will,
        };
        let is_unchanged = is_same && self.sessions[key].is_held();
        match known {
            Some(_) if is_unchanged => {}
            Some(_) => {
                self.note(key, held);
                stamp.into_iter().for_each(|it| self.note_stamp(key, it));
            }
            None => {
                self.sessions[key].stamp = stamp.expect("it is another connection");
                self.sessions[key].apply(&held);
                self.save(key, &mut io.log);
            }
        }
        if let Some(join) = join {
            self.set_subscriptions(key, join.subscriptions, io);
        }
        // A connection claims again if its channel has ended before the answer.
        let session = &mut self.sessions[key];
        session.is_new = known.is_none() || is_same && session.is_new && !claim.is_renewal;
        session.outbox_bytes_max = claim.outbox_bytes_max;
        let has_session = !session.is_new;
        let walks = session.flow.as_ref().map_or(0, |flow| flow.walks.len());
        self.attach(key, (agent, handle));
        for shared in self.partners(key).collect::<Vec<_>>() {
            self.greet_peers(shared, io);
        }
        let (mut subscriptions, mut accepted) = (Vec::new(), Vec::new());
        let grant = Added(self.pause(key, &mut accepted, io.time.now));
        let kept = self.sessions[key]
            .kept
            .iter()
            .filter(|_| !claim.is_renewal && join.is_none());
        for (subscription, _) in kept.flat_map(|kept| kept.subscriptions()) {
            subscription.write(&mut subscriptions);
        }
        let granted = News::Granted {
            handle,
            store_id: self.id,
            has_session,
            walks: u32::try_from(walks).expect("they have a limit"),
            subscriptions: &subscriptions,
            can_queue: Added(true),
            grant,
        };
        self.tell_agent(agent, &granted);
    }

    fn attach(&mut self, key: Key, address: (u64, u64)) {
        let session = &mut self.sessions[key];
        session.address = Some(address);
        self.by_token
            .insert(self.hasher.hash_one(session.token), key);
        let agent = self.agents.get_mut(&address.0);
        agent.expect("it has sent the claim").sessions.insert(key);
        if let Some(flow) = &mut session.flow {
            (flow.unsent, flow.is_reminding) = (flow.in_flight.len(), false);
        }
        self.wake_with_groups(key);
    }

    /// Forgets the connection of a session, and what was for that connection only.
    fn detach(&mut self, key: Key) {
        self.set_due(key, None);
        self.guests.remove_all_of(key);
        self.leases.forget_connection(key);
        self.lagging.remove(&key);
        let session = &mut self.sessions[key];
        self.by_token
            .remove(self.hasher.hash_one(session.token), key);
        if let Some(agent) = session
            .address
            .take()
            .and_then(|(id, _)| self.agents.get_mut(&id))
        {
            agent.sessions.remove(&key);
        }
        if let Some(flow) = &mut session.flow {
            // A client that resumes its session need not subscribe again.
            flow.walks.retain(|walk| walk.next.is_some());
            (flow.walks.iter_mut()).for_each(|walk| walk.is_inherited = true);
            (flow.unmarked_bytes, flow.awaits_drain) = (0, false);
        }
    }

    pub(super) fn await_renewal(&mut self, key: Key, time: Moment) {
        self.detach(key);
        self.set_due(key, Some(time.now.nanos() + RENEWAL_WAIT));
    }

    pub(super) fn leave(
        &mut self,
        (token, id): (u64, &[u8]),
        expiry_seconds: u32,
        will: Option<Will<'_>>,
        io: &mut Io<'_>,
    ) {
        if self.withdraw_claim(id, token) {
            return;
        }
        let Some(key) = self.with_id(id) else {
            // The connection may be older than this session store.
            if let Some(will) = will.filter(|_| self.mourned.insert(token, io.time.wall)) {
                self.publish_will(will.content, io);
            }
            return;
        };
        let session = &self.sessions[key];
        if session.token == token && session.is_held() {
            let terms = SessionSettings {
                expiry_seconds,
                ..session.terms
            };
            self.release(key, terms, will, io);
            self.finish_takeover(id, io);
        }
    }

    /// Lets a session go on without its connection, or ends it if it is not persistent.
    fn release(
        &mut self,
        key: Key,
        terms: SessionSettings,
        will: Option<Will<'_>>,
        io: &mut Io<'_>,
    ) {
        io.log.meter.count(price::SESSION);
        self.detach(key);
        let (id, token) = (self.sessions[key].id.clone(), self.sessions[key].token);
        let left_at = io.time.wall.max(1);
        self.note(
            key,
            Note::Held {
                id: &id,
                token,
                terms,
                left_at,
                will,
            },
        );
        if self.sessions[key].kept.is_none() || terms.expiry_seconds == 0 {
            return self.end(key, io);
        }
        self.return_shared(key, false);
        // The messages queued for its shared subscriptions may now go to another session store.
        self.wake_with_groups(key);
        self.review_left(key, io);
    }

    /// Does what is due for a session that is not held, and plans the rest.
    fn review_left(&mut self, key: Key, io: &mut Io<'_>) {
        // After a step backwards, its delays begin anew, and do not grow by the step.
        if let Some(kept) = &mut self.sessions[key].kept {
            kept.left_at = kept.left_at.min(io.time.wall.max(1));
        }
        let has_come = |at: Option<u64>| at.is_some_and(|at| at <= io.time.wall);
        let [will_at, ends_at] = self.sessions[key].ends();
        if has_come(ends_at) {
            return self.end(key, io);
        } else if has_come(will_at) {
            self.publish_will_of(key, io);
            self.save(key, &mut io.log);
        }
        self.plan_end(key, io.time);
    }

    pub(super) fn plan_end(&mut self, key: Key, time: Moment) {
        let date = self.sessions[key].ends().into_iter().flatten().min();
        self.set_due(key, date.map(|date| time.when(date).nanos().max(1)));
    }

    /// Ends a session for good. A will that it still has is published.
    pub(super) fn end(&mut self, key: Key, io: &mut Io<'_>) {
        self.detach(key);
        self.return_shared(key, true);
        self.unsubscribe_all(key, io);
        self.publish_will_of(key, io);
        let session = self.sessions.remove(key).expect("it ends once");
        self.by_id.remove(self.hasher.hash_bytes(&session.id), key);
        session.in_flight().for_each(|sent| self.let_go_of(sent));
        if let Some(kept) = session.kept {
            self.queued -= kept.queue.len() as u64;
            self.let_go_later(kept.queue);
            self.let_go_later(kept.returned);
            self.by_number.remove(&kept.number);
            self.notes.remove(&kept.number);
            io.log.remove_state(&state_of(kept.number));
        }
    }

    fn publish_will_of(&mut self, key: Key, io: &mut Io<'_>) {
        let will = self.sessions[key].will.take();
        if let Some(will) = will.as_deref().and_then(|mut bytes| Will::read(&mut bytes)) {
            self.mourned.insert(self.sessions[key].token, io.time.wall);
            self.publish_will(will.content, io);
        }
    }

    pub(super) fn publish_will(&mut self, content: Content<'_>, io: &mut Io<'_>) {
        let headers = &*stamped_headers(content, io.time.wall);
        let (will, next) = (Content { headers, ..content }, io.log.next_sequence());
        self.inject(b"", will, false, io);
        if io.log.next_sequence() == next {
            self.retain_refused_will(will, io);
        }
    }

    pub(super) fn set_due(&mut self, key: Key, at: Option<u64>) {
        let before = std::mem::replace(&mut self.sessions[key].due, at.unwrap_or(0));
        if before != 0 {
            self.due.remove(&(before, key));
        }
        self.due.extend(at.map(|at| (at, key)));
    }

    /// Does one slice of what sessions have planned.
    pub(super) fn run_due(&mut self, io: &mut Io<'_>) -> Rest {
        let slice = io.log.slice();
        while let Some(&(_, key)) = self
            .due
            .first()
            .filter(|(at, _)| *at <= io.time.now.nanos())
        {
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
            io.log.meter.count(price::LOOK_UP);
            self.set_due(key, None);
            let session = &self.sessions[key];
            if session.as_group().is_some() {
                self.review_handover(key, io);
            } else if session.address.is_some() {
                self.remind(key);
            } else if session.is_held() {
                let (terms, will) = (session.terms, session.will.clone());
                let will = will.as_deref().and_then(|mut bytes| Will::read(&mut bytes));
                // The device may have gone on at a server that is cut off. Its later messages
                // count, also from the time that it has taken to notice the silence.
                let waited = RENEWAL_WAIT + 2 * SILENCE_MAX.as_secs() * SECOND;
                self.recency.late = Some(Late::at(io.time.wall.saturating_sub(waited)));
                self.release(key, terms, will, io);
                self.recency.late = None;
            } else {
                self.review_left(key, io);
            }
        }
        Rest::Idle
    }
}
