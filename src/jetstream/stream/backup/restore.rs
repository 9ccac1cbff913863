//! Restores a new stream from the chunks of a backup.
//!
//! A backup is a sequence of *entries*: the stream's state, its consumers, and then its messages.
//! Annexes before the messages have the IDs of removed ones.
//!
//! Messages are applied to the log as on a follower, so the stream's limits remove none until the
//! restore has finished. A chunk is acknowledged once it has been parsed, provided that the disk
//! keeps up. The final response waits until everything is durable.
//!
//! The backup is untrusted: no length in it sizes an allocation, and no name in it is used as a
//! path.

use super::legacy::LegacyRestore;
use super::timeout::TransferTimeout;
use super::{
    BackupConsumer, CHUNK_BYTES_DEFAULT, CONSUMER_ENTRY, STATE_ENTRY, TransferState, Transfers,
};
use crate::advisory::Transfer;
use crate::api::{
    self, BackupState, CREATE_RESPONSE_TYPE, InfoRequest, Kind, RestoreResponse, Success,
};
use crate::backup::{Entry, Next, Reader};
use crate::config::{Storage, is_asset_name};
use crate::consumer::config::{self, ConsumerConfig};
use crate::consumer::{BASE_BYTES, Moment};
use crate::errors::{self, ApiError};
use crate::json::Time;
use crate::stream::admission::{IdImport, STORED_TOKENS_MAX};
use crate::stream::consumer_api::Definitions;
use crate::stream::core::Core;
use crate::stream::follower::Follower;
use crate::stream::readers::StreamInfoJob;
use crate::stream::saved::STREAM;
use crate::stream::sourcing::{LearnedPositions, SavedPositions};
use crate::stream::timers::ended::EndedSchedules;
use crate::stream::{
    OutboundMessage, Publication, Quota, SliceStatus, StreamEffect, StreamSubscription,
};
use std::collections::BTreeMap;
use std::fmt::Debug;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_log::{CLIENT_SEQUENCE_MAX, Change, MESSAGE_BYTES_MAX, NewMessage};

#[derive(Debug)]
pub(super) struct Restore {
    step: RestoreStep,
    reader: Reader,
    content: RestoredContent,
    /// Set if the backup comes from nats-server 2.14 or older.
    legacy: Option<Box<LegacyRestore>>,
    /// The reply subjects of the unacknowledged chunks. Once the final, empty chunk has arrived,
    /// its reply subject is the last one in the list.
    pending_replies: Vec<Vec<u8>>,
    has_last_chunk: bool,
    /// Since when the server has been waiting for the client. `MonoTime::NEVER` while the client
    /// waits for the server.
    idle_since: MonoTime,
    timeout: TransferTimeout,
    start: Time,
    bytes: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum RestoreStep {
    Entries,
    /// All entries have been read, and the consumers are being added.
    Consumers,
    /// The stream is complete, and waits until it may serve.
    Complete,
    Failed(ApiError),
}

/// The result of one slice (a bounded unit of work) of a restore, which says what the stream must
/// do next.
#[derive(Debug)]
pub(in crate::stream) enum RestoreProgress {
    Slice(SliceStatus),
    /// The stream is complete. It must resume its sources at these positions, and start leading.
    Complete(LearnedPositions),
    /// The stream is serving. It must send this response to the client.
    Serving(Box<StreamInfoJob>),
}

/// Everything read from the backup so far, other than messages.
#[derive(Debug, Default)]
pub(super) struct RestoredContent {
    pub(super) state: Option<BackupState>,
    consumers: BTreeMap<String, BackupConsumer>,
    consumers_bytes: usize,
    ended_schedules: EndedSchedules,
    removed_ids: IdImport,
    positions: LearnedPositions,
    saved_positions: SavedPositions,
}

/// Maximum size of an entry that is not a message.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// An allowance for the headers that a stream adds, which can make a stored message exceed
/// `max_payload`.
const ADDED_HEADER_BYTES: usize = 64 << 10;
/// Limits for clients that send chunks without waiting for the responses.
const UNREAD_BYTES_MAX: usize = 192 << 20;
const MAX_PENDING_CHUNKS: usize = 4096;
/// Parsing pauses while more than this many bytes wait for the disk.
const UNWRITTEN_BYTES_MAX: u64 = 8 << 20;

pub(super) fn restore_error(reason: impl std::fmt::Display) -> ApiError {
    errors::STREAM_RESTORE.with(reason)
}

impl Transfers<'_> {
    /// Puts a new stream into the restoring state, and responds with the subject for the backup's
    /// chunks.
    pub(in crate::stream) fn start_restore(&mut self, reply: &[u8], time: Moment) {
        let subject = format!(
            "$JS.SNAPSHOT.RESTORE.{}.{}",
            self.core.config.name,
            self.core.random.next_name()
        );
        self.init_restore(RestoreStep::Entries, time);
        self.core.save(STREAM);
        let backups = self.state.get_or_insert_default();
        backups.effects.push_back(StreamEffect::Subscribe(
            StreamSubscription::Restore,
            Some(subject.clone()),
        ));
        backups.events.push_back(Transfer::RestoreBegins {});
        let response = RestoreResponse {
            deliver_subject: subject,
        };
        self.core.respond(
            reply,
            b"",
            &api::serialize_response(api::RESTORE_RESPONSE_TYPE, Ok(response)),
        );
    }

