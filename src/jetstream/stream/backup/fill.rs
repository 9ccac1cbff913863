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
    check_consumer, check_subject, failure, insufficient_storage, remaining_capacity,
};
use super::{Backups, Transfers, lack_of_memory};
use crate::api::{self, FILL_RESPONSE_TYPE, FillOrder, FillRecord, FillShown, FoundMessages};
use crate::consumer::config::{ConsumerConfig, DeliverPolicy};
use crate::consumer::{BackupProgress, ConsumerState, PortableProgress, Removal as Why};
use crate::errors::{self, ApiError};
use crate::json::Time;
use crate::stream::consumer_api::{Definitions, Watch};
use crate::stream::core::{Core, Purge};
use crate::stream::follower::Follower;
use crate::stream::scan::Unread;
use crate::stream::sourcing::Sourcing;
use crate::stream::{Publication, Quota, Request, Rest, Role, StreamEffect, StreamSubscription};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_api::ledger::Cause;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::subject::Pattern;
use trunkline_log::{CHOSEN_SEQUENCE_MAX, Change, Filter, Found, NewMessage, Sequence};

#[derive(Debug)]
pub(super) struct Fill {
    subject: String,
    next_chunk: u64,
    /// The received record bytes. Those before `applied_bytes` have been applied.
    records: Vec<u8>,
    done: usize,
    /// The reply subject of each unanswered chunk, and its end offset in `records`.
    owed: VecDeque<(Vec<u8>, usize)>,
    /// If set, all consumers that are not listed must be removed before the next record.
    kept: Option<BTreeSet<String>>,
    /// The progress of the record at `applied_bytes`, if it is a removal that takes several slices
    /// (bounded units of work).
    removal: Option<Purge>,
    found: Option<FoundMessages>,
    ends_at: Now,
}

/// The parts of a stream that records change.
#[derive(Debug)]
pub(in crate::stream) struct FillTarget<'a> {
    pub(in crate::stream) follower: Follower<'a>,
    pub(in crate::stream) watch: &'a mut Option<Box<Watch>>,
    pub(in crate::stream) sourcing: &'a mut Option<Box<Sourcing>>,
}

/// Maximum size of the unapplied records: the largest message, plus a client's window.
const RECORDS_BYTES_MAX: usize = 96 << 20;
/// A record larger than this must fit in the account's storage, so that a small account cannot hold
/// much memory. Removals and consumer records still work in a full account.
const RECORD_BYTES_WITHOUT_ROOM: u64 = 1 << 20;
const OWED_MAX: usize = 4096;
/// An idle session ends after this time.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// How long a consumer's client has to switch over, regardless of `inactive_threshold`.
const SWITCH_MAX: Duration = Duration::from_secs(3600);
/// Maximum number of ranges in one response.
const FOUND_MAX: usize = 4096;

impl Transfers<'_> {
    /// Starts a session, and responds with the subject for its chunks.
    pub(in crate::stream) fn begin_fill(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        if !self.core.config.is_filling() {
            return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE);
        }
        let own = self.backups.get_or_insert_default();
        own.end_fill(self.core, &failure("another session has begun"));
        let name = &self.core.config.name;
        let token = self.core.random.name();
        let subject = format!("$JS.SNAPSHOT.RESTORE.{name}.{token}");
        let listen = StreamEffect::Listen(StreamSubscription::Restore, Some(subject.clone()));
        own.effects.push_back(listen);
        let shown = FillShown {
            deliver_subject: subject.clone(),
            ..FillShown::of(&self.core.state())
        };
        own.fill = Some(Box::new(Fill {
            subject,
            next_chunk: 0,
            records: Vec::new(),
            done: 0,
            owed: VecDeque::new(),
            kept: None,
            removal: None,
            found: None,
            ends_at: self.core.time.now.after(IDLE_MAX),
        }));
        (self.core).answer(
            request.reply,
            b"",
            &api::answer(FILL_RESPONSE_TYPE, Ok(shown)),
        );
        Ok(())
    }
}

impl Backups {
    pub(super) fn handle_fill_chunk(&mut self, stream: &mut Core, chunk: &Publication<'_>) {
        let is_current = |own: &&mut Box<Fill>| own.subject.as_bytes() == chunk.subject.as_bytes();
        let Some(own) = self.fill.as_mut().filter(is_current) else {
            return refuse(stream, chunk.reply, &failure("the session has ended"));
        };
        if let Err(why) = own.take(chunk, stream.time.now) {
            refuse(stream, chunk.reply, &failure(why));
            self.end_fill(stream, &failure(why));
        }
    }

