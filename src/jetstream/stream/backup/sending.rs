//! Sends a stream's backup in chunks. It reads only as far ahead as the client's acks allow. It
//! reads from a *view* of the log, which retains messages that are removed later, so the backup is
//! a point-in-time copy.
//!
//! Removed messages keep their disk space until the backup has read them, and deleted messages in
//! the same files are not overwritten until then.

use super::timeout::TransferTimeout;
use super::{CHUNK_BYTES_DEFAULT, TransferState, Transfers};
use crate::advisory::Transfer;
use crate::api::{self, BackupDescription, BackupRequest, StreamState};
use crate::backup::{BackupConsumer, CONSUMER_ENTRY, Entry, STATE_ENTRY, Writer};
use crate::consumer::config::{ConsumerConfig, is_reserved_destination};
use crate::consumer::{BackupProgress, Interest};
use crate::errors::{self, ApiError};
use crate::json::{self, Time};
use crate::stream::admission::IdExport;
use crate::stream::core::Core;
use crate::stream::sourcing::SavedPositions;
use crate::stream::timers::ended::EndedSchedules;
use crate::stream::{
    OutboundMessage, Quota, Request, SliceStatus, StreamEffect, StreamSubscription,
};
use std::fmt::Debug;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::{is_pedantic_publish, is_publishable};
use trunkline_log::{Lookup, Position, Sequence, ViewId, ViewItem};

/// The contents of a backup's first entry.
#[derive(serde::Serialize)]
struct StateEntry {
    #[serde(flatten)]
    state: StreamState,
    #[serde(flatten)]
    ended_schedules: EndedSchedules,
    #[serde(flatten)]
    positions: SavedPositions,
}

#[derive(Debug)]
pub(super) struct OutgoingBackup {
    deliver_subject: Vec<u8>,
    /// The prefix of the chunks' reply subjects.
    ack_prefix: String,
    start: Time,
    /// The log position that must be durable before a chunk is sent.
    waits_for: Position,
    /// The deadline for a subscriber to the deliver subject to appear. `None` once sending has
    /// started.
    subscriber_deadline: Option<MonoTime>,
    writer: Writer,
    /// The consumers not yet written, in reverse order.
    consumers: Vec<CapturedConsumer>,
    /// The IDs of removed messages not yet written. `None` once all are written.
    removed_ids: Option<IdExport>,
    /// The view of the messages not yet written. `None` once all are written.
    view: Option<ViewId>,
    /// The last message that had to be read from disk.
    last_read: Option<Sequence>,
    chunk_bytes: usize,
    /// The flow control window: how many chunks may be in flight.
    window: usize,
    /// How many more chunks may be sent without a further ack.
    credit: usize,
    sent_chunks: u64,
    /// The time of the latest progress.
    last_progress_at: MonoTime,
    timeout: TransferTimeout,
    pub(super) wake_at: MonoTime,
}

/// A consumer as of the backup's request.
#[derive(Debug)]
struct CapturedConsumer {
    config: ConsumerConfig,
    progress: Vec<u8>,
}

const MAX_BACKUPS: u8 = 8;
/// The minimum, default and maximum sizes of a chunk and of the window.
const CHUNK_BYTES: SizeBounds = SizeBounds {
    min: 1 << 10,
    default: CHUNK_BYTES_DEFAULT,
    max: 1 << 20,
};
const WINDOW_BYTES: SizeBounds = SizeBounds {
    min: 1 << 10,
    default: 8 << 20,
    max: 32 << 20,
};
const SUBSCRIBER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long the disk may stall a backup.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);
/// A view may retain this many bytes of removed messages even when the server is out of index
/// memory.
const MIN_RETAINED_BYTES: usize = 1 << 20;
const TOO_MANY_REMOVED: &str = "500 too many messages were removed during the backup";

/// The range and the default of a size that a client may request.
#[derive(Clone, Copy, Debug)]
struct SizeBounds {
    min: usize,
    default: usize,
    max: usize,
}

fn clamp_size(requested: i64, bounds: SizeBounds) -> usize {
    let SizeBounds { min, default, max } = bounds;
    match requested {
        0 => default,
        _ => usize::try_from(requested).unwrap_or(0).clamp(min, max),
    }
}

