//! Restores a new stream from the chunks of a backup.
//!
//! A backup is a sequence of *entries*: the stream's state, its consumers, and then its messages.
//! Messages are applied to the log as on a follower, so the stream's limits remove none until the
//! restore has finished. A chunk is acknowledged once it has been parsed, provided that the disk
//! keeps up. The final response waits until everything is durable.

use super::legacy::LegacyRestore;
use super::timeout::TransferTimeout;
use super::{BackupConsumer, Backups, CHUNK_BYTES_DEFAULT, CONSUMER_ENTRY, STATE_ENTRY, Transfers};
use crate::advisory::Transfer;
use crate::api::{
    self, BackupState, CREATE_RESPONSE_TYPE, InfoRequest, Kind, RestoreResponse, Success,
};
use crate::backup::{Entry, Next, Reader};
use crate::config::{Storage, is_asset_name};
use crate::consumer::config::{self, ConsumerConfig};
use crate::consumer::{Moment, OWN_BYTES};
use crate::errors::{self, ApiError};
use crate::json::Time;
use crate::stream::admission::STORED_TOKENS_MAX;
use crate::stream::consumer_api::Definitions;
use crate::stream::core::Core;
use crate::stream::follower::Follower;
use crate::stream::readers::Show;
use crate::stream::saved::STREAM;
use crate::stream::sourcing::LearnedPositions;
use crate::stream::{OutboundMessage, Publication, Quota, Rest, StreamEffect, StreamSubscription};
use std::collections::BTreeMap;
use std::fmt::Debug;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_log::{CHOSEN_SEQUENCE_MAX, Change, MESSAGE_BYTES_MAX, NewMessage};

#[derive(Debug)]
pub(super) struct Restore {
    step: Step,
    reader: Reader,
    content: Content,
    /// Set if the backup comes from nats-server 2.14 or older.
    older: Option<Box<LegacyRestore>>,
    /// The reply subjects of the unacknowledged chunks. Once the final, empty chunk has arrived,
    /// its reply subject is the last one in the list.
    owed: Vec<Vec<u8>>,
    has_last_chunk: bool,
    /// Since when the server has been waiting for the client. `Now::NEVER` while the client waits
    /// for the server.
    idle_since: Now,
    patience: TransferTimeout,
    start: Time,
    bytes: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Entries,
    /// All entries have been read, and the consumers are being added.
    Consumers,
    /// The stream is complete, and waits until it may serve.
    Whole,
    Failed(ApiError),
}

/// The result of one slice (a bounded unit of work) of a restore, which says what the stream must
/// do next.
#[derive(Debug)]
pub(in crate::stream) enum RestoreProgress {
    Slice(Rest),
    /// The stream is complete. It must resume its sources at these positions, and start leading.
    Whole(LearnedPositions),
    /// The stream is serving. It must send this response to the client.
    Concluded(Box<Show>),
}

/// Everything read from the backup so far, other than messages.
#[derive(Debug, Default)]
pub(super) struct Content {
    pub(super) state: Option<BackupState>,
    consumers: BTreeMap<String, BackupConsumer>,
    consumers_bytes: usize,
    positions: LearnedPositions,
}

/// Maximum size of an entry that is not a message.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// An allowance for the headers that a stream adds, which can make a stored message exceed
/// `max_payload`.
const ADDED_BYTES_MAX: usize = 64 << 10;
/// Limits for clients that send chunks without waiting for the responses.
const UNREAD_BYTES_MAX: usize = 192 << 20;
const OWED_MAX: usize = 4096;
/// Parsing pauses while more than this many bytes wait for the disk.
const UNWRITTEN_BYTES_MAX: u64 = 8 << 20;

pub(super) fn failure(why: impl std::fmt::Display) -> ApiError {
    errors::STREAM_RESTORE.with(why)
}