    /// Handles a stream that was found half restored at startup. It never becomes ready.
    pub(in crate::stream) fn abort_interrupted_restore(&mut self) {
        let error = restore_error("the server has stopped");
        self.init_restore(RestoreStep::Failed(error), self.core.time);
        self.core.is_recovering = true;
        let text = "is deleted: its restore was not finished".to_owned();
        self.state
            .get_or_insert_default()
            .effects
            .extend([StreamEffect::Warn(text), StreamEffect::RestoreFailed]);
    }

    fn init_restore(&mut self, step: RestoreStep, time: Moment) {
        self.core.time = time;
        self.core.is_restoring = true;
        self.state.get_or_insert_default().restore = Some(Box::new(Restore {
            step,
            reader: Reader::default(),
            content: RestoredContent::default(),
            legacy: None,
            pending_replies: Vec::new(),
            has_last_chunk: false,
            idle_since: time.now,
            timeout: TransferTimeout::for_chunk_size(CHUNK_BYTES_DEFAULT),
            start: Time::since_epoch(time.wall),
            bytes: 0,
        }));
    }
}

impl TransferState {
    /// Returns why the restore failed, if it did.
    pub(in crate::stream) fn restore_failure(&self) -> Option<&ApiError> {
        match &self.restore.as_ref()?.step {
            RestoreStep::Failed(error) => Some(error),
            _ => None,
        }
    }

    /// Returns the reply subject and the response for the client of a failed restore. The response
    /// is sent once the stream's name is free again.
    pub(in crate::stream) fn restore_failure_reply(&self) -> Option<(&[u8], Vec<u8>)> {
        let reply = self.restore.as_ref()?.pending_replies.last()?;
        let error = self.restore_failure()?.clone();
        Some((
            reply,
            api::serialize_response(CREATE_RESPONSE_TYPE, Err::<Success, _>(error)),
        ))
    }

    pub(super) fn handle_chunk(&mut self, stream: &mut Core, chunk: &Publication<'_>) {
        let Some(restore) = self.restore.as_mut().filter(|it| !it.has_last_chunk) else {
            return;
        };
        restore
            .pending_replies
            .extend((!chunk.reply.is_empty()).then(|| chunk.reply.to_vec()));
        if chunk.reply.is_empty() {
            return self.fail(stream, restore_error("each chunk needs a reply subject"));
        }
        if restore.reader.bytes() > UNREAD_BYTES_MAX
            || restore.pending_replies.len() > MAX_PENDING_CHUNKS
        {
            return self.fail(
                stream,
                restore_error("chunks come without waiting for their answers"),
            );
        }
        if restore.idle_since < MonoTime::NEVER {
            let idle_time = stream.time.now.since(restore.idle_since);
            restore.timeout.record_pause(idle_time);
        }
        restore.has_last_chunk = chunk.payload.is_empty();
        restore.idle_since = MonoTime::NEVER;
        restore.bytes += chunk.payload.len() as u64;
        if restore.step == RestoreStep::Entries {
            restore.reader.feed(chunk.payload);
        }
    }

