//! A session store gives new stores their sessions, wills and retained messages, and then removes
//! those that have moved. *Once for each spreading.*
//!
//! The giver speaks to each new store as an agent does, over a channel. The first store gives all
//! sessions. Later givers only add wills and unfinished walks to them.
//!
//! Invariants
//! - The giver pauses, so after any fault it gives the same again from the beginning.
//! - A store takes nothing more from a giver that has finished once.

use super::channel::{Channel, Frame, Kind, generation_of, gifts_subject, store_of_generation};
use super::delivering::Loaded;
use super::records::{Addition, Content, Heir, Note, Record, Request, Standing};
use super::session::Session;
use super::storing::Removal;
use super::walking::Walk;
use super::{Io, Key, RETAINED, SessionStore};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::subject::{Pattern, Subject, has_white_space};
use trunkline_configuration::config::mqtt::SESSION_STORES_MAX;
use trunkline_jetstream::stream::Rest;
use trunkline_log::{Filter, Found, Lookup, Sequence};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// The giver begins again if a new store is silent for so long.
const SILENCE_MAX: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Giving {
    /// One for each new store, in their order.
    receivers: Vec<Receiver>,
    sessions: Vec<Key>,
    /// The next retained message. `None` when all is pushed.
    next: Option<Sequence>,
    has_failed: bool,
}

#[derive(Debug)]
struct Receiver {
    channel: Channel,
    is_asked: bool,
    is_open: bool,
    heard_at: Now,
}

impl Giving {
    fn receiver(&mut self, index: u8) -> Option<&mut Receiver> {
        let mut all = self.receivers.iter_mut();
        all.find(|it| store_of_generation(it.channel.generation) == index)
    }
}

fn all_retained() -> Filter {
    Filter::new(Pattern::new(&[RETAINED, b">"].concat()))
}

impl SessionStore {
    pub(super) fn begin_giving(&mut self, io: &Io<'_>) {
        let Standing { count, target, .. } = self.place.standing;
        self.givings += 1;
        let receiver = |index| Receiver {
            channel: Channel::new(self.leases.witness, generation_of(self.givings, index)),
            is_asked: false,
            is_open: false,
            heard_at: io.time.now,
        };
        io.log.meter.count(self.sessions.len());
        self.place.giving = Some(Giving {
            receivers: (count..target).map(receiver).collect(),
            sessions: self.keys(),
            next: Some(1),
            has_failed: false,
        });
    }

    /// Takes the frame with which a new store answers. [`SessionStore::run`] must follow.
    pub fn take_from_receiver(&mut self, bytes: &[u8], now: Now) {
        let (Some(giving), Some(frame)) = (&mut self.place.giving, Frame::read(bytes)) else {
            return;
        };
        let receiver = giving.receiver(store_of_generation(frame.generation));
        let Some(own) = receiver.filter(|it| it.channel.generation == frame.generation) else {
            return;
        };
        if frame.kind != Kind::Data || !own.channel.receive(&frame) {
            giving.has_failed = true;
            return;
        }
        (own.is_open, own.heard_at) = (true, now);
        let mut input = own.channel.lend_input();
        while input.next_record().is_some() {}
        own.channel.give_back(input);
    }

    /// Does one slice of the giving. With `is_repeat`, each new store gets a frame.
    pub(super) fn give_some(&mut self, is_repeat: bool, io: &mut Io<'_>) -> Rest {
        let mut giving = self.place.giving.take().expect("the caller has looked");
        let is_silent = |it: &Receiver| io.time.now.since(it.heard_at) > SILENCE_MAX;
        if is_repeat && (giving.has_failed || giving.receivers.iter().any(is_silent)) {
            self.begin_giving(io);
            return Rest::More;
        }
        let (slice, filter, mut rest) = (io.log.slice(), all_retained(), Rest::Idle);
        while let Some(from) = giving.next
            && rest == Rest::Idle
            && !giving.receivers.iter().any(|it| it.channel.is_congested())
        {
            io.log.meter.count(price::STORED);
            if io.log.meter.has_reached(slice) {
                rest = Rest::More;
            } else if let Some(key) = giving.sessions.pop() {
                self.give_session(key, &mut giving, io);
            } else {
                rest = self.give_retained((from, &filter), &mut giving, io);
            }
        }
        for Receiver {
            channel,
            is_asked,
            is_open,
            ..
        } in &mut giving.receivers
        {
            let to = gifts_subject(store_of_generation(channel.generation));
            let mut send = |frame: &[u8]| (io.say)(&io.log, [to.as_bytes(), b"", b"", frame]);
            if *is_open && (is_repeat || channel.has_news()) {
                channel.flush(Kind::Beat, io.payload_max, send);
            } else if !*is_open && (!std::mem::replace(is_asked, true) || is_repeat) {
                send(&channel.signal(Kind::Open));
            }
        }
        self.place.giving = Some(giving);
        rest
    }

