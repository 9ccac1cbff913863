//! A `STREAM.FILL` session, which applies the records of a live migration. The client sends
//! numbered chunks, which together form a sequence of records: messages, removals and commands.
//! *Hot path* of a migration.
//!
//! Unlike a restore, a session works on a stream that already has its replicas, so each change
//! takes the leader's usual write path. A session holds no essential state: after any failure, the
//! client starts a new one and resumes after the stream's last sequence.
//!
//! Invariants
//! - Records are applied in order. A missing or rejected chunk ends the session.
//! - The stream has no consumers while messages are appended. At other times, consumers stay until
//!   they are replaced, because the update that opens the stream may come from the client of an
//!   earlier session.

use super::checks::{
    charge_buffered, check_consumer, check_subject, insufficient_storage, out_of_memory_error,
    out_of_order, remaining_capacity, restore_error,
};
use super::{TransferState, Transfers};
use crate::api::{self, FILL_RESPONSE_TYPE, FillOrder, FillRecord, FillShown, FoundMessages};
use crate::consumer::config::{ConsumerConfig, DeliverPolicy};
use crate::consumer::{BackupProgress, ConsumerState, PortableProgress, Removal};
use crate::errors::{self, ApiError};
use crate::json::Time;
use crate::stream::consumer_api::{DefinitionWatch, Definitions};
use crate::stream::core::{Core, Purge};
use crate::stream::follower::Follower;
use crate::stream::scan::NeedsRead;
use crate::stream::sourcing::Sourcing;
use crate::stream::{Publication, Quota, Request, Role, SliceStatus, StreamSubscription};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_api::ledger::Cause;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::Pattern;
use trunkline_log::{CLIENT_SEQUENCE_MAX, Change, Filter, NewMessage, SearchResult, Sequence};

#[derive(Debug)]
pub(super) struct FillSession {
    subject: String,
    next_chunk: u64,
    /// The received record bytes. Those before `applied_bytes` have been applied.
    records: Vec<u8>,
    applied_bytes: usize,
    pending_chunks: VecDeque<PendingChunk>,
    /// If set, all consumers that are not listed must be removed before the next record.
    consumers_to_keep: Option<BTreeSet<String>>,
    /// The progress of the record at `applied_bytes`, if it is a removal that takes several slices
    /// (bounded units of work).
    removal: Option<Purge>,
    found: Option<FoundMessages>,
    idle_deadline: MonoTime,
}

/// A chunk that has no response yet.
#[derive(Debug)]
struct PendingChunk {
    reply: Vec<u8>,
    /// The chunk's end offset in `FillSession::records`.
    end: usize,
}

/// The parts of a stream that records change.
#[derive(Debug)]
pub(in crate::stream) struct FillTarget<'a> {
    pub(in crate::stream) follower: Follower<'a>,
    pub(in crate::stream) watch: &'a mut Option<Box<DefinitionWatch>>,
    pub(in crate::stream) sourcing: &'a mut Option<Box<Sourcing>>,
}

/// Maximum size of the unapplied records: the largest message, plus a client's window.
const RECORDS_BYTES_MAX: usize = 96 << 20;
/// A record larger than this must fit in the account's storage, so that a small account cannot hold
/// much memory. Removals and consumer records still work in a full account.
const UNCHECKED_RECORD_BYTES: u64 = 1 << 20;
const MAX_PENDING_CHUNKS: usize = 4096;
/// An idle session ends after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a consumer's client has to switch over, regardless of `inactive_threshold`.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum number of ranges in one response.
const MAX_FOUND_RANGES: usize = 4096;

impl Transfers<'_> {
    /// Starts a session, and responds with the subject for its chunks.
    pub(in crate::stream) fn start_fill(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        if !self.core.config.is_filling() {
            return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE);
        }

        let transfers = self.state.get_or_insert_default();
        transfers.end_fill(self.core, &restore_error("another session has begun"));
        let subject = transfers.subscribe_to_chunks(self.core);

        let response = FillShown {
            deliver_subject: subject.clone(),
            ..FillShown::from_state(&self.core.state())
        };
        respond(self.core, request.reply, response);

        transfers.fill = Some(Box::new(FillSession {
            subject,
            next_chunk: 0,
            records: Vec::new(),
            applied_bytes: 0,
            pending_chunks: VecDeque::new(),
            consumers_to_keep: None,
            removal: None,
            found: None,
            idle_deadline: self.core.time.now.after(IDLE_TIMEOUT),
        }));
        Ok(())
    }
}