    pub(in crate::stream) fn run_restore(
        &mut self,
        follower: &mut Follower<'_>,
        quota: &Quota,
        is_serving: bool,
    ) -> RestoreProgress {
        let Some(restore) = &mut self.restore else {
            return RestoreProgress::Slice(SliceStatus::Idle);
        };
        let result = match restore.step {
            RestoreStep::Entries | RestoreStep::Consumers
                if restore.next_deadline() <= follower.core.time.now =>
            {
                let seconds = restore.timeout.current().as_secs();
                Err(restore_error(format_args!(
                    "no chunk has come for {seconds} s"
                )))
            }
            RestoreStep::Entries => restore.apply_entries(follower, quota),
            RestoreStep::Consumers if restore.has_last_chunk => {
                restore.add_consumers(follower.core)
            }
            RestoreStep::Complete if is_serving && follower.core.is_ready() => {
                return self.finish_restore(follower.core);
            }
            RestoreStep::Consumers => Ok(SliceStatus::Idle),
            RestoreStep::Complete | RestoreStep::Failed(_) => {
                return RestoreProgress::Slice(SliceStatus::Idle);
            }
        };
        let result = result.and_then(|status| {
            if status == SliceStatus::Idle {
                let bytes = restore.reader.bytes()
                    + restore.content.consumers_bytes
                    + restore.content.ended_schedules.bytes();
                TransferState::charge_buffered(&mut self.buffered_bytes, bytes, follower.core)?;
            }
            Ok(status)
        });
        match result {
            // All input has been parsed, so acknowledge its chunks. The final chunk gets the final
            // response instead.
            Ok(SliceStatus::Idle) => {
                let ack_count = restore.pending_replies.len() - usize::from(restore.has_last_chunk);
                for reply in restore.pending_replies.drain(..ack_count) {
                    self.effects.push_back(StreamEffect::Send(OutboundMessage {
                        to: reply,
                        ..OutboundMessage::default()
                    }));
                    restore.idle_since = follower.core.time.now;
                }
                RestoreProgress::Slice(SliceStatus::Idle)
            }
            Ok(_) if restore.step == RestoreStep::Complete => {
                RestoreProgress::Complete(std::mem::take(&mut restore.content.positions))
            }
            Ok(status) => RestoreProgress::Slice(status),
            Err(error) => {
                self.fail(follower.core, error);
                RestoreProgress::Slice(SliceStatus::Idle)
            }
        }
    }

    fn finish_restore(&mut self, stream: &Core) -> RestoreProgress {
        let restore = self.restore.take().expect("a restore is in progress");
        self.buffered_bytes = 0;
        self.effects.extend([
            StreamEffect::Subscribe(StreamSubscription::Restore, None),
            StreamEffect::RestoreCompleted,
        ]);
        self.events.push_back(restore.end_event(stream));
        let reply = restore
            .pending_replies
            .last()
            .expect("the last chunk has a reply subject");
        let info_response = StreamInfoJob::new(
            reply,
            Kind::Restore,
            CREATE_RESPONSE_TYPE,
            &InfoRequest::default(),
        );
        RestoreProgress::Serving(Box::new(info_response))
    }

    pub(super) fn stop_restore(&mut self, stream: &Core) {
        self.mark_failed(
            stream,
            restore_error("the stream is deleted, or the server stops"),
        );
    }

    fn fail(&mut self, stream: &Core, error: ApiError) {
        let text = format!("is deleted: {:?}", error.description);
        if self.mark_failed(stream, error) {
            self.effects
                .extend([StreamEffect::Warn(text), StreamEffect::RestoreFailed]);
        }
    }

