//! Copies for the sessions of other JetStreams, behind leaf nodes or on nats-servers.
//!
//! Their streams and this session store listen to the subjects under which nats-server stores
//! messages, and the copies have its headers. Of several stores, only the first listens, and passes
//! each copy on to the store of its topic.
//!
//! Invariant: a session store sends copies of its own clients' messages only, so none goes round.

use super::records::{Content, Record, Sibling, packed};
use super::sharing::PEERS;
use super::storing::fits;
use super::{Io, QUEUED, RETAINED, SessionStore};
use std::collections::VecDeque;
use trunkline_base::budget::price;
use trunkline_jetstream::stream::Rest;
use trunkline_log::MESSAGE_BYTES_MAX;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::{self, Envelope};
use trunkline_protocols::protocol::mqtt::properties::Properties;
use trunkline_protocols::protocol::mqtt::{Reason, topic};

/// The flags of `PUBLISH` in hexadecimal, behind a minus for a deletion.
const FLAGS: &str = "Nmqtt-RFlags";
const TOPIC: &str = "Nmqtt-RTopic";
const WAITING_BYTES_MAX: usize = 32 << 20;

/// The copies that wait for the next run, or for the end of a spreading.
#[derive(Debug, Default)]
pub(super) struct WaitingCopies {
    all: VecDeque<Box<[u8]>>,
    bytes: usize,
}

impl SessionStore {
    /// Turns the copies on, for a server with links. `site` tells its JetStream from others, and is
    /// not 0.
    pub fn join(&mut self, site: u32) {
        self.id = envelope::store_id_at(site, self.id);
    }

    #[inline]
    pub(super) fn has_peers(&self) -> bool {
        envelope::site_of(self.id) != 0
    }

    /// Sends copies of a client's message that this session store has just stored.
    #[inline]
    pub(super) fn tell_peers(&mut self, content: Content<'_>, io: &Io<'_>) {
        if !self.has_peers() {
            return;
        }
        let Content {
            subject, payload, ..
        } = content;
        let envelope = Envelope::read(content.headers);
        if envelope.qos > 0 {
            let named = self.name_groups(content.headers, payload, io);
            let block = named.as_deref().unwrap_or(content.headers);
            self.say(&[QUEUED, subject].concat(), block, payload);
        }
        let mut topic = Vec::new();
        if envelope.is_retained
            && !self.is_outdated(subject, io)
            && topic::to_topic(subject, &mut topic)
            && !topic.iter().any(u8::is_ascii_control)
        {
            let sign = if payload.is_empty() { "-" } else { "" };
            let flags = format!("{sign}{}", envelope.qos << 1 | 1);
            let mut block = headers::with(content.headers, TOPIC, &topic);
            block = headers::with(&block, FLAGS, flags.as_bytes());
            block = headers::with(&block, envelope::STORED, self.id.to_string().as_bytes());
            if fits(&block, payload, io) {
                self.say(&[RETAINED, subject].concat(), &block, payload);
            } else if envelope.qos == 0 {
                // Other session stores retain this copy too. Only nats-server needs the further
                // headers.
                self.say(&[QUEUED, subject].concat(), content.headers, payload);
            }
        }
    }

    /// Takes a message to one of the subjects for copies or words. [`SessionStore::run`] must
    /// follow.
    pub fn take_copy(&mut self, copy: Content<'_>, io: &mut Io<'_>) {
        let (envelope, is_serving) = (Envelope::read(copy.headers), self.place.is_serving());
        if !self.is_loaded() || envelope.store_id == self.id {
            return;
        }
        match copy.subject.starts_with(PEERS.as_bytes()) {
            true if is_serving => self.take_part(copy.payload, io),
            true => {}
            false if is_serving && self.copies.all.is_empty() => {
                self.store_copy(copy, envelope, io)
            }
            false => self.keep_copy(copy),
        }
    }

    pub(super) fn keep_copy(&mut self, copy: Content<'_>) {
        if self.copies.bytes > WAITING_BYTES_MAX {
            return self
                .warn("has no room for a message of another server, and drops it".to_owned());
        }
        let bytes = packed(&copy);
        self.copies.bytes += bytes.len();
        self.copies.all.push_back(bytes);
    }

    /// Does one slice of the copies that wait.
    #[inline]
    pub(super) fn store_some_copies(&mut self, io: &mut Io<'_>) -> Rest {
        let slice = io.log.slice();
        while let Some(bytes) = self.copies.all.pop_front() {
            self.copies.bytes -= bytes.len();
            io.log
                .meter
                .count(price::STORED + bytes.len() / price::COPIED);
            let copy = Content::read(&mut &bytes[..]).expect("it was written here");
            self.store_copy(copy, Envelope::read(copy.headers), io);
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
        }
        Rest::Idle
    }

    fn store_copy(&mut self, copy: Content<'_>, mut envelope: Envelope<'_>, io: &mut Io<'_>) {
        let mut subjects = [QUEUED, RETAINED].into_iter();
        let subject = subjects.find_map(|prefix| copy.subject.strip_prefix(prefix));
        let index = self.place.layout().store_of(subject.unwrap_or_default());
        if index != self.place.index {
            return self.tell_sibling(index, &Sibling::Copy { content: copy }, io);
        } else if let Some(subject) = copy.subject.strip_prefix(QUEUED) {
            if self.store(Content { subject, ..copy }, io) == Reason::QUOTA_EXCEEDED {
                self.warn("has no room for a message of another server, and drops it".to_owned());
            }
            return self.remind_peers(io);
        }
        let flags = headers::iter(copy.headers).find(|(name, _)| *name == FLAGS.as_bytes());
        let (Some(subject), Some((_, flags))) = (copy.subject.strip_prefix(RETAINED), flags) else {
            return;
        };
        let mut own = Vec::new();
        if envelope.is_retained && envelope.qos > 0 {
            // The copy for the queues has come, and is retained.
            return;
        } else if !envelope.is_retained {
            // It is from nats-server.
            let digit = flags
                .last()
                .and_then(|digit| char::from(*digit).to_digit(16));
            envelope.qos = [0, 1, 2, 2][digit.unwrap_or(0) as usize >> 1 & 3];
            envelope.is_retained = true;
            envelope.write(Properties::default(), &mut own);
        }
        let content = Content {
            subject,
            headers: if own.is_empty() { copy.headers } else { &own },
            payload: if flags.starts_with(b"-") {
                b""
            } else {
                copy.payload
            },
        };
        let bytes = (copy.subject.len() + content.headers.len() + content.payload.len()) as u64;
        if content.payload.is_empty() || bytes <= io.room.min(MESSAGE_BYTES_MAX as u64 / 2) {
            self.retain(content, envelope.expiry, io);
        } else {
            self.warn("has no room for a retained message of another server".to_owned());
        }
    }
}