impl TransferState {
    pub(super) fn handle_fill_chunk(&mut self, stream: &mut Core, chunk: &Publication<'_>) {
        let session = self.fill.as_mut();
        let subject = chunk.subject.as_bytes();
        let Some(session) = session.filter(|session| session.subject.as_bytes() == subject) else {
            return reject(stream, chunk.reply, &restore_error("the session has ended"));
        };
        if let Err(reason) = session.handle_chunk(chunk, stream.time.now) {
            reject(stream, chunk.reply, &restore_error(reason));
            self.end_fill(stream, &restore_error(reason));
        }
    }

    /// Applies one slice of the received records.
    pub(in crate::stream) fn run_fill(
        &mut self,
        target: &mut FillTarget<'_>,
        quota: &Quota,
    ) -> SliceStatus {
        let Some(session) = &mut self.fill else {
            return SliceStatus::Idle;
        };

        let stream = &target.follower.core;
        let is_idle = session.idle_deadline <= stream.time.now && session.pending_chunks.is_empty();
        if !stream.config.is_filling() || stream.role != Role::Leading || is_idle {
            self.end_fill(target.follower.core, &errors::CLUSTER_NOT_AVAILABLE);
            return SliceStatus::Idle;
        }

        let mut result = session.run(target, quota);
        if result == Ok(SliceStatus::Idle) {
            let bytes = session.compact();
            result =
                charge_buffered(&mut self.buffered_bytes, bytes, target.follower.core).and(result);
        }
        result.unwrap_or_else(|error| {
            self.end_fill(target.follower.core, &error);
            SliceStatus::Idle
        })
    }

    /// Ends the session, if there is one. Unanswered chunks get `error`.
    pub(super) fn end_fill(&mut self, stream: &mut Core, error: &ApiError) {
        if let Some(session) = self.fill.take() {
            self.buffered_bytes = 0;
            for chunk in &session.pending_chunks {
                reject(stream, &chunk.reply, error);
            }
            self.subscribe(StreamSubscription::Restore, None);
        }
    }
}

impl FillSession {
    pub(super) fn next_deadline(&self) -> MonoTime {
        if self.pending_chunks.is_empty() {
            self.idle_deadline
        } else {
            MonoTime::NEVER
        }
    }

    fn drop_applied(&mut self) {
        let applied_bytes = std::mem::take(&mut self.applied_bytes);
        self.records.drain(..applied_bytes);
        for chunk in &mut self.pending_chunks {
            chunk.end = chunk.end.saturating_sub(applied_bytes);
        }
    }

    /// Frees everything but the incomplete record, and returns how many bytes of that record have
    /// arrived.
    fn compact(&mut self) -> usize {
        if self.applied_bytes > 0 {
            self.drop_applied();
            self.records.shrink_to_fit();
        }
        self.records.len()
    }