impl Transfers<'_> {
    pub(in crate::stream) fn start_backup(
        &mut self,
        request: &Request<'_>,
    ) -> Result<(), ApiError> {
        let options: BackupRequest = request.required_body(&self.core.server)?;
        let deliver_subject = options.deliver_subject.into_bytes();
        if !is_publishable(&deliver_subject)
            || !is_pedantic_publish(&deliver_subject)
            || is_reserved_destination(&deliver_subject)
        {
            return Err(errors::SNAPSHOT_DELIVER_SUBJECT_INVALID);
        }
        if !options.no_consumers && !self.core.damage.offline_consumers.is_empty() {
            return Err(errors::STREAM_SNAPSHOT
                .with("a consumer is damaged: delete it, or leave out consumers"));
        }

        let transfers = self.state.get_or_insert_default();
        let Some(number) = (0..MAX_BACKUPS).find(|number| !transfers.outgoing.contains_key(number))
        else {
            let reason = "too many snapshots of this stream are under way";
            return Err(errors::STREAM_SNAPSHOT.with(reason));
        };

        // Capture the stream's state and its consumers. The view below captures its messages.
        let consumers = if options.no_consumers {
            Vec::new()
        } else {
            capture_consumers(self.core)
        };
        let state = self.core.state();
        let start = Time::since_epoch(self.core.time.wall);
        let writer = start_writer(self.core, consumers.len(), start);

        let stream_state = StreamState::new(&state, self.core.consumer_count());
        let mut config = self.core.config.clone();
        crate::config::remove_private_keys(&mut config.metadata);
        let description = BackupDescription {
            config: Some(config),
            state: Some(stream_state.clone()),
        };
        let payload = api::serialize_response(request.call.response_type, Ok(description));
        self.core.respond(request.reply, b"", &payload);

        let chunk_bytes =
            clamp_size(options.chunk_size, CHUNK_BYTES).min(self.core.server.max_payload.max(1));
        let window = (clamp_size(options.window_size, WINDOW_BYTES) / chunk_bytes).max(1);
        let token = self.core.random.next_name();
        let ack_prefix = format!("$JS.SNAPSHOT.ACK.{}.{token}", self.core.config.name);
        let ack_subject = format!("{ack_prefix}.>");
        transfers.subscribe(StreamSubscription::Backup(number), Some(ack_subject));
        transfers.events.push_back(Transfer::BackupBegins {
            state: Box::new(stream_state),
        });

        let now = self.core.time.now;
        let backup = OutgoingBackup {
            deliver_subject,
            ack_prefix,
            start,
            waits_for: self.core.log.end(),
            subscriber_deadline: Some(now.after(SUBSCRIBER_TIMEOUT)),
            writer,
            consumers,
            removed_ids: Some(IdExport::up_to(state.last)),
            view: Some(self.core.log.views().open()),
            last_read: None,
            chunk_bytes,
            window,
            credit: window,
            sent_chunks: 0,
            last_progress_at: now,
            timeout: TransferTimeout::for_chunk_size(chunk_bytes),
            wake_at: now.after(POLL_INTERVAL),
        };
        transfers.outgoing.insert(number, backup);
        Ok(())
    }
}

/// Starts a backup's output with its first entry.
fn start_writer(stream: &Core, consumer_count: usize, start: Time) -> Writer {
    let payload = &json::write(&StateEntry {
        state: StreamState::new(&stream.state(), consumer_count),
        ended_schedules: EndedSchedules::from_log(&stream.log),
        positions: SavedPositions::from_log(&stream.log),
    });

    let mut writer = Writer::default();
    writer.add(&Entry {
        name: STATE_ENTRY,
        time: start.nanos(),
        payload,
        ..Entry::default()
    });
    writer
}

/// Returns the consumers that lists show, in reverse order.
fn capture_consumers(stream: &mut Core) -> Vec<CapturedConsumer> {
    let configs: Vec<_> = stream
        .consumers
        .iter()
        .filter(|consumer| !consumer.config().direct)
        .map(|consumer| ConsumerConfig {
            name: consumer.name().to_owned(),
            ..consumer.config().clone()
        })
        .collect();

    let mut captured = Vec::new();
    for config in configs.into_iter().rev() {
        let Some(consumer) = stream.consumers.get_mut(&config.name) else {
            continue;
        };
        let progress = consumer.encode_full_state();
        let steps = cost::LOOKUP + progress.len() / cost::COPIED_BYTES_PER_STEP;
        stream.log.meter.count(steps);

        // Encoding has reset the consumer's unsaved changes, so this state must be saved too. Later
        // deltas are based on it.
        if !config.mem_storage || stream.log.is_replicated() {
            stream.log.put_state(config.name.as_bytes(), &progress);
        }
        captured.push(CapturedConsumer { config, progress });
    }
    captured
}