impl Transfers<'_> {
    /// Puts a new stream into the restoring state, and responds with the subject for the backup's
    /// chunks.
    pub(in crate::stream) fn begin_restore(&mut self, reply: &[u8], time: Moment) {
        let subject = format!(
            "$JS.SNAPSHOT.RESTORE.{}.{}",
            self.core.config.name,
            self.core.random.name()
        );
        self.await_archive(Step::Entries, time);
        self.core.save(STREAM);
        let own = self.backups.get_or_insert_default();
        own.effects.push_back(StreamEffect::Listen(
            StreamSubscription::Restore,
            Some(subject.clone()),
        ));
        own.events.push_back(Transfer::RestoreBegins {});
        let shown = RestoreResponse {
            deliver_subject: subject,
        };
        self.core.answer(
            reply,
            b"",
            &api::answer(api::RESTORE_RESPONSE_TYPE, Ok(shown)),
        );
    }

    /// Handles a stream that was found half restored at startup. It never becomes ready.
    pub(in crate::stream) fn give_up_restore(&mut self) {
        let error = failure("the server has stopped");
        self.await_archive(Step::Failed(error), self.core.time);
        self.core.is_recovering = true;
        let what = "is deleted: its restore was not finished".to_owned();
        self.backups
            .get_or_insert_default()
            .effects
            .extend([StreamEffect::Warn(what), StreamEffect::GiveUp]);
    }

    fn await_archive(&mut self, step: Step, time: Moment) {
        self.core.time = time;
        self.core.is_restoring = true;
        self.backups.get_or_insert_default().restore = Some(Box::new(Restore {
            step,
            reader: Reader::default(),
            content: Content::default(),
            older: None,
            owed: Vec::new(),
            has_last_chunk: false,
            idle_since: time.now,
            patience: TransferTimeout::for_chunks_of(CHUNK_BYTES_DEFAULT),
            start: Time::since_epoch(time.wall),
            bytes: 0,
        }));
    }
}

impl Backups {
    /// Returns why the restore failed, if it did.
    pub(in crate::stream) fn restore_failure(&self) -> Option<&ApiError> {
        match &self.restore.as_ref()?.step {
            Step::Failed(error) => Some(error),
            _ => None,
        }
    }

    /// Returns the reply subject and the response for the client of a failed restore. The response
    /// is sent once the stream's name is free again.
    pub(in crate::stream) fn restore_failure_reply(&self) -> Option<(&[u8], Vec<u8>)> {
        let to = self.restore.as_ref()?.owed.last()?;
        let error = self.restore_failure()?.clone();
        Some((
            to,
            api::answer(CREATE_RESPONSE_TYPE, Err::<Success, _>(error)),
        ))
    }

    pub(super) fn take_chunk(&mut self, stream: &mut Core, chunk: &Publication<'_>) {
        let Some(own) = self.restore.as_mut().filter(|it| !it.has_last_chunk) else {
            return;
        };
        own.owed
            .extend((!chunk.reply.is_empty()).then(|| chunk.reply.to_vec()));
        if chunk.reply.is_empty() {
            return self.fail(stream, failure("each chunk needs a reply subject"));
        }
        if own.reader.bytes() > UNREAD_BYTES_MAX || own.owed.len() > OWED_MAX {
            return self.fail(
                stream,
                failure("chunks come without waiting for their answers"),
            );
        }
        if own.idle_since < Now::NEVER {
            let pause = stream.time.now.since(own.idle_since);
            own.patience.note_pause(pause);
        }
        own.has_last_chunk = chunk.payload.is_empty();
        own.idle_since = Now::NEVER;
        own.bytes += chunk.payload.len() as u64;
        if own.step == Step::Entries {
            own.reader.take(chunk.payload);
        }
    }

