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
use crate::messages::stored_message::LoadedMessage;
use crate::sessions::SessionKey;
use crate::sessions::retained_scan::RetainedScan;
use crate::store_protocol::channel::{
    Channel, Frame, FrameKind, generation_of, store_of_generation, transfer_subject,
};
use crate::store_protocol::records::{
    Content, PartitionState, Record, Request, TransferredSession,
};
use crate::store_protocol::stream_schema::RETAINED;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::Pattern;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::{Filter, Lookup, SearchResult, Sequence};

/// The sender restarts the transfer if a new store is silent for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Transfer {
    /// One per new store, in index order.
    receivers: Vec<Receiver>,
    sessions: Vec<SessionKey>,
    /// The sequence from which to search for the next retained message. `None` once all are pushed.
    next_retained: Option<Sequence>,
    has_failed: bool,
}

#[derive(Debug)]
struct Receiver {
    channel: Channel,
    open_sent: bool,
    is_open: bool,
    last_seen: MonoTime,
}

impl Receiver {
    /// Sends the channel's output, or `Open` until the new store has responded.
    fn flush(&mut self, is_retry: bool, io: &mut Io<'_>) {
        let to = transfer_subject(store_of_generation(self.channel.generation));
        let mut send = |frame: &[u8]| (io.publish)(&io.log, [to.as_bytes(), b"", b"", frame]);

        if self.is_open && (is_retry || self.channel.needs_flush()) {
            self.channel
                .flush(FrameKind::Heartbeat, io.payload_max, send);
        } else if !self.is_open && (is_retry || !self.open_sent) {
            self.open_sent = true;
            send(&self.channel.control_frame(FrameKind::Open));
        }
    }
}

impl Transfer {
    fn receiver(&mut self, index: u8) -> Option<&mut Receiver> {
        self.receivers
            .iter_mut()
            .find(|receiver| store_of_generation(receiver.channel.generation) == index)
    }

    fn is_congested(&self) -> bool {
        self.receivers
            .iter()
            .any(|receiver| receiver.channel.is_congested())
    }
}

impl Spreading {
    pub(super) fn start_transfer(&mut self, core: &Core, io: &Io<'_>) {
        let PartitionState { count, target, .. } = core.partition.state;
        self.transfers_started += 1;
        let receiver = |index| Receiver {
            channel: Channel::new(
                core.leases.run_id,
                generation_of(self.transfers_started, index),
            ),
            open_sent: false,
            is_open: false,
            last_seen: io.time.now,
        };

        io.log.meter.count(core.sessions.len());
        self.transfer = Some(Transfer {
            receivers: (count..target).map(receiver).collect(),
            sessions: core.sessions.keys(),
            next_retained: Some(1),
            has_failed: false,
        });
    }

    /// Handles a frame from a new store. The store must run afterwards.
    pub(crate) fn handle_receiver_frame(&mut self, bytes: &[u8], now: MonoTime) {
        let (Some(transfer), Some(frame)) = (&mut self.transfer, Frame::read(bytes)) else {
            return;
        };
        let receiver = transfer.receiver(store_of_generation(frame.generation));
        let Some(peer) = receiver.filter(|peer| peer.channel.generation == frame.generation) else {
            return;
        };

        if frame.kind != FrameKind::Data || !peer.channel.receive(&frame) {
            transfer.has_failed = true;
            return;
        }
        peer.is_open = true;
        peer.last_seen = now;

        let mut input = peer.channel.take_input();
        // Discard the records. The sender only needs the channel's flow control.
        while input.next_record().is_some() {}
        peer.channel.restore_input(input);
    }

    /// Runs one slice (a bounded amount of work) of the transfer. With `is_retry`, sends each new
    /// store a frame even without data.
    pub(super) fn send_slice(
        &mut self,
        core: &mut Core,
        is_retry: bool,
        io: &mut Io<'_>,
    ) -> SliceStatus {
        let mut transfer = self
            .transfer
            .take()
            .expect("the caller checked that a transfer is in progress");
        let is_silent = |receiver: &Receiver| io.time.now.since(receiver.last_seen) > IDLE_TIMEOUT;
        if is_retry && (transfer.has_failed || transfer.receivers.iter().any(is_silent)) {
            self.start_transfer(core, io);
            return SliceStatus::More;
        }

        let slice_end = io.log.slice_end();
        let filter = retained_filter();
        let mut status = SliceStatus::Idle;
        while let Some(from) = transfer.next_retained
            && status == SliceStatus::Idle
            && !transfer.is_congested()
        {
            io.log.meter.count(cost::STORE_MESSAGE);
            if io.log.meter.has_reached(slice_end) {
                status = SliceStatus::More;
            } else if let Some(key) = transfer.sessions.pop() {
                transfer_session(core, key, &mut transfer, io);
            } else {
                status = transfer_retained(core, from, &filter, &mut transfer, io);
            }
        }

        for receiver in &mut transfer.receivers {
            receiver.flush(is_retry, io);
        }
        self.transfer = Some(transfer);
        status
    }

