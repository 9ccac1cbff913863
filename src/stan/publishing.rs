//! Publishes clients' messages to a channel's stream. *Hot path.*
//!
//! Invariants
//! - A channel's messages reach its stream in arrival order.
//! - A publisher's ack always comes from the stream. No message is sent twice.

use super::calls::{self, CALL_TIMEOUT};
use super::channels::TOO_MANY_CHANNELS;
use super::failures::FailedOperation;
use super::mapping::{REPLY_HEADER, is_channel};
use super::subjects::STORED;
use super::timers::Timer;
use super::{Adapter, Io, TEXT_BYTES_MAX};
use crate::protocol::{Message, Publish, PublishAck};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::errors::{CLUSTER_NOT_AVAILABLE, STREAM_TOO_MANY_REQUESTS};
use trunkline_jetstream::stream::{OutboundMessage, Publication, StreamEffect};
use trunkline_protocols::protocol::{headers, sender};

const INVALID: &str = "stan: invalid publish request";
const NO_SUBJECTS: &str = "the stream of the channel has no subjects";

/// Hard limit on the bytes of pending publishes. Backpressure pauses publishers long before it is
/// reached.
const PENDING_BYTES_MAX: u64 = 128 << 20;
/// The memory accounted per pending publish, in addition to its own bytes.
const PUBLISH_BYTES: usize = 192;

/// The buffers of a larger publish are freed instead of reused.
const REUSED_BYTES_MAX: usize = 64 << 10;

/// How long client libraries wait for an ack.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Publishes {
    /// The publishes that were sent to their streams, oldest first.
    sent: BTreeMap<u64, PendingAck>,
    /// Total size of `sent`, and of the unsent publishes of all channels.
    bytes: u64,
    /// The last publish's validated reply subject. `reusable_publish` is the last decoded publish,
    /// kept to reuse its buffers.
    last_reply: Vec<u8>,
    reusable_publish: Publish,
}

/// The data needed to acknowledge a publish.
#[derive(Debug)]
struct PendingAck {
    reply: Vec<u8>,
    guid: String,
    bytes: u64,
    received_at: MonoTime,
}

/// A publish that waits for its channel's stream.
#[derive(Debug)]
pub(super) struct UnsentPublish {
    pending_ack: PendingAck,
    headers: String,
    data: Vec<u8>,
}

impl Adapter {
    /// Total size of the unacknowledged publishes.
    pub fn pending_bytes(&self) -> u64 {
        self.publishes.bytes
    }

    pub(super) fn handle_publish(&mut self, message: &Publication<'_>, io: &mut Io<'_>) {
        if self.publishes.last_reply != message.reply {
            self.publishes.last_reply = self.reply_subject(message);
        }
        let reply = self.publishes.last_reply.clone();

        let mut publish = std::mem::take(&mut self.publishes.reusable_publish);
        publish.clear();
        match publish.merge(message.payload) {
            Ok(()) => self.accept(&mut publish, reply, message, io),
            Err(_) => self.reject_publish(reply, String::new(), INVALID),
        }

        if message.payload.len() <= REUSED_BYTES_MAX {
            self.publishes.reusable_publish = publish;
        }
    }

    fn accept(
        &mut self,
        publish: &mut Publish,
        reply: Vec<u8>,
        message: &Publication<'_>,
        io: &mut Io<'_>,
    ) {
        let guid = std::mem::take(&mut publish.guid);
        let channel_id = self.channels.find(&publish.channel);

        // The subject must name the same channel, or permission for one channel would grant all.
        let subject = message.subject.as_bytes();
        let subject_channel = subject.get(self.subjects.publish_prefix.len()..);
        if subject_channel != Some(publish.channel.as_bytes())
            || channel_id.is_none() && !is_channel(&publish.channel)
            || !(1..=TEXT_BYTES_MAX).contains(&guid.len())
            || publish.reply.len() > TEXT_BYTES_MAX
            || publish.reply.contains(['\r', '\n'])
            || !(self.clients).is_registered(&publish.connection_id, &publish.client_id)
        {
            return self.reject_publish(reply, guid, INVALID);
        }

        if self.publishes.bytes > PENDING_BYTES_MAX {
            return self.reject_publish(reply, guid, &STREAM_TOO_MANY_REQUESTS.description);
        }
        if channel_id.is_none() && self.channels.is_at_limit(self.options.max_channels) {
            return self.reject_publish(reply, guid, TOO_MANY_CHANNELS);
        }

        self.counts.in_msgs += 1;
        self.counts.in_bytes += message.payload.len() as u64;
        let bytes = (PUBLISH_BYTES + message.payload.len() + subject.len()) as u64;
        self.publishes.bytes += bytes;
        let unsent = UnsentPublish {
            pending_ack: PendingAck {
                reply,
                guid,
                bytes,
                received_at: self.time.now,
            },
            headers: stored_headers(&publish.reply, message.headers),
            data: std::mem::take(&mut publish.data),
        };

        let id = channel_id.unwrap_or_else(|| self.find_or_add_channel(&publish.channel));
        let is_accepting = self.is_accepting(id, io);
        let channel = self.channels.get_mut(id);
        channel.active_at = self.time.now;
        if is_accepting && channel.unsent.is_empty() {
            let subject = channel.subject.clone();
            self.send_to_stream(subject, unsent);
        } else {
            channel.unsent.push_back(unsent);
            self.channels.schedule(id);
        }
    }

