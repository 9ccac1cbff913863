//! Publishes clients' messages to a channel's stream. *Hot path.*
//!
//! Invariants
//! - A channel's messages reach its stream in arrival order.
//! - A publisher's ack always comes from the stream. No message is sent twice.

use super::calls::{self, PATIENCE};
use super::channels::TOO_MANY_CHANNELS;
use super::failures::Failed;
use super::mapping::{REPLY_HEADER, is_channel};
use super::subjects::STORED;
use super::timers::Timer;
use super::{Adapter, Io, TEXT_BYTES_MAX};
use crate::protocol::{Message, Publish, PublishAck};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_jetstream::errors::{CLUSTER_NOT_AVAILABLE, STREAM_TOO_MANY_REQUESTS};
use trunkline_jetstream::stream::{OutboundMessage, Publication, StreamEffect};
use trunkline_protocols::protocol::{headers, sender};

const INVALID: &str = "stan: invalid publish request";
const NO_SUBJECTS: &str = "the stream of the channel has no subjects";

/// Hard limit on the bytes of pending publishes. Backpressure pauses publishers long before it is
/// reached.
const WAITING_BYTES_MAX: u64 = 128 << 20;
/// The memory accounted per pending publish, in addition to its own bytes.
const PUBLISH_BYTES: usize = 192;

/// The buffers of a larger publish are freed instead of reused.
const REUSED_BYTES_MAX: usize = 64 << 10;

/// How long client libraries wait for an ack.
const ACK_WAIT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Publishes {
    /// The publishes that were sent to their streams, oldest first.
    sent: BTreeMap<u64, Receipt>,
    /// Total size of `sent`, and of the unsent publishes of all channels.
    bytes: u64,
    /// The last publish's validated reply subject. `reusable_publish` is the last decoded publish,
    /// kept to reuse its buffers.
    last_reply: Vec<u8>,
    last: Publish,
}

/// The data needed to acknowledge a publish.
#[derive(Debug)]
struct Receipt {
    to: Vec<u8>,
    guid: String,
    bytes: u64,
    came_at: Now,
}

/// A publish that waits for its channel's stream.
#[derive(Debug)]
pub(super) struct Unsent {
    receipt: Receipt,
    headers: String,
    data: Vec<u8>,
}

impl Adapter {
    /// Total size of the unacknowledged publishes.
    pub fn waiting_bytes(&self) -> u64 {
        self.publishes.bytes
    }

    pub(super) fn publish(&mut self, message: &Publication<'_>, io: &mut Io<'_>) {
        if self.publishes.last_reply != message.reply {
            self.publishes.last_reply = self.reply_of(message);
        }
        let to = self.publishes.last_reply.clone();
        let mut publish = std::mem::take(&mut self.publishes.last);
        publish.clear();
        match publish.merge(message.payload) {
            Ok(()) => self.accept(&mut publish, to, message, io),
            Err(_) => self.reject_publish(to, String::new(), INVALID),
        }
        if message.payload.len() <= REUSED_BYTES_MAX {
            self.publishes.last = publish;
        }
    }

    fn accept(
        &mut self,
        publish: &mut Publish,
        to: Vec<u8>,
        message: &Publication<'_>,
        io: &mut Io<'_>,
    ) {
        let guid = std::mem::take(&mut publish.guid);
        let known = self.channels.find(&publish.channel);
        // The subject must name the same channel, or permission for one channel would grant all.
        let named = message
            .subject
            .as_bytes()
            .get(self.subjects.publishes.len()..);
        if named != Some(publish.channel.as_bytes())
            || known.is_none() && !is_channel(&publish.channel)
            || !(1..=TEXT_BYTES_MAX).contains(&guid.len())
            || publish.reply.len() > TEXT_BYTES_MAX
            || publish.reply.contains(['\r', '\n'])
            || !(self.clients).knows(&publish.connection_id, &publish.client_id)
        {
            return self.reject_publish(to, guid, INVALID);
        }
        if self.publishes.bytes > WAITING_BYTES_MAX {
            return self.reject_publish(to, guid, &STREAM_TOO_MANY_REQUESTS.description);
        }
        if known.is_none() && self.channels.are_at(self.options.max_channels) {
            return self.reject_publish(to, guid, TOO_MANY_CHANNELS);
        }
        self.counts.in_msgs += 1;
        self.counts.in_bytes += message.payload.len() as u64;
        let bytes =
            (PUBLISH_BYTES + message.payload.len() + message.subject.as_bytes().len()) as u64;
        self.publishes.bytes += bytes;
        let unsent = Unsent {
            receipt: Receipt {
                to,
                guid,
                bytes,
                came_at: self.time.now,
            },
            headers: stored_headers(&publish.reply, message.headers),
            data: std::mem::take(&mut publish.data),
        };
        let number = known.unwrap_or_else(|| self.channel_for(&publish.channel));
        let is_heard = self.is_heard(number, io);
        let channel = self.channels.get_mut(number);
        channel.active_at = self.time.now;
        if is_heard && channel.unsent.is_empty() {
            let subject = channel.subject.0.clone();
            self.store(subject, unsent);
        } else {
            channel.unsent.push_back(unsent);
            self.channels.touch(number);
        }
    }