    /// Runs one slice of the sweep that removes transferred retained messages.
    #[inline]
    pub(crate) fn sweep_slice(&mut self, core: &mut Core, io: &Io<'_>) -> SliceStatus {
        if self.sweep_from.is_none() {
            return SliceStatus::Idle;
        }

        let filter = retained_filter();
        let slice_end = io.log.slice_end();
        let mut name = Vec::new();
        while let Some(from) = self.sweep_from {
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
            io.log.meter.count(cost::STORE_MESSAGE);
            self.sweep_from = match io.log.next(from, &filter) {
                SearchResult::Message(sequence) if sequence < core.partition.state.since => {
                    let Some((_, subject, _)) = io.log.sizes(sequence).next() else {
                        return SliceStatus::Reading;
                    };
                    io.log.subject_name(subject, &mut name);
                    if core.partition.has_transferred(&name) {
                        core.messages
                            .removals
                            .push_back(Removal::Replaced(sequence));
                    }
                    Some(sequence + 1)
                }
                SearchResult::More(from) if from < core.partition.state.since => {
                    self.sweep_from = Some(from);
                    return SliceStatus::from_search(&io.log);
                }
                SearchResult::Message(_) | SearchResult::More(_) | SearchResult::End => None,
            };
        }
        SliceStatus::Idle
    }
}

fn transfer_session(core: &Core, key: SessionKey, transfer: &mut Transfer, io: &Io<'_>) {
    let session = &core.sessions[key];
    let sender_index = core.partition.index;
    if session.as_group().is_some() {
        // Shared subscriptions are not sent, because their first member recreates them.
        return;
    }

    // Only the first store sends subscriptions.
    let mut subscriptions = Vec::new();
    if sender_index == 0 {
        session.write_subscriptions(&mut subscriptions);
    }
    let mut scans = Vec::new();
    for addition in session.scans().filter_map(RetainedScan::to_addition) {
        addition.write(&mut scans);
    }

    for Receiver { channel, .. } in &mut transfer.receivers {
        let index = store_of_generation(channel.generation);
        let will = session
            .will()
            .filter(|will| core.partition.next_owner_of(will.content.subject) == index);
        if sender_index > 0 && will.is_none() && scans.is_empty() {
            continue;
        }

        let transferred = TransferredSession {
            id: &session.id,
            token: session.token,
            settings: session.settings,
            left_at: session.durable.as_ref().map(|durable| durable.left_at),
            will,
            stamp: session.stamp,
            subscriptions: &subscriptions,
            scans: &scans,
        };
        let start_offset = channel.end_offset();
        channel.push(&Request::TransferSession {
            from: sender_index,
            transferred,
        });
        let bytes = usize::try_from(channel.end_offset() - start_offset).expect("it is in memory");
        io.count_with_copy(cost::LOOKUP, bytes);
    }
}

/// Sends the next retained message if its topic moves. Replaced messages are sent too, in order.
fn transfer_retained(
    core: &Core,
    next: Sequence,
    filter: &Filter,
    transfer: &mut Transfer,
    io: &mut Io<'_>,
) -> SliceStatus {
    let sender_index = core.partition.index;
    let wall = io.time.wall;
    let sequence = match io.log.next(next, filter) {
        SearchResult::Message(sequence) => sequence,
        SearchResult::More(next) => {
            transfer.next_retained = Some(next);
            return SliceStatus::from_search(&io.log);
        }
        SearchResult::End => {
            transfer.next_retained = None;
            for Receiver { channel, .. } in &mut transfer.receivers {
                channel.push(&Request::Given { from: sender_index });
            }
            return SliceStatus::Idle;
        }
    };

    let message = match io.log.get(sequence) {
        Lookup::Reading => return SliceStatus::Reading,
        Lookup::Ready(stored) => LoadedMessage::from_stored(&stored, wall),
        Lookup::NotFound | Lookup::Damaged => None,
    };
    transfer.next_retained = Some(sequence + 1);

    let mut bytes = 0;
    if let Some(message) = message
        && core.partition.owns(message.content.subject)
        && let Some(receiver) =
            transfer.receiver(core.partition.next_owner_of(message.content.subject))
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
        receiver.channel.push(&Request::TransferRetained {
            from: sender_index,
            content,
        });
        bytes = content.bytes();
    }
    io.log.meter.count(bytes / cost::COPIED_BYTES_PER_STEP);
    SliceStatus::Idle
}

fn retained_filter() -> Filter {
    Filter::new(Pattern::new(&[RETAINED, b">"].concat()))
}