    fn handle_chunk(&mut self, chunk: &Publication<'_>, now: MonoTime) -> Result<(), &'static str> {
        let (_, bytes) = chunk
            .payload
            .split_first_chunk()
            .filter(|(number, _)| u64::from_le_bytes(**number) == self.next_chunk)
            .ok_or("a chunk is missing")?;

        if self.applied_bytes >= self.records.len() / 2 {
            self.drop_applied();
        }
        let unapplied = self.records.len() - self.applied_bytes + bytes.len();
        if unapplied > RECORDS_BYTES_MAX || self.pending_chunks.len() >= MAX_PENDING_CHUNKS {
            return Err("chunks come without waiting for their answers");
        }

        self.records.extend_from_slice(bytes);
        self.pending_chunks.push_back(PendingChunk {
            reply: chunk.reply.to_vec(),
            end: self.records.len(),
        });
        self.next_chunk += 1;
        self.idle_deadline = now.after(IDLE_TIMEOUT);
        Ok(())
    }

    fn run(&mut self, target: &mut FillTarget<'_>, quota: &Quota) -> Result<SliceStatus, ApiError> {
        let stream = &*target.follower.core;
        if stream.log.write_error().is_some() && !self.pending_chunks.is_empty() {
            return Err(restore_error("the files cannot be written"));
        }

        let slice_end = stream.log.slice_end();
        // Without index memory, there is no capacity at all.
        let capacity = remaining_capacity(stream, quota) * u64::from(quota.has_index);
        let bytes_max = stream.log.bytes().saturating_add(capacity);
        while !target.follower.core.log.meter.has_reached(slice_end) {
            if let Some(consumers_to_keep) = &self.consumers_to_keep {
                if !target.remove_next_consumer(consumers_to_keep) {
                    self.consumers_to_keep = None;
                }
                continue;
            }

            // Wait for the rest of the next record, unless it could never be accepted.
            let stream = &mut *target.follower.core;
            let length = FillRecord::length(&self.records[self.applied_bytes..]);
            let record_end = length.map_or(usize::MAX, |length| self.applied_bytes + length);
            let missing_bytes = length.map_or(0, |_| record_end.saturating_sub(self.records.len()));
            if missing_bytes as u64 > stream.memory_allowance {
                return Err(out_of_memory_error());
            } else if missing_bytes as u64 > capacity.max(UNCHECKED_RECORD_BYTES) {
                return Err(insufficient_storage(stream));
            }
            self.respond_to_chunks_before(record_end, capacity, stream);
            if record_end > self.records.len() {
                return Ok(SliceStatus::Idle);
            }

            let Some(status) = self.apply_record(record_end, target, bytes_max)? else {
                self.consumers_to_keep = Some(BTreeSet::new());
                continue;
            };
            target.follower.core.log.meter.count(cost::OPERATION);
            if status != SliceStatus::Idle {
                return Ok(status);
            }
            self.applied_bytes = record_end;
            self.removal = None;
        }
        Ok(SliceStatus::More)
    }

    /// Does one slice of the record that ends at `end`. Returns `None` if the stream's consumers
    /// must be removed first.
    #[inline]
    fn apply_record(
        &mut self,
        end: usize,
        target: &mut FillTarget<'_>,
        bytes_max: u64,
    ) -> Result<Option<SliceStatus>, ApiError> {
        let record = &self.records[self.applied_bytes..end];
        let stream = &mut *target.follower.core;

        let mut status = Ok(SliceStatus::Idle);
        match FillRecord::read(record) {
            Some(FillRecord::Control(command)) => self.execute(*command, record.len(), target)?,
            Some(FillRecord::Change(Change::Remove(first, last))) => {
                let new_purge = || Purge::for_migrated_range(first, last);
                status = self.removal.get_or_insert_with(new_purge).run(stream);
            }
            Some(_) if !stream.consumers.is_empty() => return Ok(None),
            Some(FillRecord::Change(Change::Append(sequence, message))) => {
                target.append(sequence, message, bytes_max)?;
            }
            Some(FillRecord::Replacement(sequence, message)) => {
                status = make_space_on_subject(stream, message.subject.as_bytes());
                if status == Ok(SliceStatus::Idle) {
                    target.append(sequence, message, bytes_max)?;
                }
            }
            Some(FillRecord::Change(Change::SkipTo(next, time))) => skip_to(stream, next, time)?,
            _ => return Err(restore_error("a record cannot be read")),
        }
        Ok(Some(status.unwrap_or(SliceStatus::Reading)))
    }

    /// Executes a command. `bytes` is the length of its record.
    fn execute(
        &mut self,
        command: FillOrder,
        bytes: usize,
        target: &mut FillTarget<'_>,
    ) -> Result<(), ApiError> {
        let stream = &mut *target.follower.core;
        stream.log.meter.count(bytes * cost::JSON_BYTE);
        match command {
            FillOrder::KeepConsumers(names) => self.consumers_to_keep = Some(names),
            FillOrder::Consumer {
                config,
                created,
                progress,
            } => target.add_consumer(*config, created, &progress, bytes)?,
            FillOrder::Source { key, position } => target.set_source(key, position)?,
            FillOrder::Reserve { last } if last < stream.log.next_sequence() => {}
            FillOrder::Reserve { last } => skip_to(stream, last.saturating_add(1), 0)?,
            FillOrder::Find {
                first,
                last,
                filters,
            } => self.found = Some(find(stream, first, last, &filters)?),
        }
        Ok(())
    }

    /// Responds to the chunks that end before `end`, which is the end of the next record. All of
    /// their complete records have been applied.
    fn respond_to_chunks_before(&mut self, end: usize, capacity: u64, stream: &mut Core) {
        while let Some(chunk) = self.pending_chunks.pop_front_if(|chunk| chunk.end < end) {
            let response = FillShown {
                found: self.found.take(),
                room: capacity,
                ..FillShown::from_state(&stream.state())
            };
            respond(stream, &chunk.reply, response);
        }
    }
}

impl FillTarget<'_> {
    /// Removes one consumer that is not in `consumers_to_keep`. Returns whether there was one.
    fn remove_next_consumer(&mut self, consumers_to_keep: &BTreeSet<String>) -> bool {
        let stream = &mut *self.follower.core;
        let steps = cost::STREAM_REQUEST + consumers_to_keep.len() * cost::LOOKUP;
        stream.log.meter.count(steps);

        let name = stream
            .consumers
            .names_after("")
            .find(|name| !consumers_to_keep.contains(*name))
            .map(str::to_owned);
        name.is_some_and(|name| Definitions::new(stream, self.watch).remove_consumer(&name))
    }