    /// Fails the restore with `error`. Returns whether one was in progress.
    fn mark_failed(&mut self, stream: &Core, error: ApiError) -> bool {
        let Some(restore) = self
            .restore
            .as_mut()
            .filter(|it| !matches!(it.step, RestoreStep::Failed(_)))
        else {
            return false;
        };
        restore.step = RestoreStep::Failed(error);
        restore.reader = Reader::default();
        restore.content = RestoredContent::default();
        restore.legacy = None;
        self.buffered_bytes = 0;
        self.effects
            .push_back(StreamEffect::Subscribe(StreamSubscription::Restore, None));
        self.events.push_back(restore.end_event(stream));
        true
    }
}

impl Restore {
    pub(super) fn next_deadline(&self) -> MonoTime {
        match self.step {
            RestoreStep::Entries | RestoreStep::Consumers if !self.has_last_chunk => {
                self.idle_since.after(self.timeout.current())
            }
            _ => MonoTime::NEVER,
        }
    }

    fn end_event(&self, stream: &Core) -> Transfer {
        Transfer::RestoreEnds {
            start: self.start,
            end: Time::since_epoch(stream.time.wall),
            bytes: self.bytes,
        }
    }

    /// Applies one slice of the received entries.
    fn apply_entries(
        &mut self,
        follower: &mut Follower<'_>,
        quota: &Quota,
    ) -> Result<SliceStatus, ApiError> {
        let slice_end = follower.core.log.slice_end();
        let bytes_before = follower.core.log.bytes();
        let message_bytes_max =
            (follower.core.server.max_payload + ADDED_HEADER_BYTES).min(MESSAGE_BYTES_MAX) as u64;
        if follower.core.log.write_error().is_some() {
            return Err(restore_error("the files cannot be written"));
        }
        if follower.core.log.pending_bytes() > UNWRITTEN_BYTES_MAX {
            return Ok(SliceStatus::Reading);
        }
        let capacity = remaining_capacity(follower.core, quota);
        let mut status = SliceStatus::More;
        while status == SliceStatus::More && !follower.core.log.meter.has_reached(slice_end) {
            if let Some(legacy) = self.legacy.as_mut().filter(|it| it.has_records()) {
                status = legacy.apply_records(&mut self.content, follower)?;
                continue;
            }
            let expects_files = self.content.awaits_files();
            match self
                .reader
                .next(if expects_files {
                    FILE_BYTES_MAX
                } else {
                    message_bytes_max
                })
                .map_err(restore_error)?
            {
                Next::Decompressed(bytes) => follower
                    .core
                    .log
                    .meter
                    .count(cost::TLS_RECORD + bytes / cost::TLS_RECORD_BYTES),
                Next::Entry(entry) if expects_files => {
                    self.content.handle_file(follower.core, &entry, capacity)?
                }
                Next::Entry(entry) => self.content.handle_message(follower, &entry)?,
                Next::File(name, bytes) => self.legacy.get_or_insert_default().handle_file(
                    &mut self.content,
                    follower.core,
                    &name,
                    bytes,
                )?,
                Next::End if self.legacy.is_some() => {
                    self.legacy
                        .take()
                        .expect("the match guard has checked for a legacy restore")
                        .finish(&mut self.content, follower.core)?;
                    self.content.end_messages(follower);
                    self.step = RestoreStep::Consumers;
                    break;
                }
                Next::NeedsInput if !self.has_last_chunk => status = SliceStatus::Idle,
                Next::End if !expects_files => {
                    self.content.end_messages(follower);
                    self.step = RestoreStep::Consumers;
                    break;
                }
                Next::NeedsInput | Next::End => return Err(restore_error("backup was truncated")),
            }

            if let Some(annex) = self.reader.take_annex() {
                self.content.handle_annex(follower.core, &annex, quota)?;
            }
        }
        let grown = follower.core.log.bytes().saturating_sub(bytes_before);
        if grown > capacity || grown > 0 && !quota.has_index {
            Err(insufficient_storage(follower.core))
        } else {
            Ok(status)
        }
    }