    /// Whether a channel's stream currently accepts messages. It does not while between leaders.
    fn is_heard(&mut self, number: u64, io: &mut Io<'_>) -> bool {
        let channel = self.channels.get_mut(number);
        let is_heard = channel.is_open()
            && (channel.heard_at == self.time.now
                || match &channel.subject {
                    // The flag says whether the stream subscribes to exactly this subject, not to a
                    // wildcard.
                    (subject, true) => io.clients.has_receiver(subject, b""),
                    (subject, false) => io.clients.exists(subject),
                });
        if is_heard {
            channel.heard_at = self.time.now;
        }
        is_heard
    }

    fn store(&mut self, to: Vec<u8>, unsent: Unsent) {
        let number = self.new_number();
        if self.publishes.sent.is_empty() {
            let at = self.time.now.after(ACK_WAIT);
            self.timers.set_at_latest(Timer::Publishes, at);
        }
        self.publishes.sent.insert(number, unsent.receipt);
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to,
            reply: self.subjects.own(STORED, number),
            headers: unsent.headers,
            payload: unsent.data,
            is_for_origin: false,
        }));
    }

    /// Sends one slice (a bounded number) of a channel's waiting publishes. Returns `true` if they
    /// must keep waiting, because the stream accepts no messages now.
    pub(super) fn send_unsent(&mut self, number: u64, io: &mut Io<'_>) -> bool {
        let channel = self.channels.get(number);
        if channel.unsent.is_empty() {
            return false;
        }
        if channel.is_open() && channel.subject.0.is_empty() {
            self.reject_unsent(number, Now::NEVER, NO_SUBJECTS);
            return false;
        }
        if !self.is_heard(number, io) {
            let before = self.time.now.since(Now::ZERO).saturating_sub(PATIENCE);
            let error = &CLUSTER_NOT_AVAILABLE.description;
            self.reject_unsent(number, Now::from_duration(before), error);
            return true;
        }
        let slice = io.log.slice();
        let subject = self.channels.get(number).subject.0.clone();
        while !io.log.meter.has_reached(slice)
            && let Some(unsent) = self.channels.get_mut(number).unsent.pop_front()
        {
            let steps = price::STORED + unsent.data.len() / price::COPIED;
            io.log.meter.count(steps);
            self.store(subject.clone(), unsent);
        }
        let channel = self.channels.get_mut(number);
        if channel.unsent.is_empty() {
            channel.unsent.shrink_to_fit()
        } else {
            self.channels.touch(number)
        }
        false
    }

    /// Rejects a channel's waiting publishes that arrived before `before`.
    pub(super) fn reject_unsent(&mut self, number: u64, before: Now, error: &str) {
        let all = &mut self.channels.get_mut(number).unsent;
        let old = all.partition_point(|it| it.receipt.came_at < before);
        for unsent in all.drain(..old).collect::<Vec<_>>() {
            self.publishes.bytes -= unsent.receipt.bytes;
            self.reject_publish(unsent.receipt.to, unsent.receipt.guid, error);
        }
    }

    /// Forwards a stream's ack or error to the publisher.
    pub(super) fn handle_publish_ack(&mut self, number: u64, answer: &Publication<'_>) {
        // A successful ack is recognized without parsing its JSON.
        let error = if answer.payload.starts_with(br#"{"stream":"#) {
            String::new()
        } else {
            match calls::outcome(answer) {
                Err(failure) if failure.code != 0 || !answer.headers.is_empty() => failure.text,
                // Some other subscriber of the subject responded. The stream's response will
                // follow.
                _ => return,
            }
        };
        if let Some(receipt) = self.publishes.sent.remove(&number) {
            self.publishes.bytes -= receipt.bytes;
            // No failure: an error here is JetStream's rejection, which JetStream has already
            // counted.
            self.answer(
                receipt.to,
                &PublishAck {
                    guid: receipt.guid,
                    error,
                },
            );
        }
    }

    /// Drops the publishes that have timed out. Whether they were stored is unknown, so their
    /// publishers get no response.
    pub(super) fn forget_old_publishes(&mut self) {
        while let Some(oldest) = self.publishes.sent.first_entry() {
            let ends_at = oldest.get().came_at.after(ACK_WAIT);
            if ends_at > self.time.now {
                return self.timers.set(Timer::Publishes, ends_at);
            }
            self.publishes.bytes -= oldest.remove().bytes;
            self.count_failure(Failed::Storing, "");
        }
    }

    fn reject_publish(&mut self, to: Vec<u8>, guid: String, error: &str) {
        self.count_failure(Failed::Publish, error);
        let error = error.to_owned();
        self.answer(to, &PublishAck { guid, error });
    }
}

/// The headers of a stored message: its reply subject, and the sender of the publish request.
fn stored_headers(reply: &str, of_request: &[u8]) -> String {
    let mut lines = String::new();
    if !reply.is_empty() {
        lines = format!("{REPLY_HEADER}: {reply}\r\n");
    }
    if let Some((_, user)) = headers::iter(of_request).find(|it| it.0 == sender::NAME.as_bytes()) {
        lines += &format!("{}: {}\r\n", sender::NAME, String::from_utf8_lossy(user));
    }
    if lines.is_empty() {
        lines
    } else {
        format!("NATS/1.0\r\n{lines}\r\n")
    }
}
