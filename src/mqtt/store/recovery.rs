//! Recovers a session store from its log. *After a restart, and on a new leader.*
//!
//! Recovery reads the sessions' states, and then the index of the queued messages. It reads no
//! message bodies.

use super::SessionStore;
use crate::call_context::Io;
use crate::messages::Removal;
use crate::sessions::{Session, Text};
use crate::store_protocol::stream_schema::{QUEUED, state_number};
use crate::will_tombstones::is_tombstone;
use trunkline_base::budget::cost;
use trunkline_base::subject::Pattern;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::{Filter, SearchResult, Sequence};

/// The progress of a recovery.
#[derive(Debug)]
pub(super) struct Recovery {
    /// The names of the saved states that are still unread.
    pub(super) unread_states: Vec<Box<[u8]>>,
    /// The sequence of the next message to scan. 0 until all states are read.
    pub(super) next_sequence: Sequence,
}

impl SessionStore {
    /// Runs one slice (a bounded amount) of recovery.
    pub(super) fn recover_slice(&mut self, io: &mut Io<'_>) -> SliceStatus {
        let mut recovery = self.recovery.take().expect("recovery is in progress");
        let slice_end = io.log.slice_end();
        while !io.log.meter.has_reached(slice_end)
            && let Some(name) = recovery.unread_states.pop()
        {
            self.load_session(&name, io);
        }

        if recovery.unread_states.is_empty() && recovery.next_sequence == 0 {
            self.join_groups(io);
            recovery.next_sequence = 1;
        }
        let status = if recovery.next_sequence > 0 {
            self.load_queues(&mut recovery.next_sequence, io)
        } else {
            SliceStatus::More
        };
        if status != SliceStatus::Idle {
            self.recovery = Some(recovery);
            return status;
        }

        // The queues are complete. Drop the replaced subscriptions' patterns, and start the timers.
        self.core.leases.inherit(&self.core.partition, io);
        for key in self.core.sessions.keys() {
            for pattern in replaced_patterns(&self.core.sessions[key]) {
                self.core.remove_patterns(key, &pattern, io);
            }
            self.connections
                .schedule_detached(&mut self.core, key, io.time);
        }
        SliceStatus::More
    }

    fn load_session(&mut self, name: &[u8], io: &mut Io<'_>) {
        let number = state_number(name).unwrap_or(0);
        let saved = io.log.states().get(name);
        let session = saved.and_then(|saved| {
            let mut session = Session::read(number, saved)?;
            session.restore_if_unqueued(saved);
            Some(session)
        });
        io.log.meter.count(cost::SESSION);
        self.core.sessions.last_number = self.core.sessions.last_number.max(number);

        let Some(session) =
            session.filter(|read| self.core.sessions.find_by_id(&read.id).is_none())
        else {
            self.core.sessions.has_unreadable = true;
            let text = "has an MQTT session that cannot be read. It keeps the messages that were \
                        queued until now";
            return self.core.output.warn(text);
        };
        if is_tombstone(&session) {
            let wills = &mut self.connections.wills;
            wills.settled.insert(session.token, io.time.wall);
            return wills.tombstones.track(number, io.time.now);
        }
        let Some(durable) = &session.durable else {
            self.core.sessions.insert(session);
            return;
        };

        // Restore the session's references to messages outside its queue.
        let sent = session
            .in_flight()
            .filter(|sent| sent.needs_message())
            .map(|sent| sent.sequence);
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
        let mut patterns = replaced_patterns(&session);
        for entry in &durable.subscriptions {
            if entry.group.is_empty() && entry.has_queue() {
                patterns.push(entry.pattern.clone());
            }
        }
        let key = self.core.sessions.insert(session);
        for pattern in patterns {
            io.log.meter.count(cost::SUBSCRIPTION);
            self.core.add_patterns(key, &pattern, io);
        }
    }

    /// Registers the shared subscriptions of all loaded sessions.
    fn join_groups(&mut self, io: &mut Io<'_>) {
        let core = &mut self.core;
        let subscriptions = &mut self.connections.subscriptions;
        let keys: Vec<_> = core.sessions.by_number.values().copied().collect();
        for key in keys {
            let shared: Vec<_> = core.sessions[key]
                .subscriptions()
                .iter()
                .filter(|entry| !entry.group.is_empty() && entry.has_queue())
                .cloned()
                .collect();
            for entry in shared {
                subscriptions.start_queueing(core, key, &entry.group, &entry.pattern, io);
            }
        }
    }

    /// Rebuilds the sessions' queues from the log, starting at `next_sequence`.
    fn load_queues(&mut self, next_sequence: &mut Sequence, io: &mut Io<'_>) -> SliceStatus {
        let pattern = [QUEUED, b">"].concat();
        let filter = Filter::new(Pattern::new(&pattern));
        let core = &mut self.core;
        let slice_end = io.log.slice_end();
        let mut name = Vec::new();
        while !io.log.meter.has_reached(slice_end) {
            let sequence = match io.log.next(*next_sequence, &filter) {
                SearchResult::Message(sequence) => sequence,
                SearchResult::More(from) => {
                    *next_sequence = from;
                    return SliceStatus::from_search(&io.log);
                }
                SearchResult::End => return SliceStatus::Idle,
            };

            let Some((_, subject, bytes)) = io.log.sizes(sequence).next() else {
                return SliceStatus::Reading;
            };
            *next_sequence = sequence + 1;
            io.log.subject_name(subject, &mut name);
            let subject = &name[QUEUED.len()..];

            let mut recipients = core.patterns.matching(subject, &io.log.meter);
            io.log
                .meter
                .count(cost::STORE_MESSAGE + recipients.len() * cost::LOOKUP);
            recipients.retain(|key| core.sessions.wants(*key, subject, sequence));

            // An unreadable session may want any message, so keep them all.
            if core.sessions.has_unreadable {
                core.messages.acquire(sequence);
            }
            if !recipients.is_empty() {
                core.messages
                    .enqueue(&mut core.sessions, &recipients, sequence, bytes);
            } else if !core.messages.refs.contains_key(&sequence) {
                core.messages.removals.push_back(Removal::Message(sequence));
            }
        }
        SliceStatus::More
    }
}

fn replaced_patterns(session: &Session) -> Vec<Text> {
    let replaced = session.durable.iter().flat_map(|durable| &durable.replaced);
    replaced.map(|old| old.pattern.clone()).collect()
}