    /// Adds one slice of the consumers. After the last one, the stream is complete.
    fn add_consumers(&mut self, stream: &mut Core) -> Result<SliceStatus, ApiError> {
        let slice_end = stream.log.slice_end();
        let time = stream.time;
        while let Some((_, consumer)) = self.content.consumers.pop_first() {
            stream.check_key_order(&consumer.config)?;
            let seconds = time.wall / 1_000_000_000;
            let state = consumer
                .state
                .to_state(stream.state().last, &consumer.config, seconds);
            let created = Time::since_epoch(time.wall);
            Definitions::new(stream, &mut None).add_restored(
                consumer.config,
                created,
                state.as_ref(),
            );
            if stream.log.meter.has_reached(slice_end) {
                return Ok(SliceStatus::More);
            }
        }
        for name in stream
            .consumers
            .names_after("")
            .map(str::to_owned)
            .collect::<Vec<_>>()
        {
            stream.consumers.start(&name);
        }
        stream.await_clients(None);
        std::mem::take(&mut self.content.saved_positions)
            .restore(&mut stream.log, &mut self.content.positions);
        self.step = RestoreStep::Complete;
        self.reader = Reader::default();
        stream.is_restoring = false;
        stream.save(STREAM);

        Ok(SliceStatus::More)
    }
}

pub(super) fn consumer_error(consumer: &str, reason: &dyn std::fmt::Display) -> ApiError {
    restore_error(format_args!(
        "failed to add consumer {consumer:?}: {reason}"
    ))
}

/// Sets the name of a consumer from another server, validates its configuration, and fills in its
/// defaults. `other_bytes` is additional memory to account for.
pub(super) fn check_consumer(
    stream: &Core,
    name: &str,
    config: &mut ConsumerConfig,
    other_bytes: usize,
) -> Result<(), ApiError> {
    if !is_asset_name(name) || name.len() > 255 {
        return Err(consumer_error(name, &"that is no name of a consumer"));
    }
    name.clone_into(&mut config.name);
    let context = stream.config_context();
    config::fill_defaults(config, &context, false)
        .and_then(|()| config::check(config, &context))
        .and_then(|()| stream.check_growth(0, BASE_BYTES + config.memory_bytes() + other_bytes))
        .map_err(|error| consumer_error(name, &error.description))
}

#[inline]
pub(super) fn check_subject(name: &[u8], sequence: u64) -> Result<Subject<'_>, ApiError> {
    let has_few_tokens = |it: &Subject<'_>| {
        name.len() <= STORED_TOKENS_MAX || it.tokens().nth(STORED_TOKENS_MAX).is_none()
    };
    let subject = Subject::new(name).filter(|it| !has_white_space(name) && has_few_tokens(it));
    subject.ok_or_else(|| {
        restore_error(format_args!(
            "message sequence {sequence} has no valid subject"
        ))
    })
}

/// Returns how many bytes the stream may grow by.
pub(super) fn remaining_capacity(stream: &Core, quota: &Quota) -> u64 {
    let capacity = quota.account.min(quota.server);
    match stream.config.storage {
        Storage::File => capacity.min(stream.server.capacity.disk.available()),
        Storage::Memory => capacity,
    }
}

pub(super) fn insufficient_storage(stream: &Core) -> ApiError {
    match stream.config.storage {
        Storage::File => errors::STORAGE_RESOURCES_EXCEEDED,
        Storage::Memory => errors::MEMORY_RESOURCES_EXCEEDED,
    }
}

impl RestoredContent {
    /// Whether the next entry is the stream's state or a consumer, rather than a message.
    fn awaits_files(&self) -> bool {
        self.state
            .is_none_or(|state| self.consumers.len() < state.consumer_count)
    }

    fn handle_file(
        &mut self,
        stream: &mut Core,
        entry: &Entry<'_>,
        capacity: u64,
    ) -> Result<(), ApiError> {
        stream
            .log
            .meter
            .count(cost::STREAM_REQUEST + entry.payload.len() * cost::JSON_BYTE);
        if self.state.is_some() {
            return self.handle_consumer(stream, entry);
        }
        if entry.name != STATE_ENTRY {
            return Err(restore_error("expected state.json first"));
        }

        let invalid = |error| restore_error(format_args!("error in state.json: {error}"));
        let state: BackupState = serde_json::from_slice(entry.payload).map_err(invalid)?;
        self.ended_schedules = serde_json::from_slice(entry.payload).map_err(invalid)?;
        self.saved_positions = serde_json::from_slice(entry.payload).map_err(invalid)?;
        self.saved_positions.retain_for(&stream.config);
        if state.last_seq >= CLIENT_SEQUENCE_MAX || state.first_seq > state.last_seq + 1 {
            return Err(restore_error(
                "invalid stream state: inconsistent message count or sequence range",
            ));
        }
        self.state = Some(state);
        if state.bytes > capacity {
            Err(insufficient_storage(stream))
        } else {
            Ok(())
        }
    }

