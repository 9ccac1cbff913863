//! Published messages: retained ones, those for the queues of sessions, and their removal. *Hot
//! path.*
//!
//! Invariants
//! - A message is in the log once, however many queues have it, and goes with the last of them.
//! - Each queue is in the order of the log, and the store counts all its entries.
//! - Of the retained messages of a subject, only the last one counts. An empty one means none. So
//!   a crash before the removal of the others brings nothing back.
//! - A retained message stays while a delivery of it awaits its acknowledgement.

use super::layout::stream_of;
use super::records::{Content, News, Note, Sent};
use super::sharing::GROUPS;
use super::{Io, Key, QUEUED, RETAINED, SessionStore};
use std::collections::VecDeque;
use trunkline_base::budget::price;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_jetstream::stream::Rest;
use trunkline_log::{MESSAGE_BYTES_MAX, NewMessage, Sequence, SubjectState};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::{self, Envelope};
use trunkline_protocols::protocol::mqtt::properties::Properties;
use trunkline_protocols::protocol::mqtt::{Reason, sparkplug};
use trunkline_protocols::protocol::reply::no_responders_headers;

/// The answers to a NATS client whose message is refused.
const NO_ROOM: &str =
    r#"{"error":{"code":503,"err_code":10023,"description":"insufficient resources"}}"#;
const TOO_LARGE: &str = concat!(
    r#"{"error":{"code":400,"err_code":10054,"#,
    r#""description":"message size exceeds maximum allowed"}}"#
);

/// A will of up to this size replaces a retained message although there is no room.
const SMALL_WILL_BYTES_MAX: usize = 4 << 10;

/// All such wills together may have this size, until there is room again.
const WILL_OVERDRAFT_BYTES_MAX: usize = 256 << 10;

/// A message that queues have, or that awaits an acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Needed {
    pub(super) users: u32,
    pub(super) bytes: u32,
}

#[derive(Debug)]
pub(super) enum Removal {
    Message(Sequence),
    /// The messages of this subject before a sequence, up to the first one that is pinned.
    Retained(Vec<u8>, Sequence),
    /// A retained message, unless it is pinned or the last one of a topic that this store has.
    Replaced(Sequence),
    /// The queue of a session that has ended.
    Queue(VecDeque<Sequence>),
}

impl SessionStore {
    /// Stores a message of a client. `id`: see [`super::records::Request::Publish`].
    #[inline]
    pub(super) fn publish(
        &mut self,
        key: Key,
        id: u16,
        reply: &[u8],
        content: Content<'_>,
        io: &mut Io<'_>,
    ) -> Reason {
        let kept = self.sessions[key].kept.as_ref();
        if id != 0 && kept.is_some_and(|kept| kept.accepted.contains(&id)) {
            return Reason::SUCCESS;
        }
        let reason = self.store(content, io);
        if reason == Reason::SUCCESS {
            self.tell_peers(content, io);
        }
        if id != 0 && reason == Reason::SUCCESS {
            self.note(key, Note::Accepted { id });
            self.say_with_reply(as_reply(reply), content);
        }
        reason
    }

    pub(super) fn free_id(&mut self, key: Key, id: u16) -> Reason {
        if !self.sessions[key]
            .kept
            .as_ref()
            .is_some_and(|kept| kept.accepted.contains(&id))
        {
            return Reason::ID_NOT_FOUND;
        }
        self.note(key, Note::Freed { id });
        Reason::SUCCESS
    }