impl TransferState {
    pub(super) fn handle_ack(&mut self, number: u8, now: MonoTime) {
        if let Some(backup) = self.outgoing.get_mut(&number) {
            if backup.credit == 0 {
                let pause = now.since(backup.last_progress_at);
                backup.timeout.record_pause(pause);
            }
            backup.credit = backup.window.min(backup.credit + 1);
            backup.last_progress_at = now;
        }
    }

    pub(in crate::stream) fn run_backups(
        &mut self,
        stream: &mut Core,
        quota: &Quota,
        clients: &mut dyn Interest,
    ) -> SliceStatus {
        let mut status = SliceStatus::Idle;
        let mut ended = Vec::new();
        for (number, backup) in &mut self.outgoing {
            if !quota.has_index
                && let Some(view) = backup.view
                && stream.log.views().retained_bytes(view) > MIN_RETAINED_BYTES
            {
                // Otherwise the backup's memory would cause publishes to be rejected.
                ended.push((*number, Some(TOO_MANY_REMOVED.to_owned())));
                continue;
            }

            let send = &mut |chunk| self.effects.push_back(StreamEffect::Send(chunk));
            match backup.run(stream, clients, send) {
                Ok(Some(backup_status)) => status = status.or(backup_status),
                Ok(None) => ended.push((*number, None)),
                Err(failure) => ended.push((*number, Some(failure))),
            }
        }

        for (number, failure) in ended {
            self.end_backup(stream, number, failure.as_deref());
        }
        status
    }

    pub(super) fn stop_backups(&mut self, stream: &mut Core) {
        while let Some(number) = self.outgoing.keys().next().copied() {
            self.end_backup(stream, number, Some("500 the stream has left this server"));
        }
    }

    /// Ends a backup. `failure` is the error status for the client.
    fn end_backup(&mut self, stream: &mut Core, number: u8, failure: Option<&str>) {
        let backup = self
            .outgoing
            .remove(&number)
            .expect("a backup is only ended once");
        if let Some(view) = backup.view {
            stream.log.views().close(view);
        }

        // An empty message ends the chunks.
        let headers = match failure {
            Some(status) => format!("NATS/1.0 {status}\r\n\r\n"),
            None if backup.sent_chunks > 0 => "NATS/1.0 204\r\n\r\n".to_owned(),
            None => String::new(),
        };
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: backup.deliver_subject,
            headers,
            ..OutboundMessage::default()
        }));
        self.subscribe(StreamSubscription::Backup(number), None);

        let mut error = String::new();
        if let Some((_, reason)) = failure.and_then(|status| status.split_once(' ')) {
            error = reason.to_lowercase();
            let text = format!("failed to send its backup: {error}");
            self.effects.push_back(StreamEffect::Warn(text));
        }
        self.events.push_back(Transfer::BackupEnds {
            start: backup.start,
            end: Time::since_epoch(stream.time.wall),
            error,
        });
    }
}

impl OutgoingBackup {
    /// Does a bounded amount of work. Returns `None` once everything is sent. An error is the
    /// status line for the client.
    fn run(
        &mut self,
        stream: &mut Core,
        clients: &mut dyn Interest,
        send: &mut dyn FnMut(OutboundMessage),
    ) -> Result<Option<SliceStatus>, String> {
        let now = stream.time.now;
        let slice_end = stream.log.slice_end();
        if let Some(deadline) = self.subscriber_deadline {
            if stream.log.durable() < self.waits_for {
                return self.await_disk(now, POLL_INTERVAL);
            }

            // Wait at least until `wake_at`, so that the response to the request is sent first.
            // Then wait for a subscriber, up to the deadline.
            if self.wake_at > now {
                return Ok(Some(SliceStatus::Idle));
            }
            if deadline > now && !clients.has_receiver(&self.deliver_subject, b"") {
                self.wake_at = now.after(POLL_INTERVAL);
                return Ok(Some(SliceStatus::Idle));
            }
            self.subscriber_deadline = None;
            self.last_progress_at = now;
        }

        let mut sent_bytes = 0;
        let result = loop {
            if self.credit == 0 {
                self.wake_at = self.last_progress_at.after(self.timeout.current());
                if self.wake_at <= now {
                    return Err("408 No Flow Response".to_owned());
                }
                break Ok(Some(SliceStatus::Idle));
            }
            if stream.log.meter.has_reached(slice_end) {
                break Ok(Some(SliceStatus::More));
            }

            // Send a full chunk, or the final partial one. Otherwise produce more output.
            let unsent = &self.writer.compressed[sent_bytes..];
            if let Some(chunk) = unsent.get(..self.chunk_bytes) {
                self.sent_chunks += 1;
                self.credit -= 1;
                self.last_progress_at = now;
                let steps = cost::OPERATION + chunk.len() / cost::COPIED_BYTES_PER_STEP;
                stream.log.meter.count(steps);
                send(OutboundMessage {
                    to: self.deliver_subject.clone(),
                    reply: format!("{}.{}.{}", self.ack_prefix, chunk.len(), self.sent_chunks),
                    payload: chunk.to_vec(),
                    ..OutboundMessage::default()
                });
                sent_bytes += chunk.len();
            } else if self.view.is_none() {
                if !unsent.is_empty() {
                    send(OutboundMessage {
                        to: self.deliver_subject.clone(),
                        payload: unsent.to_vec(),
                        ..OutboundMessage::default()
                    });
                }
                break Ok(None);
            } else if self.write_next(stream)? {
                self.last_progress_at = now;
            } else {
                break self.await_disk(now, Duration::from_secs(1));
            }
        };

        self.writer.compressed.drain(..sent_bytes);
        result
    }

