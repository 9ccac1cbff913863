//! Sends a stream's backup in chunks. It reads only as far ahead as the client's acks allow. It
//! reads from a *view* of the log, which retains messages that are removed later, so the backup is
//! a point-in-time copy.

use super::timeout::TransferTimeout;
use super::{BackupConsumer, Backups, CHUNK_BYTES_DEFAULT, CONSUMER_ENTRY, STATE_ENTRY, Transfers};
use crate::advisory::Transfer;
use crate::api::{self, BackupDescription, BackupRequest, StreamState};
use crate::backup::{Entry, Writer};
use crate::consumer::config::ConsumerConfig;
use crate::consumer::{BackupProgress, Interest};
use crate::errors::{self, ApiError};
use crate::json::{self, Time};
use crate::stream::core::Core;
use crate::stream::{OutboundMessage, Quota, Request, Rest, StreamEffect, StreamSubscription};
use std::fmt::Debug;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::subject::{is_pedantic_publish, is_publishable};
use trunkline_log::{InView, Lookup, Position, Sequence, ViewId};

#[derive(Debug)]
pub(super) struct OutgoingBackup {
    to: Vec<u8>,
    /// The prefix of the chunks' reply subjects.
    acks: String,
    start: Time,
    /// The log position that must be durable before a chunk is sent.
    waits_for: Position,
    /// The deadline for a subscriber to the deliver subject to appear. `None` once sending has
    /// started.
    waits_until: Option<Now>,
    writer: Writer,
    /// The consumers not yet written, each with its progress record.
    consumers: Vec<(ConsumerConfig, Vec<u8>)>,
    /// The view of the messages not yet written. `None` once all are written.
    view: Option<ViewId>,
    /// The last message that had to be read from disk.
    awaited: Option<Sequence>,
    chunk_bytes: usize,
    /// The flow control window, in chunks: how many may be sent now without a further ack, and the
    /// maximum.
    window: (usize, usize),
    sent: u64,
    /// The time of the latest progress.
    moved_at: Now,
    patience: TransferTimeout,
    pub(super) wake: Now,
}

const SNAPSHOTS_MAX: u8 = 8;
/// The minimum, default and maximum sizes of a chunk and of the window.
const CHUNK_BYTES: [usize; 3] = [1 << 10, CHUNK_BYTES_DEFAULT, 1 << 20];
const WINDOW_BYTES: [usize; 3] = [1 << 10, 8 << 20, 32 << 20];
const SUBSCRIBER_WAIT: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(1);
/// How long the disk may stall a backup.
const DISK_WAIT_MAX: Duration = Duration::from_secs(60);
/// A view may retain this many bytes of removed messages even when the server is out of index
/// memory.
const KEPT_BYTES_MIN: usize = 1 << 20;
const OVERTAKEN: &str = "500 too many messages were removed during the backup";

fn size(wanted: i64, [least, default, most]: [usize; 3]) -> usize {
    match wanted {
        0 => default,
        _ => usize::try_from(wanted).unwrap_or(0).clamp(least, most),
    }
}

