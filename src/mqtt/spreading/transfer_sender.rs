//! The sending side of a spreading (an increase in the number of an account's session stores).
//! *Once for each spreading.* An existing store sends sessions, wills and retained messages to the
//! new stores, and then removes the retained messages that have moved.
//!
//! The sender connects to each new store over a channel, as an agent (a shard's proxy for its MQTT
//! clients) does. The first store sends all sessions. Later senders only add wills and unfinished
//! scans of retained messages to those sessions.
//!
//! Invariant: the sender is paused, so after any failure it can resend the same data from the
//! start.

use super::Spreading;
use crate::call_context::Io;
use crate::core::Core;
use crate::messages::Removal;
use crate::messages::stored_message::Loaded;
use crate::sessions::Key;
use crate::sessions::retained_scan::RetainedScan;
use crate::store_protocol::channel::{
    Channel, Frame, Kind, generation_of, store_of_generation, transfer_subject,
};
use crate::store_protocol::records::{
    Content, PartitionState, Record, Request, TransferredSession,
};
use crate::store_protocol::stream_schema::RETAINED;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::subject::Pattern;
use trunkline_jetstream::stream::Rest;
use trunkline_log::{Filter, Found, Lookup, Sequence};

/// The sender restarts the transfer if a new store is silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Transfer {
    /// One per new store, in index order.
    receivers: Vec<Receiver>,
    sessions: Vec<Key>,
    /// The sequence from which to search for the next retained message. `None` once all are pushed.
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

impl Transfer {
    fn receiver(&mut self, index: u8) -> Option<&mut Receiver> {
        let mut all = self.receivers.iter_mut();
        all.find(|it| store_of_generation(it.channel.generation) == index)
    }
}

impl Spreading {
    pub(super) fn begin_transfer(&mut self, core: &Core, io: &Io<'_>) {
        let PartitionState { count, target, .. } = core.partition.state;
        self.transfers_begun += 1;
        let receiver = |index| Receiver {
            channel: Channel::new(
                core.leases.witness,
                generation_of(self.transfers_begun, index),
            ),
            is_asked: false,
            is_open: false,
            heard_at: io.time.now,
        };
        io.log.meter.count(core.sessions.len());
        self.transfer = Some(Transfer {
            receivers: (count..target).map(receiver).collect(),
            sessions: core.sessions.keys(),
            next: Some(1),
            has_failed: false,
        });
    }

    /// Handles a frame from a new store. The store must run afterwards.
    pub(crate) fn handle_receiver_frame(&mut self, bytes: &[u8], now: Now) {
        let (Some(transfer), Some(frame)) = (&mut self.transfer, Frame::read(bytes)) else {
            return;
        };
        let receiver = transfer.receiver(store_of_generation(frame.generation));
        let Some(own) = receiver.filter(|it| it.channel.generation == frame.generation) else {
            return;
        };
        if frame.kind != Kind::Data || !own.channel.receive(&frame) {
            transfer.has_failed = true;
            return;
        }
        own.is_open = true;
        own.heard_at = now;
        let mut input = own.channel.lend_input();
        // Discard the records. The sender only needs the channel's flow control.
        while input.next_record().is_some() {}
        own.channel.give_back(input);
    }

    /// Runs one slice (a bounded amount of work) of the transfer. With `is_retry`, sends each new
    /// store a frame even without data.
    pub(super) fn send_some(&mut self, core: &mut Core, is_repeat: bool, io: &mut Io<'_>) -> Rest {
        let mut transfer = self.transfer.take().expect("the caller checked that a transfer is in progress");
        let is_silent = |it: &Receiver| io.time.now.since(it.heard_at) > SILENCE_MAX;
        if is_repeat && (transfer.has_failed || transfer.receivers.iter().any(is_silent)) {
            self.begin_transfer(core, io);
            return Rest::More;
        }
        let slice = io.log.slice();
        let filter = all_retained();
        let mut rest = Rest::Idle;
        while let Some(from) = transfer.next
            && rest == Rest::Idle
            && !transfer
                .receivers
                .iter()
                .any(|it| it.channel.is_congested())
        {
            io.log.meter.count(price::STORED);
            if io.log.meter.has_reached(slice) {
                rest = Rest::More;
            } else if let Some(key) = transfer.sessions.pop() {
                transfer_session(core, key, &mut transfer, io);
            } else {
                rest = transfer_retained(core, from, &filter, &mut transfer, io);
            }
        }
        for Receiver {
            channel,
            is_asked,
            is_open,
            ..
        } in &mut transfer.receivers
        {
            let to = transfer_subject(store_of_generation(channel.generation));
            let mut send = |frame: &[u8]| (io.say)(&io.log, [to.as_bytes(), b"", b"", frame]);
            if *is_open && (is_repeat || channel.has_news()) {
                channel.flush(Kind::Beat, io.payload_max, send);
            } else if !*is_open && (!std::mem::replace(is_asked, true) || is_repeat) {
                send(&channel.signal(Kind::Open));
            }
        }
        self.transfer = Some(transfer);
        rest
    }