    fn handle_annex(
        &mut self,
        stream: &mut Core,
        annex: &[u8],
        quota: &Quota,
    ) -> Result<(), ApiError> {
        let Some(state) = self.state else {
            return Err(restore_error("expected state.json first"));
        };
        if !quota.has_index {
            return Err(insufficient_storage(stream));
        }

        self.removed_ids
            .add(&mut stream.log, annex, state.last_seq)
            .map_err(restore_error)
    }

    fn handle_consumer(&mut self, stream: &Core, entry: &Entry<'_>) -> Result<(), ApiError> {
        let entry_name = String::from_utf8_lossy(&entry.name[..entry.name.len().min(300)]);
        let name = entry_name.strip_prefix(CONSUMER_ENTRY);
        let name = name.ok_or_else(|| {
            restore_error(format_args!("expected consumer, found {entry_name:?}"))
        })?;

        let consumer =
            serde_json::from_slice(entry.payload).map_err(|error| consumer_error(name, &error))?;
        self.add_consumer(stream, name, consumer, entry.payload.len())
    }

    /// Adds a consumer. `bytes` is its size in the backup.
    pub(super) fn add_consumer(
        &mut self,
        stream: &Core,
        name: &str,
        mut consumer: BackupConsumer,
        bytes: usize,
    ) -> Result<(), ApiError> {
        // The stream may now have fewer replicas than before.
        if consumer.config.num_replicas != stream.config.num_replicas {
            consumer.config.num_replicas = 0;
        }
        self.consumers_bytes += bytes;
        check_consumer(stream, name, &mut consumer.config, self.consumers_bytes)?;
        self.consumers_bytes += BASE_BYTES + consumer.config.memory_bytes();
        match self.consumers.insert(name.to_owned(), consumer) {
            Some(_) => Err(consumer_error(name, &"it is in the archive twice")),
            None => Ok(()),
        }
    }

    #[inline]
    pub(super) fn handle_message(
        &mut self,
        follower: &mut Follower<'_>,
        entry: &Entry<'_>,
    ) -> Result<(), ApiError> {
        let sequence = entry.sequence;
        let last = self
            .state
            .map_or(CLIENT_SEQUENCE_MAX, |state| state.last_seq);
        if !(follower.core.log.next_sequence()..=last).contains(&sequence) {
            return Err(restore_error(format_args!(
                "message sequence {sequence} out of order"
            )));
        }
        let subject = check_subject(entry.name, sequence)?;
        let headers = entry.headers;
        let payload = entry.payload;
        let time = u64::try_from(entry.time)
            .unwrap_or(0)
            .max(follower.core.log.last_time());
        follower.apply(&Change::Append(
            sequence,
            NewMessage {
                subject,
                headers,
                payload,
                time,
            },
        ));
        self.ended_schedules
            .restore(&mut follower.core.log, sequence);
        follower.core.log.meter.count(
            cost::STORE_MESSAGE + (headers.len() + payload.len()) / cost::COPIED_BYTES_PER_STEP,
        );
        if !follower.core.config.sources.is_empty() {
            self.positions.learn(headers);
        }
        Ok(())
    }

    /// Skips to the backup's last sequence, because its last messages may have been deleted.
    fn end_messages(&self, follower: &mut Follower<'_>) {
        let state = self
            .state
            .expect("the stream's state precedes its messages in a backup");
        let time = u64::try_from(state.last_ts.nanos()).unwrap_or(0);
        follower.apply(&Change::SkipTo(
            state.last_seq + 1,
            time.max(follower.core.log.last_time()),
        ));
    }
}