    #[inline]
    fn append(
        &mut self,
        sequence: Sequence,
        mut message: NewMessage<'_>,
        bytes_max: u64,
    ) -> Result<(), ApiError> {
        let stream = &mut *self.follower.core;
        if !(stream.log.next_sequence()..CLIENT_SEQUENCE_MAX).contains(&sequence) {
            return Err(out_of_order(sequence));
        }
        check_subject(message.subject.as_bytes(), sequence)?;
        let bytes = message.headers.len() + message.payload.len();
        if stream.log.bytes() + bytes as u64 >= bytes_max {
            return Err(insufficient_storage(stream));
        }

        message.time = message.time.clamp(stream.log.last_time(), TIME_MAX);
        let steps = cost::STORE_MESSAGE + bytes / cost::COPIED_BYTES_PER_STEP;
        stream.log.meter.count(steps);
        if !stream.config.sources.is_empty() {
            let sourcing = self.sourcing.get_or_insert_default();
            sourcing.learn_position(message.headers);
        }
        self.follower.apply(&Change::Append(sequence, message));
        Ok(())
    }

    fn set_source(&mut self, key: String, position: Sequence) -> Result<(), ApiError> {
        let mut sources = self.follower.core.config.sources.iter();
        if !sources.any(|source| source.key() == key) || position >= CLIENT_SEQUENCE_MAX {
            return Err(restore_error("the stream has no such source"));
        }
        let sourcing = self.sourcing.get_or_insert_default();
        sourcing.set_position(key, position);
        Ok(())
    }