    /// Runs one slice of the sweep that removes transferred retained messages.
    #[inline]
    pub(crate) fn sweep_some(&mut self, core: &mut Core, io: &Io<'_>) -> Rest {
        if self.sweep_from.is_none() {
            return Rest::Idle;
        }
        let filter = all_retained();
        let slice = io.log.slice();
        let mut name = Vec::new();
        while let Some(from) = self.sweep_from {
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
            io.log.meter.count(price::STORED);
            self.sweep_from = match io.log.next(from, &filter) {
                Found::Message(sequence) if sequence < core.partition.state.since => {
                    let Some((_, subject, _)) = io.log.sizes(sequence).next() else {
                        return Rest::Reading;
                    };
                    io.log.subject_name(subject, &mut name);
                    if core.partition.has_transferred(&name) {
                        core.messages
                            .removals
                            .push_back(Removal::Replaced(sequence));
                    }
                    Some(sequence + 1)
                }
                Found::More(from) if from < core.partition.state.since => {
                    self.sweep_from = Some(from);
                    return Rest::of_search(&io.log);
                }
                Found::Message(_) | Found::More(_) | Found::End => None,
            };
        }
        Rest::Idle
    }
}

fn transfer_session(core: &Core, key: Key, transfer: &mut Transfer, io: &Io<'_>) {
    let session = &core.sessions[key];
    let from = core.partition.index;
    let mut subscriptions = Vec::new();
    let mut scans = Vec::new();
    // Only the first store sends subscriptions.
    let durable = session.durable.iter().filter(|_| from == 0);
    for (subscription, _) in durable.flat_map(|durable| durable.subscriptions()) {
        subscription.write(&mut subscriptions);
    }
    let all = session.outgoing.iter().flat_map(|outgoing| &outgoing.scans);
    all.filter_map(RetainedScan::saved)
        .for_each(|it| it.write(&mut scans));
    for Receiver { channel, .. } in &mut transfer.receivers {
        let index = store_of_generation(channel.generation);
        let will =
            (session.will()).filter(|it| core.partition.next_owner_of(it.content.subject) == index);
        // Shared subscriptions are not sent, because their first member recreates them.
        if session.as_group().is_some() || from > 0 && will.is_none() && scans.is_empty() {
            continue;
        }
        let transferred = TransferredSession {
            id: &session.id,
            token: session.token,
            terms: session.terms,
            left_at: session.durable.as_ref().map(|durable| durable.left_at),
            will,
            stamp: session.stamp,
            subscriptions: &subscriptions,
            scans: &scans,
        };
        let before = channel.end();
        channel.push(&Request::GiveSession { from, transferred });
        let bytes = usize::try_from(channel.end() - before).expect("it is in memory");
        io.log.meter.count(price::LOOK_UP + bytes / price::COPIED);
    }
}

/// Sends the next retained message if its topic moves. Replaced messages are sent too, in order.
fn transfer_retained(
    core: &Core,
    next: Sequence,
    filter: &Filter,
    transfer: &mut Transfer,
    io: &mut Io<'_>,
) -> Rest {
    let from = core.partition.index;
    let wall = io.time.wall;
    let sequence = match io.log.next(next, filter) {
        Found::Message(sequence) => sequence,
        Found::More(next) => {
            transfer.next = Some(next);
            return Rest::of_search(&io.log);
        }
        Found::End => {
            transfer.next = None;
            let channels = transfer.receivers.iter_mut().map(|it| &mut it.channel);
            channels.for_each(|it| it.push(&Request::Given { from }));
            return Rest::Idle;
        }
    };
    let message = match io.log.get(sequence) {
        Lookup::Reading => return Rest::Reading,
        Lookup::Ready(stored) => Loaded::of(&stored, wall),
        Lookup::Gone | Lookup::Damaged => None,
    };
    transfer.next = Some(sequence + 1);
    let mut bytes = 0;
    if let Some(message) = message.filter(|it| core.partition.owns(it.content.subject))
        && let Some(own) = transfer.receiver(core.partition.next_owner_of(message.content.subject))
    {
        let content = Content {
            subject: message.content.subject,
            headers: &message.with_time_left(message.content.headers.to_vec()),
            payload: if message.has_expired() {
                b""
            } else {
                message.content.payload
            },
        };
        own.channel.push(&Request::GiveRetained { from, content });
        bytes = content.bytes();
    }
    io.log.meter.count(bytes / price::COPIED);
    Rest::Idle
}

fn all_retained() -> Filter {
    Filter::new(Pattern::new(&[RETAINED, b">"].concat()))
}