impl Transfers<'_> {
    pub(in crate::stream) fn begin_backup(
        &mut self,
        request: &Request<'_>,
    ) -> Result<(), ApiError> {
        let wanted: BackupRequest = request.needed(&self.core.server)?;
        let to = wanted.deliver_subject.into_bytes();
        if !is_publishable(&to) || !is_pedantic_publish(&to) {
            return Err(errors::SNAPSHOT_DELIVER_SUBJECT_INVALID);
        }
        if !wanted.no_consumers && !self.core.damage.offline_consumers.is_empty() {
            return Err(errors::STREAM_SNAPSHOT
                .with("a consumer is damaged: delete it, or leave out consumers"));
        }
        let is_taken = |number: &u8| {
            self.backups
                .as_ref()
                .is_some_and(|own| own.backups.contains_key(number))
        };
        let number = (0..SNAPSHOTS_MAX).find(|number| !is_taken(number));
        let number = number.ok_or_else(|| {
            errors::STREAM_SNAPSHOT.with("too many snapshots of this stream are under way")
        })?;
        let consumers = if wanted.no_consumers {
            Vec::new()
        } else {
            self.capture_consumers()
        };
        let state = self.core.state();
        let start = Time::since_epoch(self.core.time.wall);
        let mut writer = Writer::default();
        let payload = &json::write(&StreamState::new(&state, consumers.len()));
        writer.add(&Entry {
            name: STATE_ENTRY,
            time: start.nanos(),
            payload,
            ..Entry::default()
        });
        let shown = StreamState::new(&state, self.core.consumer_count());
        let mut config = self.core.config.clone();
        if self.core.server.is_strict {
            crate::config::remove_status(&mut config.metadata);
        }
        let answer = BackupDescription {
            config: Some(config),
            state: Some(shown.clone()),
        };
        self.core.answer(
            request.reply,
            b"",
            &api::answer(request.call.answer, Ok(answer)),
        );

        let chunk_bytes =
            size(wanted.chunk_size, CHUNK_BYTES).min(self.core.server.max_payload.max(1));
        let window = (size(wanted.window_size, WINDOW_BYTES) / chunk_bytes).max(1);
        let acks = format!(
            "$JS.SNAPSHOT.ACK.{}.{}",
            self.core.config.name,
            self.core.random.name()
        );
        let now = self.core.time.now;
        let own = self.backups.get_or_insert_default();
        own.effects.push_back(StreamEffect::Listen(
            StreamSubscription::Backup(number),
            Some(format!("{acks}.>")),
        ));
        own.events.push_back(Transfer::BackupBegins {
            state: Box::new(shown),
        });
        let backup = OutgoingBackup {
            to,
            acks,
            start,
            waits_for: self.core.log.end(),
            waits_until: Some(now.after(SUBSCRIBER_WAIT)),
            writer,
            consumers,
            view: Some(self.core.log.views().open()),
            awaited: None,
            chunk_bytes,
            window: (window, window),
            sent: 0,
            moved_at: now,
            patience: TransferTimeout::for_chunks_of(chunk_bytes),
            wake: now.after(LOOK_EVERY),
        };
        own.backups.insert(number, backup);
        Ok(())
    }

    fn capture_consumers(&mut self) -> Vec<(ConsumerConfig, Vec<u8>)> {
        let listed = self.core.consumers.iter().filter(|it| !it.config().direct);
        let configs: Vec<_> = listed
            .map(|it| ConsumerConfig {
                name: it.name().to_owned(),
                ..it.config().clone()
            })
            .collect();
        let with_progress = |config: ConsumerConfig| {
            let progress = self.core.consumers.get_mut(&config.name)?.whole_state();
            self.core
                .log
                .meter
                .count(price::LOOK_UP + progress.len() / price::COPIED);
            // Encoding has reset the consumer's unsaved changes, so this state must be saved too.
            // Later deltas are based on it.
            if !config.mem_storage || self.core.log.is_replicated() {
                self.core.log.put_state(config.name.as_bytes(), &progress);
            }
            Some((config, progress))
        };
        configs
            .into_iter()
            .rev()
            .filter_map(with_progress)
            .collect()
    }
}

impl Backups {
    pub(super) fn take_ack(&mut self, number: u8, now: Now) {
        if let Some(backup) = self.backups.get_mut(&number) {
            let (open, most) = backup.window;
            if open == 0 {
                backup.patience.note_pause(now.since(backup.moved_at));
            }
            backup.window.0 = most.min(open + 1);
            backup.moved_at = now;
        }
    }

    pub(in crate::stream) fn run_snapshots(
        &mut self,
        stream: &mut Core,
        quota: &Quota,
        clients: &mut dyn Interest,
    ) -> Rest {
        let mut rest = Rest::Idle;
        let mut ended = Vec::new();
        for (number, backup) in &mut self.backups {
            let takes_memory = |view: ViewId| stream.log.views().kept_bytes(view) > KEPT_BYTES_MIN;
            if !quota.has_index && backup.view.is_some_and(takes_memory) {
                // Otherwise the backup's memory would cause publishes to be rejected.
                ended.push((*number, Some(OVERTAKEN.to_owned())));
                continue;
            }
            match backup.run(stream, clients, &mut |chunk| {
                self.effects.push_back(StreamEffect::Send(chunk))
            }) {
                Ok(Some(own)) => rest = rest.or(own),
                Ok(None) => ended.push((*number, None)),
                Err(status) => ended.push((*number, Some(status))),
            }
        }
        for (number, failure) in ended {
            self.end_snapshot(stream, number, failure.as_deref());
        }
        rest
    }

    pub(super) fn stop_snapshots(&mut self, stream: &mut Core) {
        while let Some(number) = self.backups.keys().next().copied() {
            self.end_snapshot(stream, number, Some("500 the stream has left this server"));
        }
    }