    /// Stores and publishes a will, or the message of a NATS client. That keeps its reply subject,
    /// so streams and services answer for themselves. The session store answers only for what it
    /// stores.
    pub(super) fn inject(
        &mut self,
        reply: &[u8],
        content: Content<'_>,
        is_unheard: bool,
        io: &mut Io<'_>,
    ) {
        let (reply, envelope) = (as_reply(reply), Envelope::read(content.headers));
        let marked = (envelope.qos > 0 || envelope.is_retained)
            .then(|| envelope::stored_by(content.headers, self.id, content.subject))
            .map(|block| match headers::has(&block, GROUPS) {
                // Only a session store says whom a message is for.
                true => headers::with(&block, GROUPS, b""),
                false => block,
            });
        let headers = marked.as_deref().unwrap_or(content.headers);
        let (stored, next) = (Content { headers, ..content }, io.log.next_sequence());
        let refusal = if marked.is_some() && !fits(headers, content.payload, io) {
            self.warn("cannot store a message that its headers take beyond max_payload".to_owned());
            TOO_LARGE
        } else {
            match self.store(stored, io) {
                Reason::SUCCESS => "",
                Reason::INVALID_TOPIC => return,
                _ => NO_ROOM,
            }
        };
        if !refusal.is_empty() {
            // A message whose sender cannot be told still reaches those who are there.
            return match reply {
                b"" => self.say_unstored(content, io),
                _ => self.say(reply, b"", refusal.as_bytes()),
            };
        }
        self.tell_peers(stored, io);
        self.say_with_reply(reply, stored);
        if reply.is_empty() {
            return;
        }
        if envelope.is_retained || io.log.next_sequence() > next {
            let (stream, last) = (stream_of(self.place.index), io.log.state().last);
            let answer = format!(r#"{{"stream":"{stream}","seq":{last}}}"#);
            self.say(reply, b"", answer.as_bytes());
        } else if is_unheard {
            self.say(reply, &no_responders_headers(content.subject), b"");
        }
    }

    /// Publishes a refused message. With the bare headers of QoS 1 or 2, it would count as stored
    /// by a nats-server, and persistent sessions would wait for its copy.
    fn say_unstored(&mut self, content: Content<'_>, io: &Io<'_>) {
        let seems_stored = Envelope::read(content.headers).store_id != 0;
        let marked = seems_stored
            .then(|| headers::with(content.headers, envelope::STORED, b"0"))
            .filter(|block| fits(block, content.payload, io));
        let headers = marked.as_deref().unwrap_or(content.headers);
        self.say(content.subject, headers, content.payload);
    }

    #[inline]
    pub(super) fn store(&mut self, content: Content<'_>, io: &mut Io<'_>) -> Reason {
        let subject = content.subject;
        self.matched_groups.clear();
        if Subject::new(subject).is_none() || has_white_space(subject) {
            return Reason::INVALID_TOPIC;
        }
        let envelope = Envelope::read(content.headers);
        let mut takers = Vec::new();
        if envelope.qos > 0 && !self.patterns.is_empty() {
            takers = self.patterns.matching(subject, &io.log.meter);
            takers.retain(|key| self.takes_messages(*key));
            if subject.starts_with(b"$") {
                takers.retain(|key| self.wants(*key, subject, Sequence::MAX));
            }
            if self.has_peers() && !takers.is_empty() {
                let is_shared = |key: &&Key| self.sessions[**key].id.starts_with(b"\0");
                self.matched_groups.extend(takers.iter().filter(is_shared));
                let addressees = self.addressees(content.headers);
                takers.retain(|key| addressees.include(&self.sessions[*key].id));
            }
        }
        let certificate = sparkplug::certificate_of(subject);
        let is_deletion = envelope.is_retained && content.payload.is_empty();
        let copies = [
            !takers.is_empty(),
            envelope.is_retained && !is_deletion,
            certificate.is_some(),
        ];
        let bytes =
            RETAINED.len() + 2 * subject.len() + content.headers.len() + content.payload.len();
        let growth = (bytes * copies.into_iter().filter(|it| *it).count()) as u64;
        if growth > io.room || bytes > MESSAGE_BYTES_MAX / 2 {
            self.warn(
                "refuses MQTT messages: the disk, the account or the index is full".to_owned(),
            );
            return Reason::QUOTA_EXCEEDED;
        }
        io.room -= growth;
        if envelope.is_retained {
            self.retain(content, envelope.expiry, io);
        }
        if let Some(subject) = &certificate {
            self.retain(Content { subject, ..content }, envelope.expiry, io);
            self.say(subject, envelope::OF_QOS_0, content.payload);
        }
        if !takers.is_empty() {
            let before = io.log.bytes();
            let sequence = self.append(&[QUEUED, subject].concat(), content, envelope.expiry, io);
            self.enqueue(&takers, sequence, io.log.bytes() - before);
            io.log.meter.count(takers.len() * price::NODE);
            takers.into_iter().for_each(|key| self.trim(key));
        }
        Reason::SUCCESS
    }

    /// Whether a message belongs into the queue of a session.
    pub(super) fn wants(&self, key: Key, subject: &[u8], sequence: Sequence) -> bool {
        let kept = self.sessions[key].kept.as_ref();
        kept.is_some_and(|kept| {
            kept.next <= sequence && kept.wanting(subject, sequence).next().is_some()
        })
    }

    /// The device cannot send its will again, so the retained message that the will replaces must
    /// go also without room.
    ///
    /// A small will takes its place, unless too many have done so.
    pub(super) fn retain_refused_will(&mut self, will: Content<'_>, io: &mut Io<'_>) {
        let envelope = Envelope::read(will.headers);
        if !envelope.is_retained || io.log.subject(&[RETAINED, will.subject].concat()).is_none() {
            return;
        }
        let headers = &*envelope::stored_by(will.headers, self.id, will.subject);
        // With QoS 0, other JetStreams get no copy for their queues. The will reaches them live.
        let mut for_peers = headers::with(headers, envelope::QOS, b"0");
        let bytes = for_peers.len() + will.payload.len();
        let is_kept = bytes <= SMALL_WILL_BYTES_MAX.min(io.payload_max)
            && self.will_overdraft + bytes <= WILL_OVERDRAFT_BYTES_MAX;
        self.will_overdraft += if is_kept { bytes } else { 0 };
        let content = match is_kept {
            true => Content { headers, ..will },
            false => Content {
                headers: b"",
                payload: b"",
                ..will
            },
        };
        self.retain(content, envelope.expiry, io);
        if !is_kept {
            let deletion = Envelope {
                is_retained: true,
                store_id: self.id,
                ..Envelope::default()
            };
            for_peers.clear();
            deletion.write(Properties::default(), &mut for_peers);
        }
        let headers = &for_peers[..];
        self.tell_peers(Content { headers, ..content }, io);
    }

    /// Lets wills pass the limit again once the store has room. A few bytes do not count: a full
    /// store has those left, too.
    #[inline]
    pub(super) fn review_will_overdraft(&mut self, io: &Io<'_>) {
        if io.room > SMALL_WILL_BYTES_MAX as u64 {
            self.will_overdraft = 0;
        }
    }

    pub(super) fn retain(&mut self, content: Content<'_>, expiry: Option<u32>, io: &mut Io<'_>) {
        if self.is_outdated(content.subject, io) {
            return;
        }
        let name = [RETAINED, content.subject].concat();
        let earlier = io.log.subject(&name).map(|(_, state)| state);
        let is_deletion = content.payload.is_empty();
        if earlier.is_none() && is_deletion {
            return self.note_retained(content.subject, is_deletion, io);
        }
        let end = self.append(&name, content, expiry, io) + u64::from(is_deletion);
        self.note_retained(content.subject, is_deletion, io);
        if let Some(SubjectState { first, last, .. }) = earlier {
            self.removals
                .extend((first != last).then_some(Removal::Replaced(last)));
            self.removals.push_back(Removal::Retained(name, end));
        }
    }

    pub(super) fn append(
        &mut self,
        name: &[u8],
        content: Content<'_>,
        expiry: Option<u32>,
        io: &mut Io<'_>,
    ) -> Sequence {
        let message = NewMessage {
            subject: Subject::new(name).expect("a prefix and a subject"),
            headers: content.headers,
            payload: content.payload,
            time: io.time.wall.max(io.log.last_time()),
        };
        debug_assert!(name.starts_with(QUEUED) || name.starts_with(RETAINED));
        let sequence = io.log.append(&message);
        self.expiries.add(sequence, message.time, expiry);
        sequence
    }

    pub(super) fn enqueue(&mut self, takers: &[Key], sequence: Sequence, bytes: u64) {
        let needed = self
            .needed
            .entry(sequence)
            .or_insert(Needed { users: 0, bytes: 0 });
        needed.users += u32::try_from(takers.len()).expect("sessions have such numbers");
        needed.bytes = u32::try_from(bytes).expect("a message is shorter");
        self.queued += takers.len() as u64;
        for key in takers {
            let kept = self.sessions[*key]
                .kept
                .as_mut()
                .expect("only such sessions have patterns");
            debug_assert!(kept.queue.back().is_none_or(|last| *last <= sequence));
            kept.queue.push_back(sequence);
            kept.queue_bytes += bytes;
            self.wake(*key);
        }
    }

    /// Takes the first message out of a queue. The caller needs it from now on.
    pub(super) fn dequeue(&mut self, key: Key) -> Option<Sequence> {
        let kept = self.sessions[key].kept.as_mut()?;
        let sequence = kept.queue.pop_front()?;
        kept.queue_bytes -= u64::from(self.needed[&sequence].bytes);
        if kept.queue.is_empty() {
            kept.queue = VecDeque::new();
        }
        debug_assert!(
            self.queued > kept.queue.len() as u64,
            "each entry is counted"
        );
        self.queued -= 1;
        self.note(key, Note::Passed { next: sequence + 1 });
        Some(sequence)
    }

    /// Gives up the oldest messages of a queue that is too long. A clean session ends then, as any
    /// slow consumer does.
    #[inline]
    pub(super) fn trim(&mut self, key: Key) {
        let max = self.sessions[key].terms.queue_bytes_max;
        while self.sessions[key]
            .kept
            .as_ref()
            .is_some_and(|it| it.queue_bytes > max && it.queue.len() > 1)
            && let Some(sequence) = self.dequeue(key)
        {
            self.let_go(sequence);
            if self.sessions[key].terms.expiry_seconds == 0 {
                let Reason(reason) = Reason::QUOTA_EXCEEDED;
                self.tell(key, |handle| News::Dismissed { handle, reason });
            }
            let id = String::from_utf8_lossy(&self.sessions[key].id);
            let id = id.trim_start_matches('\0');
            self.warn(format!(
                "drops the oldest messages of {id:.200?}: they exceed max_session_bytes"
            ));
        }
    }

    /// Counts one user of a queued message less, and removes the message with its last user.
    #[inline]
    pub(super) fn let_go(&mut self, sequence: Sequence) {
        let needed = self
            .needed
            .get_mut(&sequence)
            .expect("each user is counted");
        debug_assert!(needed.users > 0, "a message goes with its last user");
        needed.users -= 1;
        if needed.users == 0 {
            self.needed.remove(&sequence);
            self.removals.push_back(Removal::Message(sequence));
        }
    }

    /// Releases the queued or retained message that a delivery has kept in the log.
    #[inline]
    pub(super) fn let_go_of(&mut self, sent: &Sent) {
        if sent.needs_message() {
            self.let_go(sent.sequence);
        } else if sent.pins_message() {
            let count = self.pinned.get_mut(&sent.sequence);
            let count = count.expect("each delivery is counted");
            *count -= 1;
            if *count == 0 {
                self.pinned.remove(&sent.sequence);
                self.removals.push_back(Removal::Replaced(sent.sequence));
            }
        }
    }

    pub(super) fn let_go_later(&mut self, all: VecDeque<Sequence>) {
        self.removals
            .extend((!all.is_empty()).then_some(Removal::Queue(all)));
    }

    /// Does one slice of the removals.
    pub(super) fn remove_some(&mut self, io: &mut Io<'_>) -> Rest {
        let slice = io.log.slice();
        while let Some(removal) = self.removals.front_mut() {
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
            io.log.meter.count(price::RECORD);
            let next = match removal {
                Removal::Message(sequence) => Some(*sequence).filter(|it| io.log.contains(*it)),
                Removal::Retained(name, end) => {
                    let first = io.log.subject(name).map(|(_, state)| state.first);
                    first.filter(|first| first < end && !self.pinned.contains_key(first))
                }
                Removal::Replaced(sequence)
                    if io.log.contains(*sequence) && !self.pinned.contains_key(sequence) =>
                {
                    let Some((_, subject, _)) = io.log.sizes(*sequence).next() else {
                        return Rest::Reading;
                    };
                    let (sequence, mut name) = (*sequence, Vec::new());
                    if sequence < self.place.standing.since {
                        io.log.subject_name(subject, &mut name);
                    }
                    let state = io.log.subject_state(subject);
                    let is_replaced = state.is_some_and(|state| state.last > sequence);
                    (is_replaced || self.has_given(&name)).then_some(sequence)
                }
                Removal::Replaced(_) => None,
                Removal::Queue(queue) => {
                    if let Some(sequence) = queue.pop_front() {
                        self.let_go(sequence);
                        continue;
                    }
                    None
                }
            };
            match next {
                Some(sequence) if !io.log.is_indexed(sequence) => return Rest::Reading,
                Some(sequence) => {
                    io.log.remove(sequence, io.time);
                    self.expiries.forget(sequence);
                }
                None => drop(self.removals.pop_front()),
            }
        }
        if self.needed.capacity() > 1024 + 8 * self.needed.len() {
            self.needed.shrink_to_fit();
            self.removals = VecDeque::new();
        }
        Rest::Idle
    }
}

/// Whether a message that the session store has grown still passes every link.
pub(super) fn fits(headers: &[u8], payload: &[u8], io: &Io<'_>) -> bool {
    headers.len() + payload.len() <= io.payload_max
}

/// An agent's reply subject, unless it would break the line of its message.
fn as_reply(reply: &[u8]) -> &[u8] {
    if has_white_space(reply) { b"" } else { reply }
}