    fn await_disk(
        &mut self,
        now: MonoTime,
        interval: Duration,
    ) -> Result<Option<SliceStatus>, String> {
        self.wake_at = now.after(interval);
        if self.last_progress_at.after(DISK_TIMEOUT) > now {
            Ok(Some(SliceStatus::Reading))
        } else {
            Err("500 the files of the stream cannot be read or written".to_owned())
        }
    }

    /// Writes one entry. Returns `false` if it must be read from disk first.
    #[inline]
    fn write_next(&mut self, stream: &mut Core) -> Result<bool, String> {
        if let Some(CapturedConsumer { config, progress }) = self.consumers.pop() {
            let state = BackupProgress::from_record(&progress, &config)
                .map_err(|error| format!("500 {error}"))?;
            let name = format!("{CONSUMER_ENTRY}{}", config.name);
            let payload = &json::write(&BackupConsumer { config, state });
            stream.log.meter.count(payload.len() * cost::JSON_BYTE);
            self.writer.add(&Entry {
                name: name.as_bytes(),
                time: self.start.nanos(),
                payload,
                ..Entry::default()
            });
            return Ok(true);
        }

        if let Some(removed_ids) = &mut self.removed_ids {
            match removed_ids.next_annex(&stream.log) {
                Some(annex) => {
                    let steps = cost::LOOKUP + annex.len() / cost::TLS_RECORD_BYTES;
                    stream.log.meter.count(steps);
                    self.writer.add_annex(&annex);
                }
                None => self.removed_ids = None,
            }
            return Ok(true);
        }

        self.write_message(stream)
    }

    /// Writes the view's next message, or ends the output. Returns `false` if the message must be
    /// read from disk first.
    #[inline]
    fn write_message(&mut self, stream: &mut Core) -> Result<bool, String> {
        let view = self
            .view
            .expect("the view is open until all messages are written");
        let sequence = match stream.log.views().next(view) {
            ViewItem::Message(sequence) => sequence,
            ViewItem::Lost => return Err(TOO_MANY_REMOVED.to_owned()),
            ViewItem::End => {
                self.writer.finish();
                stream.log.views().close(view);
                self.view = None;
                return Ok(true);
            }
        };

        let bytes = match stream.log.views().get(view, sequence) {
            Lookup::Reading => {
                if let Some(previous) = self.last_read.replace(sequence)
                    && previous != sequence
                {
                    stream.log.cache().evict_consumed(previous);
                }
                return Ok(false);
            }
            Lookup::Damaged => return Err(format!("500 message {sequence} is damaged")),
            Lookup::NotFound => unreachable!("a view keeps its messages"),
            Lookup::Ready(stored) => {
                let headers = stored.headers();
                let payload = stored.payload();
                let time = i64::try_from(stored.time).unwrap_or(i64::MAX);
                self.writer.add(&Entry {
                    name: stored.subject,
                    time,
                    sequence,
                    headers,
                    payload,
                });
                headers.len() + payload.len()
            }
        };

        let steps = cost::LOOKUP + bytes / cost::TLS_RECORD_BYTES;
        stream.log.meter.count(steps);
        stream.log.views().advance_past(view, sequence);
        Ok(true)
    }
}