    /// Applies one slice of the received records.
    pub(in crate::stream) fn run_fill(
        &mut self,
        target: &mut FillTarget<'_>,
        quota: &Quota,
    ) -> Rest {
        let Some(own) = &mut self.fill else {
            return Rest::Idle;
        };
        let stream = &target.follower.core;
        let is_idle = own.ends_at <= stream.time.now && own.owed.is_empty();
        let result = if stream.config.is_filling() && stream.role == Role::Leading && !is_idle {
            own.run(target, quota)
        } else {
            Err(errors::CLUSTER_NOT_AVAILABLE)
        };
        let result = result.and_then(|rest| {
            if rest == Rest::Idle {
                let bytes = own.compact();
                Backups::hold(&mut self.held_bytes, bytes, target.follower.core)?;
            }
            Ok(rest)
        });
        result.unwrap_or_else(|error| {
            self.end_fill(target.follower.core, &error);
            Rest::Idle
        })
    }

    /// Ends the session, if there is one. Unanswered chunks get `error`.
    pub(super) fn end_fill(&mut self, stream: &mut Core, error: &ApiError) {
        if let Some(own) = self.fill.take() {
            self.held_bytes = 0;
            (own.owed.iter()).for_each(|(to, _)| refuse(stream, to, error));
            let end = StreamEffect::Listen(StreamSubscription::Restore, None);
            self.effects.push_back(end);
        }
    }
}

impl Fill {
    pub(super) fn next_time(&self) -> Now {
        if self.owed.is_empty() {
            self.ends_at
        } else {
            Now::NEVER
        }
    }

    fn drop_done(&mut self) {
        let done = std::mem::take(&mut self.done);
        self.records.drain(..done);
        (self.owed.iter_mut()).for_each(|(_, end)| *end = end.saturating_sub(done));
    }

    /// Frees everything but the incomplete record, and returns how many bytes of that record have
    /// arrived.
    fn compact(&mut self) -> usize {
        if self.done > 0 {
            self.drop_done();
            self.records.shrink_to_fit();
        }
        self.records.len()
    }