    pub(in crate::stream) fn run_restore(
        &mut self,
        follower: &mut Follower<'_>,
        quota: &Quota,
        is_serving: bool,
    ) -> RestoreProgress {
        let Some(own) = &mut self.restore else {
            return RestoreProgress::Slice(Rest::Idle);
        };
        let result = match own.step {
            Step::Entries | Step::Consumers if own.next_time() <= follower.core.time.now => {
                let seconds = own.patience.silence_max().as_secs();
                Err(failure(format_args!("no chunk has come for {seconds} s")))
            }
            Step::Entries => own.read(follower, quota),
            Step::Consumers if own.has_last_chunk => own.add_consumers(follower.core),
            Step::Whole if is_serving && follower.core.is_ready() => {
                return self.conclude(follower.core);
            }
            Step::Consumers => Ok(Rest::Idle),
            Step::Whole | Step::Failed(_) => return RestoreProgress::Slice(Rest::Idle),
        };
        let result = result.and_then(|rest| {
            if rest == Rest::Idle {
                let bytes = own.reader.bytes() + own.content.consumers_bytes;
                Backups::hold(&mut self.held_bytes, bytes, follower.core)?;
            }
            Ok(rest)
        });
        match result {
            // All input has been parsed, so acknowledge its chunks. The final chunk gets the final
            // response instead.
            Ok(Rest::Idle) => {
                let answered = own.owed.len() - usize::from(own.has_last_chunk);
                for to in own.owed.drain(..answered) {
                    self.effects.push_back(StreamEffect::Send(OutboundMessage {
                        to,
                        ..OutboundMessage::default()
                    }));
                    own.idle_since = follower.core.time.now;
                }
                RestoreProgress::Slice(Rest::Idle)
            }
            Ok(_) if own.step == Step::Whole => {
                RestoreProgress::Whole(std::mem::take(&mut own.content.positions))
            }
            Ok(rest) => RestoreProgress::Slice(rest),
            Err(error) => {
                self.fail(follower.core, error);
                RestoreProgress::Slice(Rest::Idle)
            }
        }
    }

    fn conclude(&mut self, stream: &Core) -> RestoreProgress {
        let own = self.restore.take().expect("a restore is in progress");
        self.held_bytes = 0;
        self.effects.extend([
            StreamEffect::Listen(StreamSubscription::Restore, None),
            StreamEffect::Open,
        ]);
        self.events.push_back(own.end(stream));
        let to = own.owed.last().expect("the last chunk has a reply subject");
        let show = Show::new(
            to,
            Kind::Restore,
            CREATE_RESPONSE_TYPE,
            &InfoRequest::default(),
        );
        RestoreProgress::Concluded(Box::new(show))
    }

    pub(super) fn stop_restore(&mut self, stream: &Core) {
        self.end_restore(
            stream,
            failure("the stream is deleted, or the server stops"),
        );
    }

    fn fail(&mut self, stream: &Core, error: ApiError) {
        let what = format!("is deleted: {:?}", error.description);
        if self.end_restore(stream, error) {
            self.effects
                .extend([StreamEffect::Warn(what), StreamEffect::GiveUp]);
        }
    }

    /// Fails the restore with `error`. Returns whether one was in progress.
    fn end_restore(&mut self, stream: &Core, error: ApiError) -> bool {
        let Some(own) = self
            .restore
            .as_mut()
            .filter(|it| !matches!(it.step, Step::Failed(_)))
        else {
            return false;
        };
        own.step = Step::Failed(error);
        own.reader = Reader::default();
        own.content = Content::default();
        own.older = None;
        self.held_bytes = 0;
        self.effects
            .push_back(StreamEffect::Listen(StreamSubscription::Restore, None));
        self.events.push_back(own.end(stream));
        true
    }
}

impl Restore {
    pub(super) fn next_time(&self) -> Now {
        match self.step {
            Step::Entries | Step::Consumers if !self.has_last_chunk => {
                self.idle_since.after(self.patience.silence_max())
            }
            _ => Now::NEVER,
        }
    }

    fn end(&self, stream: &Core) -> Transfer {
        Transfer::RestoreEnds {
            start: self.start,
            end: Time::since_epoch(stream.time.wall),
            bytes: self.bytes,
        }
    }

