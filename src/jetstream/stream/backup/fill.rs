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

use super::restore::{
    check_consumer, check_subject, insufficient_storage, remaining_capacity, restore_error,
};
use super::{TransferState, Transfers, out_of_memory_error};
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
use crate::stream::{
    Publication, Quota, Request, Role, SliceStatus, StreamEffect, StreamSubscription,
};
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
    /// The reply subject of each unanswered chunk, and its end offset in `records`.
    pending_chunks: VecDeque<(Vec<u8>, usize)>,
    /// If set, all consumers that are not listed must be removed before the next record.
    consumers_to_keep: Option<BTreeSet<String>>,
    /// The progress of the record at `applied_bytes`, if it is a removal that takes several slices
    /// (bounded units of work).
    removal: Option<Purge>,
    found: Option<FoundMessages>,
    idle_deadline: MonoTime,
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
        let backups = self.state.get_or_insert_default();
        backups.end_fill(self.core, &restore_error("another session has begun"));
        let name = &self.core.config.name;
        let token = self.core.random.next_name();
        let subject = format!("$JS.SNAPSHOT.RESTORE.{name}.{token}");
        let subscribe = StreamEffect::Subscribe(StreamSubscription::Restore, Some(subject.clone()));
        backups.effects.push_back(subscribe);
        let response = FillShown {
            deliver_subject: subject.clone(),
            ..FillShown::from_state(&self.core.state())
        };
        backups.fill = Some(Box::new(FillSession {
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
        (self.core).respond(
            request.reply,
            b"",
            &api::serialize_response(FILL_RESPONSE_TYPE, Ok(response)),
        );
        Ok(())
    }
}

impl TransferState {
    pub(super) fn handle_fill_chunk(&mut self, stream: &mut Core, chunk: &Publication<'_>) {
        let is_current = |session: &&mut Box<FillSession>| {
            session.subject.as_bytes() == chunk.subject.as_bytes()
        };
        let Some(session) = self.fill.as_mut().filter(is_current) else {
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
        let result = if stream.config.is_filling() && stream.role == Role::Leading && !is_idle {
            session.run(target, quota)
        } else {
            Err(errors::CLUSTER_NOT_AVAILABLE)
        };
        let result = result.and_then(|state| {
            if state == SliceStatus::Idle {
                let bytes = session.compact();
                TransferState::charge_buffered(
                    &mut self.buffered_bytes,
                    bytes,
                    target.follower.core,
                )?;
            }
            Ok(state)
        });
        result.unwrap_or_else(|error| {
            self.end_fill(target.follower.core, &error);
            SliceStatus::Idle
        })
    }

    /// Ends the session, if there is one. Unanswered chunks get `error`.
    pub(super) fn end_fill(&mut self, stream: &mut Core, error: &ApiError) {
        if let Some(session) = self.fill.take() {
            self.buffered_bytes = 0;
            (session.pending_chunks.iter()).for_each(|(reply, _)| reject(stream, reply, error));
            let unsubscribe = StreamEffect::Subscribe(StreamSubscription::Restore, None);
            self.effects.push_back(unsubscribe);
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
        (self.pending_chunks.iter_mut())
            .for_each(|(_, end)| *end = end.saturating_sub(applied_bytes));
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
        let numbered = chunk.payload.split_first_chunk();
        let (_, bytes) = numbered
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
        (self.pending_chunks).push_back((chunk.reply.to_vec(), self.records.len()));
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
            if let Some(consumers_to_keep) = self.consumers_to_keep.take() {
                self.consumers_to_keep = target
                    .remove_next_consumer(&consumers_to_keep)
                    .then_some(consumers_to_keep);
                continue;
            }
            let length = FillRecord::length(&self.records[self.applied_bytes..]);
            let record_end = length.map_or(usize::MAX, |length| self.applied_bytes + length);
            let missing_bytes = length.map_or(0, |_| record_end.saturating_sub(self.records.len()));
            if missing_bytes as u64 > target.follower.core.memory_allowance {
                return Err(out_of_memory_error());
            } else if missing_bytes as u64 > capacity.max(UNCHECKED_RECORD_BYTES) {
                return Err(insufficient_storage(target.follower.core));
            }
            self.respond_to_chunks_before(record_end, capacity, target.follower.core);
            let Some(record) = self.records.get(self.applied_bytes..record_end) else {
                return Ok(SliceStatus::Idle);
            };
            let stream = &mut *target.follower.core;
            let state = match FillRecord::read(record) {
                Some(FillRecord::Control(command)) => {
                    stream.log.meter.count(record.len() * cost::JSON_BYTE);
                    match *command {
                        FillOrder::KeepConsumers(names) => self.consumers_to_keep = Some(names),
                        FillOrder::Consumer {
                            config,
                            created,
                            progress,
                        } => {
                            target.add_consumer(*config, created, &progress, record.len())?;
                        }
                        FillOrder::Source { key, position } => target.set_source(key, position)?,
                        FillOrder::Reserve { last } if last < stream.log.next_sequence() => {}
                        FillOrder::Reserve { last } => skip_to(stream, last.saturating_add(1), 0)?,
                        FillOrder::Find {
                            first,
                            last,
                            filters,
                        } => {
                            self.found = Some(find(stream, first, last, &filters)?);
                        }
                    }
                    Ok(SliceStatus::Idle)
                }
                Some(FillRecord::Change(Change::Remove(first, last))) => {
                    let new_purge = || Purge::for_migrated_range(first, last);
                    self.removal.get_or_insert_with(new_purge).run(stream)
                }
                Some(_) if !stream.consumers.is_empty() => {
                    self.consumers_to_keep = Some(BTreeSet::new());
                    continue;
                }
                Some(FillRecord::Change(Change::Append(sequence, message))) => {
                    target.append(sequence, message, bytes_max)?;
                    Ok(SliceStatus::Idle)
                }
                Some(FillRecord::Replacement(sequence, message)) => {
                    let state = make_space_on_subject(stream, message.subject.as_bytes());
                    if let Ok(SliceStatus::Idle) = state {
                        target.append(sequence, message, bytes_max)?;
                    }
                    state
                }
                Some(FillRecord::Change(Change::SkipTo(next, time))) => {
                    skip_to(stream, next, time).map(|()| Ok(SliceStatus::Idle))?
                }
                _ => return Err(restore_error("a record cannot be read")),
            };
            target.follower.core.log.meter.count(cost::OPERATION);
            match state.unwrap_or(SliceStatus::Reading) {
                SliceStatus::Idle => (self.applied_bytes, self.removal) = (record_end, None),
                state => return Ok(state),
            }
        }
        Ok(SliceStatus::More)
    }

    /// Responds to the chunks that end before `end`, which is the end of the next record. All of
    /// their complete records have been applied.
    fn respond_to_chunks_before(&mut self, end: usize, capacity: u64, stream: &mut Core) {
        while self
            .pending_chunks
            .front()
            .is_some_and(|(_, chunk_end)| *chunk_end < end)
        {
            let (reply, _) = self
                .pending_chunks
                .pop_front()
                .expect("the loop condition has found a pending chunk");
            let response = FillShown {
                found: self.found.take(),
                room: capacity,
                ..FillShown::from_state(&stream.state())
            };
            stream.respond(
                &reply,
                b"",
                &api::serialize_response(FILL_RESPONSE_TYPE, Ok(response)),
            );
        }
    }
}

impl FillTarget<'_> {
    /// Removes one consumer that is not in `consumers_to_keep`. Returns whether there was one.
    fn remove_next_consumer(&mut self, consumers_to_keep: &BTreeSet<String>) -> bool {
        let stream = &mut *self.follower.core;
        stream.log.meter.count(cost::STREAM_REQUEST);
        stream
            .log
            .meter
            .count(consumers_to_keep.len() * cost::LOOKUP);
        let name = stream
            .consumers
            .names_after("")
            .find(|it| !consumers_to_keep.contains(*it));
        let name = name.map(str::to_owned);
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
        stream
            .log
            .meter
            .count(cost::STORE_MESSAGE + bytes / cost::COPIED_BYTES_PER_STEP);
        if !stream.config.sources.is_empty() {
            let sourcing = self.sourcing.get_or_insert_default();
            sourcing.learn_position(message.headers);
        }
        self.follower.apply(&Change::Append(sequence, message));
        Ok(())
    }

    fn set_source(&mut self, key: String, position: Sequence) -> Result<(), ApiError> {
        let mut sources = self.follower.core.config.sources.iter();
        if !sources.any(|it| it.key() == key) || position >= CLIENT_SEQUENCE_MAX {
            return Err(restore_error("the stream has no such source"));
        }
        (self.sourcing.get_or_insert_default()).set_position(key, position);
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
        stream.check_key_order(&config)?;
        let seconds = stream.time.wall / 1_000_000_000;
        let state = progress.to_state(stream.state().last, &config, seconds);
        // A consumer without a state was created on an empty stream. Resolving its start again
        // would skip messages.
        let is_at_start = !matches!(
            config.deliver_policy,
            DeliverPolicy::ByStartSequence | DeliverPolicy::ByStartTime
        );
        let state = state.or_else(|| {
            let start = PortableProgress::default().to_state(&config, seconds);
            ConsumerState::read(&start).ok().filter(|_| is_at_start)
        });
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

fn reject(stream: &mut Core, reply: &[u8], error: &ApiError) {
    let rejection =
        api::serialize_response(FILL_RESPONSE_TYPE, Err::<api::Success, _>(error.clone()));
    stream.respond_informational(reply, b"", &rejection);
}

fn out_of_order(sequence: Sequence) -> ApiError {
    restore_error(format_args!("message sequence {sequence} out of order"))
}

/// Skips the sequences of messages that the original stream removed from its end before they were
/// copied.
fn skip_to(stream: &mut Core, next: Sequence, time: u64) -> Result<(), ApiError> {
    if !(stream.log.next_sequence() + 1..=CLIENT_SEQUENCE_MAX).contains(&next) {
        return Err(out_of_order(next));
    }
    stream.log.skip_to(next - 1);
    (stream.log).skip_at(time.clamp(stream.log.last_time(), TIME_MAX));
    Ok(())
}

/// Does one slice of removing a subject's oldest messages, until one more fits within its limit.
fn make_space_on_subject(stream: &mut Core, subject: &[u8]) -> Result<SliceStatus, NeedsRead> {
    let mut slice = stream.removal_slice();
    let limit = u64::try_from(stream.config.max_msgs_per_subject).unwrap_or(0);
    while let Some((id, _)) = stream.log.subject(subject).filter(|it| it.1.count >= limit) {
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
    let patterns = filters.iter().map(|it| Pattern::new(it.as_bytes()));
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
                return Ok(FoundMessages {
                    ranges,
                    next: resume_at,
                });
            }
            _ => {
                return Ok(FoundMessages {
                    ranges,
                    next: last.saturating_add(1),
                });
            }
        }
    }
    Ok(FoundMessages { ranges, next })
}