    /// Whether a channel's stream currently accepts messages. It does not while between leaders.
    fn is_accepting(&mut self, id: u64, io: &mut Io<'_>) -> bool {
        let channel = self.channels.get_mut(id);
        if !channel.is_open() {
            return false;
        }
        if channel.listener_seen_at == self.time.now {
            return true;
        }

        let is_accepting = if channel.is_subject_literal {
            io.clients.has_receiver(&channel.subject, b"")
        } else {
            io.clients.exists(&channel.subject)
        };
        if is_accepting {
            channel.listener_seen_at = self.time.now;
        }
        is_accepting
    }

    fn send_to_stream(&mut self, to: Vec<u8>, unsent: UnsentPublish) {
        let id = self.new_id();
        if self.publishes.sent.is_empty() {
            let at = self.time.now.after(ACK_TIMEOUT);
            self.timers.set_at_latest(Timer::Publishes, at);
        }
        self.publishes.sent.insert(id, unsent.pending_ack);
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to,
            reply: self.subjects.reply_subject(STORED, id),
            headers: unsent.headers,
            payload: unsent.data,
            is_for_origin: false,
        }));
    }

    /// Sends one slice (a bounded number) of a channel's waiting publishes. Returns `true` if they
    /// must keep waiting, because the stream accepts no messages now.
    pub(super) fn send_unsent(&mut self, id: u64, io: &mut Io<'_>) -> bool {
        let channel = self.channels.get(id);
        if channel.unsent.is_empty() {
            return false;
        }

        if channel.is_open() && channel.subject.is_empty() {
            self.reject_unsent(id, MonoTime::NEVER, NO_SUBJECTS);
            return false;
        }
        if !self.is_accepting(id, io) {
            let uptime = self.time.now.since(MonoTime::ZERO);
            let cutoff = uptime.saturating_sub(CALL_TIMEOUT);
            let error = &CLUSTER_NOT_AVAILABLE.description;
            self.reject_unsent(id, MonoTime::from_duration(cutoff), error);
            return true;
        }

        let slice_end = io.log.slice_end();
        let subject = self.channels.get(id).subject.clone();
        while !io.log.meter.has_reached(slice_end)
            && let Some(unsent) = self.channels.get_mut(id).unsent.pop_front()
        {
            let steps = cost::STORE_MESSAGE + unsent.data.len() / cost::COPIED_BYTES_PER_STEP;
            io.log.meter.count(steps);
            self.send_to_stream(subject.clone(), unsent);
        }

        let channel = self.channels.get_mut(id);
        if channel.unsent.is_empty() {
            channel.unsent.shrink_to_fit()
        } else {
            self.channels.schedule(id)
        }
        false
    }

    /// Rejects a channel's waiting publishes that arrived before `cutoff`.
    pub(super) fn reject_unsent(&mut self, id: u64, cutoff: MonoTime, error: &str) {
        let queue = &mut self.channels.get_mut(id).unsent;
        let expired_count = queue.partition_point(|unsent| unsent.pending_ack.received_at < cutoff);
        for unsent in queue.drain(..expired_count).collect::<Vec<_>>() {
            self.publishes.bytes -= unsent.pending_ack.bytes;
            self.reject_publish(unsent.pending_ack.reply, unsent.pending_ack.guid, error);
        }
    }

    /// Forwards a stream's ack or error to the publisher.
    pub(super) fn handle_publish_ack(&mut self, id: u64, response: &Publication<'_>) {
        // A successful ack is recognized without parsing its JSON.
        let error = if response.payload.starts_with(br#"{"stream":"#) {
            String::new()
        } else {
            match calls::parse_response(response) {
                Err(failure) if failure.code != 0 || !response.headers.is_empty() => failure.text,
                // Some other subscriber of the subject responded. The stream's response will
                // follow.
                _ => return,
            }
        };

        if let Some(pending_ack) = self.publishes.sent.remove(&id) {
            self.publishes.bytes -= pending_ack.bytes;
            // No failure: an error here is JetStream's rejection, which JetStream has already
            // counted.
            let guid = pending_ack.guid;
            self.respond(pending_ack.reply, &PublishAck { guid, error });
        }
    }

    /// Drops the publishes that have timed out. Whether they were stored is unknown, so their
    /// publishers get no response.
    pub(super) fn expire_publishes(&mut self) {
        while let Some(oldest) = self.publishes.sent.first_entry() {
            let expires_at = oldest.get().received_at.after(ACK_TIMEOUT);
            if expires_at > self.time.now {
                return self.timers.set(Timer::Publishes, expires_at);
            }
            self.publishes.bytes -= oldest.remove().bytes;
            self.count_failure(FailedOperation::Storing, "");
        }
    }

    fn reject_publish(&mut self, reply: Vec<u8>, guid: String, error: &str) {
        self.count_failure(FailedOperation::Publish, error);
        let error = error.to_owned();
        self.respond(reply, &PublishAck { guid, error });
    }
}

/// The headers of a stored message: its reply subject, and the sender of the publish request.
fn stored_headers(reply: &str, request_headers: &[u8]) -> String {
    let mut lines = String::new();
    if !reply.is_empty() {
        lines = format!("{REPLY_HEADER}: {reply}\r\n");
    }
    let mut request_headers = headers::iter(request_headers);
    if let Some((_, user)) = request_headers.find(|(name, _)| *name == sender::NAME.as_bytes()) {
        lines += &format!("{}: {}\r\n", sender::NAME, String::from_utf8_lossy(user));
    }

    if lines.is_empty() {
        lines
    } else {
        format!("NATS/1.0\r\n{lines}\r\n")
    }
}