    /// Applies one slice of the received entries.
    fn read(&mut self, follower: &mut Follower<'_>, quota: &Quota) -> Result<Rest, ApiError> {
        let slice = follower.core.log.slice();
        let before = follower.core.log.bytes();
        let message_bytes_max =
            (follower.core.server.max_payload + ADDED_BYTES_MAX).min(MESSAGE_BYTES_MAX) as u64;
        if follower.core.log.fault().is_some() {
            return Err(failure("the files cannot be written"));
        }
        if follower.core.log.waiting_bytes() > UNWRITTEN_BYTES_MAX {
            return Ok(Rest::Reading);
        }
        let room = remaining_capacity(follower.core, quota);
        let mut rest = Rest::More;
        while rest == Rest::More && !follower.core.log.meter.has_reached(slice) {
            if let Some(older) = self.older.as_mut().filter(|it| it.has_records()) {
                rest = older.take_records(&mut self.content, follower)?;
                continue;
            }
            let has_files = self.content.awaits_files();
            match self
                .reader
                .next(if has_files {
                    FILE_BYTES_MAX
                } else {
                    message_bytes_max
                })
                .map_err(failure)?
            {
                Next::Unpacked(bytes) => follower
                    .core
                    .log
                    .meter
                    .count(price::RECORD + bytes / price::RECORD_BYTES),
                Next::Entry(entry) if has_files => {
                    self.content.take_file(follower.core, &entry, room)?
                }
                Next::Entry(entry) => self.content.take_message(follower, &entry)?,
                Next::File(name, bytes) => self.older.get_or_insert_default().take_file(
                    &mut self.content,
                    follower.core,
                    &name,
                    bytes,
                )?,
                Next::End if self.older.is_some() => {
                    self.older
                        .take()
                        .expect("the match guard has checked for a legacy restore")
                        .finish(&mut self.content, follower.core)?;
                    self.content.end_messages(follower);
                    self.step = Step::Consumers;
                    break;
                }
                Next::Hungry if !self.has_last_chunk => rest = Rest::Idle,
                Next::End if !has_files => {
                    self.content.end_messages(follower);
                    self.step = Step::Consumers;
                    break;
                }
                Next::Hungry | Next::End => return Err(failure("backup was truncated")),
            }
        }
        let grown = follower.core.log.bytes().saturating_sub(before);
        if grown > room || grown > 0 && !quota.has_index {
            Err(insufficient_storage(follower.core))
        } else {
            Ok(rest)
        }
    }

    /// Adds one slice of the consumers. After the last one, the stream is complete.
    fn add_consumers(&mut self, stream: &mut Core) -> Result<Rest, ApiError> {
        let slice = stream.log.slice();
        let time = stream.time;
        while let Some((_, own)) = self.content.consumers.pop_first() {
            stream.check_key_order(&own.config)?;
            let seconds = time.wall / 1_000_000_000;
            let state = own.state.within(stream.state().last, &own.config, seconds);
            let created = Time::since_epoch(time.wall);
            Definitions::new(stream, &mut None).add_restored(own.config, created, state.as_ref());
            if stream.log.meter.has_reached(slice) {
                return Ok(Rest::More);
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
        self.step = Step::Whole;
        self.reader = Reader::default();
        stream.is_restoring = false;
        stream.save(STREAM);

        Ok(Rest::More)
    }
}

pub(super) fn refusal(consumer: &str, why: &dyn std::fmt::Display) -> ApiError {
    failure(format_args!("failed to add consumer {consumer:?}: {why}"))
}

/// Sets the name of a consumer from another server, validates its configuration, and fills in its
/// defaults. `other_bytes` is additional memory to account for.
pub(super) fn check_consumer(
    stream: &Core,
    name: &str,
    own: &mut ConsumerConfig,
    other_bytes: usize,
) -> Result<(), ApiError> {
    if !is_asset_name(name) || name.len() > 255 {
        return Err(refusal(name, &"that is no name of a consumer"));
    }
    name.clone_into(&mut own.name);
    let around = stream.surroundings();
    config::fill_in(own, &around, false)
        .and_then(|()| config::check(own, &around))
        .and_then(|()| stream.check_growth(0, OWN_BYTES + own.memory() + other_bytes))
        .map_err(|error| refusal(name, &error.description))
}

#[inline]
pub(super) fn check_subject(name: &[u8], sequence: u64) -> Result<Subject<'_>, ApiError> {
    let is_short = |it: &Subject<'_>| {
        name.len() <= STORED_TOKENS_MAX || it.tokens().nth(STORED_TOKENS_MAX).is_none()
    };
    let subject = Subject::new(name).filter(|it| !has_white_space(name) && is_short(it));
    subject.ok_or_else(|| {
        failure(format_args!(
            "message sequence {sequence} has no valid subject"
        ))
    })
}