    fn give_session(&self, key: Key, giving: &mut Giving, io: &Io<'_>) {
        let (session, from) = (&self.sessions[key], self.place.index);
        let (mut subscriptions, mut walks) = (Vec::new(), Vec::new());
        let kept = session.kept.iter().filter(|_| from == 0);
        for (subscription, _) in kept.flat_map(|kept| kept.subscriptions()) {
            subscription.write(&mut subscriptions);
        }
        let all = session.flow.iter().flat_map(|flow| &flow.walks);
        all.filter_map(Walk::saved)
            .for_each(|it| it.write(&mut walks));
        for Receiver { channel, .. } in &mut giving.receivers {
            let index = store_of_generation(channel.generation);
            let will =
                (session.will()).filter(|it| self.place.heir_of(it.content.subject) == index);
            // A shared subscription begins with its first member.
            if session.as_group().is_some() || from > 0 && will.is_none() && walks.is_empty() {
                continue;
            }
            let heir = Heir {
                id: &session.id,
                token: session.token,
                terms: session.terms,
                left_at: session.kept.as_ref().map(|kept| kept.left_at),
                will,
                stamp: session.stamp,
                subscriptions: &subscriptions,
                walks: &walks,
            };
            let before = channel.end();
            channel.push(&Request::GiveSession { from, heir });
            let bytes = usize::try_from(channel.end() - before).expect("it is in memory");
            io.log.meter.count(price::LOOK_UP + bytes / price::COPIED);
        }
    }

    /// Gives the next retained message, if it moves. Replaced ones come too, in their order.
    fn give_retained(
        &self,
        (next, filter): (Sequence, &Filter),
        giving: &mut Giving,
        io: &mut Io<'_>,
    ) -> Rest {
        let (from, wall) = (self.place.index, io.time.wall);
        let sequence = match io.log.next(next, filter) {
            Found::Message(sequence) => sequence,
            Found::More(next) => {
                giving.next = Some(next);
                return Rest::of_search(&io.log);
            }
            Found::End => {
                giving.next = None;
                let channels = giving.receivers.iter_mut().map(|it| &mut it.channel);
                channels.for_each(|it| it.push(&Request::Given { from }));
                return Rest::Idle;
            }
        };
        let message = match io.log.get(sequence) {
            Lookup::Reading => return Rest::Reading,
            Lookup::Ready(stored) => Loaded::of(&stored, wall),
            Lookup::Gone | Lookup::Damaged => None,
        };
        giving.next = Some(sequence + 1);
        let mut bytes = 0;
        if let Some(message) = message.filter(|it| self.place.owns(it.content.subject))
            && let Some(own) = giving.receiver(self.place.heir_of(message.content.subject))
        {
            let content = Content {
                subject: message.content.subject,
                headers: &message.with_time_left(message.content.headers.to_vec()),
                payload: match message.has_expired() {
                    true => b"",
                    false => message.content.payload,
                },
            };
            own.channel.push(&Request::GiveRetained { from, content });
            bytes = content.bytes();
        }
        io.log.meter.count(bytes / price::COPIED);
        Rest::Idle
    }

    fn takes_gifts_of(&self, giver: u8) -> bool {
        self.place.is_receiving()
            && giver < SESSION_STORES_MAX
            && self.place.standing.received & 1 << giver == 0
    }