    /// Ends a backup. `failure` is the error status for the client.
    fn end_snapshot(&mut self, stream: &mut Core, number: u8, failure: Option<&str>) {
        let backup = self.backups.remove(&number).expect("a backup is only ended once");
        if let Some(view) = backup.view {
            stream.log.views().close(view);
        }
        let status = failure.or_else(|| (backup.sent > 0).then_some("204"));
        let headers = status
            .map(|it| format!("NATS/1.0 {it}\r\n\r\n"))
            .unwrap_or_default();
        let error = failure
            .and_then(|it| it.split_once(' '))
            .map(|(_, why)| why.to_lowercase());
        let end = OutboundMessage {
            to: backup.to,
            headers,
            ..OutboundMessage::default()
        };
        self.effects.extend([
            StreamEffect::Send(end),
            StreamEffect::Listen(StreamSubscription::Backup(number), None),
        ]);
        self.effects.extend(
            error
                .iter()
                .map(|why| StreamEffect::Warn(format!("failed to send its backup: {why}"))),
        );
        self.events.push_back(Transfer::BackupEnds {
            start: backup.start,
            end: Time::since_epoch(stream.time.wall),
            error: error.unwrap_or_default(),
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
    ) -> Result<Option<Rest>, String> {
        let now = stream.time.now;
        let slice = stream.log.slice();
        if let Some(until) = self.waits_until {
            if stream.log.durable() < self.waits_for {
                return self.await_disk(now, LOOK_EVERY);
            }
            // Wait at least until `wake_at`, so that the response to the request is sent first.
            // Then wait for a subscriber, up to the deadline.
            if self.wake > now || until > now && !clients.has_receiver(&self.to, b"") {
                self.wake = if self.wake > now {
                    self.wake
                } else {
                    now.after(LOOK_EVERY)
                };
                return Ok(Some(Rest::Idle));
            }
            self.waits_until = None;
            self.moved_at = now;
        }
        let mut taken = 0;
        let result = loop {
            let packed = &self.writer.packed[taken..];
            if self.window.0 == 0 {
                self.wake = self.moved_at.after(self.patience.silence_max());
                break if self.wake > now {
                    Ok(Some(Rest::Idle))
                } else {
                    Err("408 No Flow Response".to_owned())
                };
            } else if stream.log.meter.has_reached(slice) {
                break Ok(Some(Rest::More));
            } else if let Some(chunk) = packed.get(..self.chunk_bytes) {
                (self.sent, self.window.0, self.moved_at) = (self.sent + 1, self.window.0 - 1, now);
                let reply = format!("{}.{}.{}", self.acks, chunk.len(), self.sent);
                stream
                    .log
                    .meter
                    .count(price::OPERATION + chunk.len() / price::COPIED);
                send(OutboundMessage {
                    to: self.to.clone(),
                    reply,
                    payload: chunk.to_vec(),
                    ..OutboundMessage::default()
                });
                taken += chunk.len();
            } else if self.view.is_none() {
                if !packed.is_empty() {
                    send(OutboundMessage {
                        to: self.to.clone(),
                        payload: packed.to_vec(),
                        ..OutboundMessage::default()
                    });
                }
                break Ok(None);
            } else if self.write_next(stream)? {
                self.moved_at = now;
            } else {
                break self.await_disk(now, Duration::from_secs(1));
            }
        };
        self.writer.packed.drain(..taken);
        result
    }

    fn await_disk(&mut self, now: Now, pause: Duration) -> Result<Option<Rest>, String> {
        self.wake = now.after(pause);
        if self.moved_at.after(DISK_WAIT_MAX) > now {
            Ok(Some(Rest::Reading))
        } else {
            Err("500 the files of the stream cannot be read or written".to_owned())
        }
    }

    /// Writes one entry. Returns `false` if it must be read from disk first.
    #[inline]
    fn write_next(&mut self, stream: &mut Core) -> Result<bool, String> {
        if let Some((config, progress)) = self.consumers.pop() {
            let state =
                BackupProgress::of(&progress, &config).map_err(|error| format!("500 {error}"))?;
            let name = format!("{CONSUMER_ENTRY}{}", config.name);
            let payload = &json::write(&BackupConsumer { config, state });
            stream.log.meter.count(payload.len() * price::JSON_BYTE);
            self.writer.add(&Entry {
                name: name.as_bytes(),
                time: self.start.nanos(),
                payload,
                ..Entry::default()
            });
            return Ok(true);
        }
        let view = self.view.expect("the view is open until all messages are written");
        let sequence = match stream.log.views().next(view) {
            InView::Message(sequence) => sequence,
            InView::Lost => return Err(OVERTAKEN.to_owned()),
            InView::End => {
                self.writer.finish();
                stream.log.views().close(view);
                self.view = None;
                return Ok(true);
            }
        };
        let bytes = match stream.log.views().get(view, sequence) {
            Lookup::Reading => {
                if let Some(passed) = self.awaited.replace(sequence).filter(|it| *it != sequence) {
                    stream.log.cache().free_passed(passed);
                }
                return Ok(false);
            }
            Lookup::Damaged => return Err(format!("500 message {sequence} is damaged")),
            Lookup::Gone => unreachable!("a view keeps its messages"),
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
        stream
            .log
            .meter
            .count(price::LOOK_UP + bytes / price::RECORD_BYTES);
        stream.log.views().pass(view, sequence);
        Ok(true)
    }
}
