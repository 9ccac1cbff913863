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

use super::checks::{charge_buffered, insufficient_storage, remaining_capacity, restore_error};
use super::content::RestoredContent;
use super::legacy::LegacyRestore;
use super::timeout::TransferTimeout;
use super::{CHUNK_BYTES_DEFAULT, TransferState, Transfers};
use crate::advisory::Transfer;
use crate::api::{self, CREATE_RESPONSE_TYPE, InfoRequest, Kind, RestoreResponse, Success};
use crate::backup::{Next, Reader};
use crate::consumer::Moment;
use crate::errors::ApiError;
use crate::json::Time;
use crate::stream::core::Core;
use crate::stream::follower::Follower;
use crate::stream::readers::StreamInfoJob;
use crate::stream::saved::STREAM;
use crate::stream::sourcing::LearnedPositions;
use crate::stream::{
    OutboundMessage, Publication, Quota, SliceStatus, StreamEffect, StreamSubscription,
};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_log::MESSAGE_BYTES_MAX;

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

impl Transfers<'_> {
    /// Puts a new stream into the restoring state, and responds with the subject for the backup's
    /// chunks.
    pub(in crate::stream) fn start_restore(&mut self, reply: &[u8], time: Moment) {
        self.init_restore(RestoreStep::Entries, time);
        self.core.save(STREAM);

        let transfers = self.state.get_or_insert_default();
        let deliver_subject = transfers.subscribe_to_chunks(self.core);
        transfers.events.push_back(Transfer::RestoreBegins {});

        let response = Ok(RestoreResponse { deliver_subject });
        let payload = api::serialize_response(api::RESTORE_RESPONSE_TYPE, response);
        self.core.respond(reply, b"", &payload);
    }

    /// Handles a stream that was found half restored at startup. It never becomes ready.
    pub(in crate::stream) fn abort_interrupted_restore(&mut self) {
        let error = restore_error("the server has stopped");
        self.init_restore(RestoreStep::Failed(error), self.core.time);
        self.core.is_recovering = true;

        let text = "is deleted: its restore was not finished".to_owned();
        let effects = &mut self.state.get_or_insert_default().effects;
        effects.extend([StreamEffect::Warn(text), StreamEffect::RestoreFailed]);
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
        let payload = api::serialize_response::<Success>(CREATE_RESPONSE_TYPE, Err(error));
        Some((reply, payload))
    }

    pub(super) fn handle_restore_chunk(&mut self, stream: &mut Core, chunk: &Publication<'_>) {
        let restore = self.restore.as_mut();
        let Some(restore) = restore.filter(|restore| !restore.has_last_chunk) else {
            return;
        };
        if chunk.reply.is_empty() {
            return self.fail(stream, restore_error("each chunk needs a reply subject"));
        }

        restore.pending_replies.push(chunk.reply.to_vec());
        if restore.reader.bytes() > UNREAD_BYTES_MAX
            || restore.pending_replies.len() > MAX_PENDING_CHUNKS
        {
            let error = restore_error("chunks come without waiting for their answers");
            return self.fail(stream, error);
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

        let mut result = match restore.step {
            RestoreStep::Entries | RestoreStep::Consumers
                if restore.next_deadline() <= follower.core.time.now =>
            {
                let seconds = restore.timeout.current().as_secs();
                Err(restore_error(format!("no chunk has come for {seconds} s")))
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
        if result == Ok(SliceStatus::Idle) {
            let bytes = restore.reader.bytes() + restore.content.bytes();
            result = charge_buffered(&mut self.buffered_bytes, bytes, follower.core).and(result);
        }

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
        self.subscribe(StreamSubscription::Restore, None);
        self.effects.push_back(StreamEffect::RestoreCompleted);
        self.events.push_back(restore.end_event(stream));

        let reply = restore
            .pending_replies
            .last()
            .expect("the last chunk has a reply subject");
        let options = InfoRequest::default();
        let info_response =
            StreamInfoJob::new(reply, Kind::Restore, CREATE_RESPONSE_TYPE, &options);
        RestoreProgress::Serving(Box::new(info_response))
    }

    pub(super) fn stop_restore(&mut self, stream: &Core) {
        let error = restore_error("the stream is deleted, or the server stops");
        self.mark_failed(stream, error);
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
        let Some(restore) = &mut self.restore else {
            return false;
        };
        if matches!(restore.step, RestoreStep::Failed(_)) {
            return false;
        }

        restore.step = RestoreStep::Failed(error);
        restore.reader = Reader::default();
        restore.content = RestoredContent::default();
        restore.legacy = None;
        self.buffered_bytes = 0;

        self.events.push_back(restore.end_event(stream));
        self.subscribe(StreamSubscription::Restore, None);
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
        let log = &follower.core.log;
        if log.write_error().is_some() {
            return Err(restore_error("the files cannot be written"));
        }
        if log.pending_bytes() > UNWRITTEN_BYTES_MAX {
            return Ok(SliceStatus::Reading);
        }

        let slice_end = log.slice_end();
        let bytes_before = log.bytes();
        let capacity = remaining_capacity(follower.core, quota);
        let mut status = SliceStatus::More;
        while status == SliceStatus::More
            && self.step == RestoreStep::Entries
            && !follower.core.log.meter.has_reached(slice_end)
        {
            status = match &mut self.legacy {
                Some(legacy) if legacy.has_records() => {
                    legacy.apply_records(&mut self.content, follower)?
                }
                _ => self.apply_next(follower, quota, capacity)?,
            };
        }

        let grown = follower.core.log.bytes().saturating_sub(bytes_before);
        if grown > capacity || grown > 0 && !quota.has_index {
            return Err(insufficient_storage(follower.core));
        }
        Ok(status)
    }

    /// Applies the reader's next item. Returns [`SliceStatus::Idle`] if that needs another chunk.
    #[inline]
    fn apply_next(
        &mut self,
        follower: &mut Follower<'_>,
        quota: &Quota,
        capacity: u64,
    ) -> Result<SliceStatus, ApiError> {
        let content = &mut self.content;
        let expects_files = content.awaits_files();
        let entry_bytes_max = if expects_files {
            FILE_BYTES_MAX
        } else {
            (follower.core.server.max_payload + ADDED_HEADER_BYTES).min(MESSAGE_BYTES_MAX) as u64
        };

        let mut status = SliceStatus::More;
        match self.reader.next(entry_bytes_max).map_err(restore_error)? {
            Next::Decompressed(bytes) => {
                let steps = cost::TLS_RECORD + bytes / cost::TLS_RECORD_BYTES;
                follower.core.log.meter.count(steps);
            }
            Next::Entry(entry) if expects_files => {
                content.handle_file(follower.core, &entry, capacity)?
            }
            Next::Entry(entry) => content.handle_message(follower, &entry)?,
            Next::File(name, bytes) => {
                let legacy = self.legacy.get_or_insert_default();
                legacy.handle_file(content, follower.core, &name, bytes)?;
            }
            Next::NeedsInput if !self.has_last_chunk => status = SliceStatus::Idle,
            Next::End if self.legacy.is_some() || !expects_files => {
                if let Some(legacy) = self.legacy.take() {
                    legacy.finish(content, follower.core)?;
                }
                content.end_messages(follower);
                self.step = RestoreStep::Consumers;
                return Ok(SliceStatus::More);
            }
            Next::NeedsInput | Next::End => return Err(restore_error("backup was truncated")),
        }

        if let Some(annex) = self.reader.take_annex() {
            content.handle_annex(follower.core, &annex, quota)?;
        }
        Ok(status)
    }

    /// Adds one slice of the consumers. After the last one, the stream is complete.
    fn add_consumers(&mut self, stream: &mut Core) -> Result<SliceStatus, ApiError> {
        if self.content.install(stream)? == SliceStatus::Idle {
            self.step = RestoreStep::Complete;
            self.reader = Reader::default();
            stream.is_restoring = false;
            stream.save(STREAM);
        }
        Ok(SliceStatus::More)
    }
}
