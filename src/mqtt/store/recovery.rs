//! Recovers a session store from its log. *After a restart, and on a new leader.*
//!
//! Recovery reads the sessions' states, and then the index of the queued messages. It reads no
//! message bodies.

use super::SessionStore;
use crate::call_context::Io;
use crate::messages::Removal;
use crate::sessions::{Key, Session, Text};
use crate::store_protocol::stream_schema::{QUEUED, number_in};
use trunkline_base::budget::price;
use trunkline_base::subject::Pattern;
use trunkline_jetstream::stream::Rest;
use trunkline_log::{Filter, Found, Sequence};

impl SessionStore {
    /// Runs one slice (a bounded amount) of recovery.
    pub(super) fn load_some(&mut self, io: &mut Io<'_>) -> Rest {
        let (mut states, mut next) = self.loading.take().expect("recovery is in progress");
        let slice = io.log.slice();
        while !io.log.meter.has_reached(slice)
            && let Some(name) = states.pop()
        {
            self.load_session(&name, io);
        }
        // Sequence 0 means that the scan of the queued messages has not started.
        if states.is_empty() && next == 0 {
            self.join_groups(io);
            next = 1;
        }
        let rest = if next > 0 {
            self.load_queues(&mut next, io)
        } else {
            Rest::More
        };
        if rest != Rest::Idle {
            self.loading = Some((states, next));
            return rest;
        }
        self.core.leases.inherit(&self.core.partition, io);
        let keys: Vec<Key> = self.core.sessions.by_number.values().copied().collect();
        for key in keys {
            for pattern in replaced_in(&self.core.sessions[key]) {
                self.connections
                    .subscriptions
                    .end_queueing(&mut self.core, key, b"", &pattern, io);
            }
            self.connections
                .plan_without_connection(&mut self.core, key, io.time);
        }
        Rest::More
    }

    fn load_session(&mut self, name: &[u8], io: &mut Io<'_>) {
        let number = number_in(name).unwrap_or(0);
        let saved = io.log.states().get(name);
        let session = saved.and_then(|saved| Session::read(number, saved));
        io.log.meter.count(price::SESSION);
        self.core.sessions.last_number = self.core.sessions.last_number.max(number);
        let Some(session) = session.filter(|it| self.core.sessions.with_id(&it.id).is_none())
        else {
            self.core.sessions.has_unreadable = true;
            let text = "has an MQTT session that cannot be read. It keeps the messages that were \
                        queued until now";
            return self.core.output.warn(text.to_owned());
        };
        let durable = session.durable.as_ref().expect("a session read from the log is durable");
        let sent = session
            .in_flight()
            .filter(|it| it.needs_message())
            .map(|it| it.sequence);
        for sequence in sent.chain(durable.returned.iter().copied()) {
            self.core.messages.acquire(sequence);
        }
        for sent in session.in_flight() {
            // The message's shared subscription may have ended, and its number must not be reused.
            self.core.sessions.last_number = self.core.sessions.last_number.max(sent.group);
            if sent.pins_message() {
                self.core.messages.pin(sent.sequence);
            }
        }
        self.connections.subscriptions.count += durable.subscriptions.len() as u64;
        // Replaced subscriptions are registered only until the queues are rebuilt.
        let mut patterns = replaced_in(&session);
        patterns.extend(queued_in(&session, false).into_iter().map(|it| it.1));
        let key = self.core.sessions.insert(session);
        for pattern in patterns {
            io.log.meter.count(price::SUBSCRIPTION);
            self.connections
                .subscriptions
                .begin_queueing(&mut self.core, key, b"", &pattern, io);
        }
    }

    /// Registers the shared subscriptions of all loaded sessions.
    fn join_groups(&mut self, io: &mut Io<'_>) {
        for key in self
            .core
            .sessions
            .by_number
            .values()
            .copied()
            .collect::<Vec<_>>()
        {
            for (group, pattern) in queued_in(&self.core.sessions[key], true) {
                self.connections.subscriptions.begin_queueing(
                    &mut self.core,
                    key,
                    &group,
                    &pattern,
                    io,
                );
            }
        }
    }

    /// Rebuilds the sessions' queues from the log, starting at `next_sequence`.
    fn load_queues(&mut self, next: &mut Sequence, io: &mut Io<'_>) -> Rest {
        let all = [QUEUED, b">"].concat();
        let filter = Filter::new(Pattern::new(&all));
        let slice = io.log.slice();
        let mut name = Vec::new();
        while !io.log.meter.has_reached(slice) {
            let sequence = match io.log.next(*next, &filter) {
                Found::Message(sequence) => sequence,
                Found::More(from) => {
                    *next = from;
                    return Rest::of_search(&io.log);
                }
                Found::End => return Rest::Idle,
            };
            let Some((_, subject, bytes)) = io.log.sizes(sequence).next() else {
                return Rest::Reading;
            };
            *next = sequence + 1;
            io.log.subject_name(subject, &mut name);
            let subject = &name[QUEUED.len()..];
            let mut takers = self.core.patterns.matching(subject, &io.log.meter);
            io.log
                .meter
                .count(price::STORED + takers.len() * price::LOOK_UP);
            takers.retain(|key| self.core.sessions.wants(*key, subject, sequence));
            // An unreadable session may want any message, so keep them all.
            if self.core.sessions.has_unreadable {
                self.core.messages.acquire(sequence);
            }
            if !takers.is_empty() {
                self.core
                    .messages
                    .enqueue(&mut self.core.sessions, &takers, sequence, bytes);
            } else if !self.core.messages.needed.contains_key(&sequence) {
                self.core
                    .messages
                    .removals
                    .push_back(Removal::Message(sequence));
            }
        }
        Rest::More
    }
}

fn replaced_in(session: &Session) -> Vec<Text> {
    let all = session.durable.iter().flat_map(|durable| &durable.replaced);
    all.map(|(pattern, ..)| pattern.clone()).collect()
}

/// The group and pattern of each subscription with a queue. `are_shared` selects shared or unshared
/// ones.
fn queued_in(session: &Session, are_shared: bool) -> Vec<(Text, Text)> {
    let all = session
        .durable
        .iter()
        .flat_map(|durable| &durable.subscriptions);
    let wanted =
        all.filter(|(group, _, own)| own.has_queue(group) && group.is_empty() != are_shared);
    wanted
        .map(|(group, pattern, _)| (group.clone(), pattern.clone()))
        .collect()
}