/// Returns how many bytes the stream may grow by.
pub(super) fn remaining_capacity(stream: &Core, quota: &Quota) -> u64 {
    let room = quota.account.min(quota.server);
    match stream.config.storage {
        Storage::File => room.min(stream.server.capacity.disk.room()),
        Storage::Memory => room,
    }
}

pub(super) fn insufficient_storage(stream: &Core) -> ApiError {
    match stream.config.storage {
        Storage::File => errors::STORAGE_RESOURCES_EXCEEDED,
        Storage::Memory => errors::MEMORY_RESOURCES_EXCEEDED,
    }
}

impl Content {
    /// Whether the next entry is the stream's state or a consumer, rather than a message.
    fn awaits_files(&self) -> bool {
        self.state
            .is_none_or(|state| self.consumers.len() < state.consumer_count)
    }

    fn take_file(
        &mut self,
        stream: &mut Core,
        entry: &Entry<'_>,
        room: u64,
    ) -> Result<(), ApiError> {
        stream
            .log
            .meter
            .count(price::STREAM_REQUEST + entry.payload.len() * price::JSON_BYTE);
        if self.state.is_some() {
            return self.take_consumer(stream, entry);
        }
        if entry.name != STATE_ENTRY {
            return Err(failure("expected state.json first"));
        }
        let state: BackupState = serde_json::from_slice(entry.payload)
            .map_err(|error| failure(format_args!("error in state.json: {error}")))?;
        if state.last_seq >= CHOSEN_SEQUENCE_MAX || state.first_seq > state.last_seq + 1 {
            return Err(failure(
                "invalid stream state: inconsistent message count or sequence range",
            ));
        }
        self.state = Some(state);
        if state.bytes > room {
            Err(insufficient_storage(stream))
        } else {
            Ok(())
        }
    }

    fn take_consumer(&mut self, stream: &Core, entry: &Entry<'_>) -> Result<(), ApiError> {
        let shown = String::from_utf8_lossy(&entry.name[..entry.name.len().min(300)]);
        let name = shown.strip_prefix(CONSUMER_ENTRY);
        let name =
            name.ok_or_else(|| failure(format_args!("expected consumer, found {shown:?}")))?;

        let own = serde_json::from_slice(entry.payload).map_err(|error| refusal(name, &error))?;
        self.add_consumer(stream, name, own, entry.payload.len())
    }

    /// Adds a consumer. `bytes` is its size in the backup.
    pub(super) fn add_consumer(
        &mut self,
        stream: &Core,
        name: &str,
        mut own: BackupConsumer,
        bytes: usize,
    ) -> Result<(), ApiError> {
        // The stream may now have fewer replicas than before.
        if own.config.num_replicas != stream.config.num_replicas {
            own.config.num_replicas = 0;
        }
        self.consumers_bytes += bytes;
        check_consumer(stream, name, &mut own.config, self.consumers_bytes)?;
        self.consumers_bytes += OWN_BYTES + own.config.memory();
        match self.consumers.insert(name.to_owned(), own) {
            Some(_) => Err(refusal(name, &"it is in the archive twice")),
            None => Ok(()),
        }
    }

    #[inline]
    pub(super) fn take_message(
        &mut self,
        follower: &mut Follower<'_>,
        entry: &Entry<'_>,
    ) -> Result<(), ApiError> {
        let sequence = entry.sequence;
        let last = self
            .state
            .map_or(CHOSEN_SEQUENCE_MAX, |state| state.last_seq);
        if !(follower.core.log.next_sequence()..=last).contains(&sequence) {
            return Err(failure(format_args!(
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
        follower
            .core
            .log
            .meter
            .count(price::STORED + (headers.len() + payload.len()) / price::COPIED);
        if !follower.core.config.sources.is_empty() {
            self.positions.learn(headers);
        }
        Ok(())
    }

    /// Skips to the backup's last sequence, because its last messages may have been deleted.
    fn end_messages(&self, follower: &mut Follower<'_>) {
        let state = self.state.expect("the stream's state precedes its messages in a backup");
        let time = u64::try_from(state.last_ts.nanos()).unwrap_or(0);
        follower.apply(&Change::SkipTo(
            state.last_seq + 1,
            time.max(follower.core.log.last_time()),
        ));
    }
}