    pub(super) fn take_session(&mut self, from: u8, heir: &Heir<'_>, io: &mut Io<'_>) {
        if !self.takes_gifts_of(from) || heir.id.is_empty() || heir.id.contains(&0) {
            return;
        }
        io.log.meter.count(price::SESSION);
        // A further store has no stamp of a clean session that has claimed its id there itself.
        let is_it = |own: &Session| own.stamp.birth == heir.stamp.birth || own.token == heir.token;
        let key = match self.with_id(heir.id) {
            Some(key) if is_it(&self.sessions[key]) => key,
            None if from == 0 => self.begin_given(heir, io),
            _ => return,
        };
        let session = &mut self.sessions[key];
        if from > 0 && session.token == heir.token && heir.will.is_some() {
            session.will = heir.will.as_ref().map(super::records::packed);
            // The store of the will knows whether the farewell has come.
            if let (Some(kept), Some(at)) = (&mut session.kept, heir.left_at) {
                kept.left_at = at;
            }
            self.save(key, &mut io.log);
        }
        let mut walks = heir.walks;
        while let Some(Addition::WalkBegun { subscription, .. }) = Addition::read(&mut walks) {
            let mut begun = self.sessions[key].flow.iter().flat_map(|flow| &flow.walks);
            if !begun.any(|walk| *walk.pattern == *subscription.pattern) {
                let (since, next) = (io.log.next_sequence(), 0);
                self.note_addition(
                    key,
                    &Addition::WalkBegun {
                        subscription,
                        since,
                        next,
                    },
                );
            }
        }
    }

    fn begin_given(&mut self, heir: &Heir<'_>, io: &mut Io<'_>) -> Key {
        let key = self.begin(heir.id, heir.left_at.is_some(), io);
        let session = &mut self.sessions[key];
        session.apply(&Note::Held {
            id: heir.id,
            token: heir.token,
            terms: heir.terms,
            left_at: heir.left_at.unwrap_or(0),
            will: heir.will,
        });
        session.stamp = heir.stamp;
        self.save(key, &mut io.log);
        self.set_subscriptions(key, heir.subscriptions, io);
        key
    }

    /// No limit refuses it: the spreading cannot be called off, and the giver frees the same room.
    pub(super) fn take_retained(&mut self, from: u8, content: Content<'_>, io: &mut Io<'_>) {
        let is_valid = Subject::new(content.subject).is_some() && !has_white_space(content.subject);
        if self.takes_gifts_of(from) && is_valid {
            self.retain(content, Envelope::read(content.headers).expiry, io);
            self.recency.given_until = io.log.next_sequence();
        }
    }

    pub(super) fn note_given(&mut self, from: u8, io: &mut Io<'_>) {
        if self.takes_gifts_of(from) {
            self.place.standing.received |= 1 << from;
            self.place.save(&mut io.log);
            self.report(false, io);
        }
    }

    /// Whether a retained message with this subject in the log is at another store by now.
    pub(super) fn has_given(&self, name: &[u8]) -> bool {
        (name.strip_prefix(RETAINED)).is_some_and(|subject| !self.place.owns(subject))
    }

    /// Does one slice of the search for the retained messages that were given away.
    #[inline]
    pub(super) fn sweep_some(&mut self, io: &Io<'_>) -> Rest {
        if self.place.sweep_from.is_none() {
            return Rest::Idle;
        }
        let (filter, slice, mut name) = (all_retained(), io.log.slice(), Vec::new());
        while let Some(from) = self.place.sweep_from {
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
            io.log.meter.count(price::STORED);
            self.place.sweep_from = match io.log.next(from, &filter) {
                Found::Message(sequence) if sequence < self.place.standing.since => {
                    let Some((_, subject, _)) = io.log.sizes(sequence).next() else {
                        return Rest::Reading;
                    };
                    io.log.subject_name(subject, &mut name);
                    if self.has_given(&name) {
                        self.removals.push_back(Removal::Replaced(sequence));
                    }
                    Some(sequence + 1)
                }
                Found::More(from) if from < self.place.standing.since => {
                    self.place.sweep_from = Some(from);
                    return Rest::of_search(&io.log);
                }
                Found::Message(_) | Found::More(_) | Found::End => None,
            };
        }
        Rest::Idle
    }
}