    /// Adds or replaces a consumer. `bytes` is the length of its record.
    fn add_consumer(
        &mut self,
        mut config: ConsumerConfig,
        created: Time,
        progress: &BackupProgress,
        bytes: usize,
    ) -> Result<(), ApiError> {
        let stream = &mut *self.follower.core;
        let name = config.name.clone();
        if config.num_replicas > stream.config.num_replicas {
            config.num_replicas = 0;
        }
        check_consumer(stream, &name, &mut config, bytes)?;

        let seconds = stream.time.wall / 1_000_000_000;
        let mut state = progress.to_state(stream.state().last, &config, seconds);
        // A consumer without a state was created on an empty stream. Resolving its start again
        // would skip messages.
        let is_at_start = !matches!(
            config.deliver_policy,
            DeliverPolicy::ByStartSequence | DeliverPolicy::ByStartTime
        );
        if state.is_none() && is_at_start {
            let start = PortableProgress::default().to_state(&config, seconds);
            state = ConsumerState::read(&start).ok();
        }

        let mut definitions = Definitions::new(stream, self.watch);
        definitions.remove_consumer(&name);
        definitions.add_restored(config, created, state.as_ref());
        stream.consumers.start(&name);

        let until = stream.time.now.after(SWITCHOVER_TIMEOUT);
        let consumer = stream
            .consumers
            .get_mut(&name)
            .expect("the consumer was just added");
        consumer.expect_client_until(until);
        Ok(())
    }
}

/// The latest allowed timestamp. Later ones do not fit in the API's signed integers.
const TIME_MAX: u64 = i64::MAX.cast_unsigned();

fn respond(stream: &mut Core, reply: &[u8], response: FillShown) {
    let payload = api::serialize_response(FILL_RESPONSE_TYPE, Ok(response));
    stream.respond(reply, b"", &payload);
}

fn reject(stream: &mut Core, reply: &[u8], error: &ApiError) {
    let payload = api::serialize_response::<api::Success>(FILL_RESPONSE_TYPE, Err(error.clone()));
    stream.respond_informational(reply, b"", &payload);
}

/// Skips the sequences of messages that the original stream removed from its end before they were
/// copied.
fn skip_to(stream: &mut Core, next: Sequence, time: u64) -> Result<(), ApiError> {
    if !(stream.log.next_sequence() + 1..=CLIENT_SEQUENCE_MAX).contains(&next) {
        return Err(out_of_order(next));
    }

    stream.log.skip_to(next - 1);
    let time = time.clamp(stream.log.last_time(), TIME_MAX);
    stream.log.skip_at(time);
    Ok(())
}

/// Does one slice of removing a subject's oldest messages, until one more fits within its limit.
fn make_space_on_subject(stream: &mut Core, subject: &[u8]) -> Result<SliceStatus, NeedsRead> {
    let mut slice = stream.removal_slice();
    let limit = u64::try_from(stream.config.max_msgs_per_subject).unwrap_or(0);
    while let Some((id, state)) = stream.log.subject(subject)
        && state.count >= limit
    {
        if !slice.try_continue(&stream.log) {
            return Ok(SliceStatus::More);
        }
        let reason = Removal::Displaced(Cause::MaxMsgsPerSubject);
        stream.remove_first_of(id, reason)?;
    }
    Ok(SliceStatus::Idle)
}

/// Executes one slice of a `Find` command.
fn find(
    stream: &Core,
    first: Sequence,
    last: Sequence,
    filters: &[String],
) -> Result<FoundMessages, ApiError> {
    let patterns = filters.iter().map(|filter| Pattern::new(filter.as_bytes()));
    let filter = match patterns.collect::<Option<Vec<_>>>() {
        Some(patterns) if patterns.is_empty() => Filter::all(),
        Some(patterns) => Filter::new(patterns),
        None => return Err(restore_error("a filter is no valid subject")),
    };

    let mut ranges = Vec::<(Sequence, Sequence)>::new();
    let mut next = first;
    let slice_end = stream.log.slice_end();
    while next <= last
        && ranges.len() < MAX_FOUND_RANGES
        && !stream.log.meter.has_reached(slice_end)
    {
        stream.log.meter.count(cost::OPERATION);
        match stream.log.next(next, &filter) {
            SearchResult::Message(sequence) if sequence <= last => {
                match ranges.last_mut() {
                    Some((_, end)) if *end + 1 == sequence => *end = sequence,
                    _ => ranges.push((sequence, sequence)),
                }
                next = sequence + 1;
            }
            SearchResult::More(resume_at) => {
                next = resume_at;
                break;
            }
            _ => {
                next = last.saturating_add(1);
                break;
            }
        }
    }
    Ok(FoundMessages { ranges, next })
}