    fn take(&mut self, chunk: &Publication<'_>, now: Now) -> Result<(), &'static str> {
        let numbered = chunk.payload.split_first_chunk();
        let (_, bytes) = numbered
            .filter(|(number, _)| u64::from_le_bytes(**number) == self.next_chunk)
            .ok_or("a chunk is missing")?;
        if self.done >= self.records.len() / 2 {
            self.drop_done();
        }
        let unread = self.records.len() - self.done + bytes.len();
        if unread > RECORDS_BYTES_MAX || self.owed.len() >= OWED_MAX {
            return Err("chunks come without waiting for their answers");
        }
        self.records.extend_from_slice(bytes);
        (self.owed).push_back((chunk.reply.to_vec(), self.records.len()));
        self.next_chunk += 1;
        self.ends_at = now.after(IDLE_MAX);
        Ok(())
    }

    fn run(&mut self, target: &mut FillTarget<'_>, quota: &Quota) -> Result<Rest, ApiError> {
        let stream = &*target.follower.core;
        if stream.log.fault().is_some() && !self.owed.is_empty() {
            return Err(failure("the files cannot be written"));
        }
        let slice = stream.log.slice();
        // Without index memory, there is no capacity at all.
        let room = remaining_capacity(stream, quota) * u64::from(quota.has_index);
        let bytes_max = stream.log.bytes().saturating_add(room);
        while !target.follower.core.log.meter.has_reached(slice) {
            if let Some(kept) = self.kept.take() {
                self.kept = target.remove_a_consumer(&kept).then_some(kept);
                continue;
            }
            let length = FillRecord::length(&self.records[self.done..]);
            let end = length.map_or(usize::MAX, |length| self.done + length);
            let missing = length.map_or(0, |_| end.saturating_sub(self.records.len()));
            if missing as u64 > target.follower.core.allowance {
                return Err(lack_of_memory());
            } else if missing as u64 > room.max(RECORD_BYTES_WITHOUT_ROOM) {
                return Err(insufficient_storage(target.follower.core));
            }
            self.answer_chunks_before(end, room, target.follower.core);
            let Some(record) = self.records.get(self.done..end) else {
                return Ok(Rest::Idle);
            };
            let stream = &mut *target.follower.core;
            let rest = match FillRecord::read(record) {
                Some(FillRecord::Order(order)) => {
                    stream.log.meter.count(record.len() * price::JSON_BYTE);
                    match *order {
                        FillOrder::KeepConsumers(names) => self.kept = Some(names),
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
                    Ok(Rest::Idle)
                }
                Some(FillRecord::Change(Change::Remove(first, last))) => {
                    let new = || Purge::between(first, last);
                    self.removal.get_or_insert_with(new).run(stream)
                }
                Some(_) if !stream.consumers.is_empty() => {
                    self.kept = Some(BTreeSet::new());
                    continue;
                }
                Some(FillRecord::Change(Change::Append(sequence, message))) => {
                    target.append(sequence, message, bytes_max)?;
                    Ok(Rest::Idle)
                }
                Some(FillRecord::Replacement(sequence, message)) => {
                    let rest = remove_subject(stream, message.subject.as_bytes());
                    if let Ok(Rest::Idle) = rest {
                        target.append(sequence, message, bytes_max)?;
                    }
                    rest
                }
                Some(FillRecord::Change(Change::SkipTo(next, time))) => {
                    skip_to(stream, next, time).map(|()| Ok(Rest::Idle))?
                }
                _ => return Err(failure("a record cannot be read")),
            };
            target.follower.core.log.meter.count(price::OPERATION);
            match rest.unwrap_or(Rest::Reading) {
                Rest::Idle => (self.done, self.removal) = (end, None),
                rest => return Ok(rest),
            }
        }
        Ok(Rest::More)
    }

    /// Responds to the chunks that end before `end`, which is the end of the next record. All of
    /// their complete records have been applied.
    fn answer_chunks_before(&mut self, end: usize, room: u64, stream: &mut Core) {
        while self.owed.front().is_some_and(|(_, own)| *own < end) {
            let (to, _) = self.owed.pop_front().expect("the loop condition has found a pending chunk");
            let shown = FillShown {
                found: self.found.take(),
                room,
                ..FillShown::of(&stream.state())
            };
            stream.answer(&to, b"", &api::answer(FILL_RESPONSE_TYPE, Ok(shown)));
        }
    }
}

impl FillTarget<'_> {
    /// Removes one consumer that is not in `consumers_to_keep`. Returns whether there was one.
    fn remove_a_consumer(&mut self, kept: &BTreeSet<String>) -> bool {
        let stream = &mut *self.follower.core;
        stream.log.meter.count(price::STREAM_REQUEST);
        stream.log.meter.count(kept.len() * price::LOOK_UP);
        let name = stream
            .consumers
            .names_after("")
            .find(|it| !kept.contains(*it));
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
        if !(stream.log.next_sequence()..CHOSEN_SEQUENCE_MAX).contains(&sequence) {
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
            .count(price::STORED + bytes / price::COPIED);
        if !stream.config.sources.is_empty() {
            let sourcing = self.sourcing.get_or_insert_default();
            sourcing.learn_position(message.headers);
        }
        self.follower.apply(&Change::Append(sequence, message));
        Ok(())
    }

    fn set_source(&mut self, key: String, position: Sequence) -> Result<(), ApiError> {
        let mut sources = self.follower.core.config.sources.iter();
        if !sources.any(|it| it.key() == key) || position >= CHOSEN_SEQUENCE_MAX {
            return Err(failure("the stream has no such source"));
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
        let state = progress.within(stream.state().last, &config, seconds);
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
        let until = stream.time.now.after(SWITCH_MAX);
        let own = stream.consumers.get_mut(&name).expect("the consumer was just added");
        own.expect_client_until(until);
        Ok(())
    }
}

/// The latest allowed timestamp. Later ones do not fit in the API's signed integers.
const TIME_MAX: u64 = i64::MAX.cast_unsigned();

fn refuse(stream: &mut Core, to: &[u8], error: &ApiError) {
    let refusal = api::answer(FILL_RESPONSE_TYPE, Err::<api::Success, _>(error.clone()));
    stream.inform(to, b"", &refusal);
}

fn out_of_order(sequence: Sequence) -> ApiError {
    failure(format_args!("message sequence {sequence} out of order"))
}

/// Skips the sequences of messages that the original stream removed from its end before they were
/// copied.
fn skip_to(stream: &mut Core, next: Sequence, time: u64) -> Result<(), ApiError> {
    if !(stream.log.next_sequence() + 1..=CHOSEN_SEQUENCE_MAX).contains(&next) {
        return Err(out_of_order(next));
    }
    stream.log.skip_to(next - 1);
    (stream.log).skip_at(time.clamp(stream.log.last_time(), TIME_MAX));
    Ok(())
}

/// Does one slice of removing a subject's oldest messages, until one more fits within its limit.
fn remove_subject(stream: &mut Core, subject: &[u8]) -> Result<Rest, Unread> {
    let mut slice = stream.slice_of_removals();
    let limit = u64::try_from(stream.config.max_msgs_per_subject).unwrap_or(0);
    while let Some((id, _)) = stream.log.subject(subject).filter(|it| it.1.count >= limit) {
        if !slice.goes_on(&stream.log) {
            return Ok(Rest::More);
        }
        let why = Why::Displaced(Cause::MaxMsgsPerSubject);
        stream.remove_first_of(id, why)?;
    }
    Ok(Rest::Idle)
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
        None => return Err(failure("a filter is no valid subject")),
    };
    let mut ranges = Vec::<(Sequence, Sequence)>::new();
    let mut next = first;
    let slice = stream.log.slice();
    while next <= last && ranges.len() < FOUND_MAX && !stream.log.meter.has_reached(slice) {
        stream.log.meter.count(price::OPERATION);
        match stream.log.next(next, &filter) {
            Found::Message(sequence) if sequence <= last => {
                match ranges.last_mut() {
                    Some((_, end)) if *end + 1 == sequence => *end = sequence,
                    _ => ranges.push((sequence, sequence)),
                }
                next = sequence + 1;
            }
            Found::More(further) => {
                return Ok(FoundMessages {
                    ranges,
                    next: further,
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
