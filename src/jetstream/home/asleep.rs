//! Streams whose files were not read since the start. A stream wakes when a message or a request
//! for it comes. *Control path.*
//!
//! Lists and the monitor show such a stream from its checkpoint. The messages that wake it wait
//! with all others of the account until it is ready: [`super::early`]. If its files cannot be
//! opened, it stays here: [`super::offline`].

use super::endings::Last;
use super::interests::{InterestId, Wanted};
use super::offline::{Outage, Retry};
use super::{Home, StreamId};
use crate::api::{Call, ConsumerInfo, Server, StreamInfo, StreamState};
use crate::catalog::{Claimed, Entry};
use crate::consumer::{Moment, read_ack, read_flow_control};
use crate::json::Time;
use crate::store::{
    Checkpoint, FileResult, Log, Opened, Opening, Report, Step, StreamDirectory, Ticket,
};
use crate::stream::{Publication, Resting, Stream};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;
use std::sync::Arc;
use trunkline_configuration::base::clock::Now;

/// The streams of an account that are asleep, wake up, or are offline.
#[derive(Debug, Default)]
pub(super) struct Sleepers {
    pub(super) streams: BTreeMap<u32, Asleep>,
    by_name: BTreeMap<String, u32>,
    next_key: u32,
    waking: BTreeMap<StreamId, Waking>,
    /// Those with something to do.
    busy: BTreeSet<StreamId>,
    /// When those that are offline are tried again.
    pub(super) retries: BTreeSet<(Now, u32)>,
    /// The account may have any streams: its directory could not be listed.
    pub(super) are_unlisted: bool,
    /// The streams that came up with damage about which a user must decide.
    pub(super) damaged: BTreeSet<String>,
    /// What an operator should know.
    pub(super) troubles: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Asleep {
    pub(super) name: String,
    pub(super) directory: Arc<StreamDirectory>,
    /// What it counts for the limits of storage.
    pub(super) bytes: u64,
    pub(super) consumers: usize,
    pub(super) sleep: Sleep,
}

/// Why the files of a stream are not open.
#[derive(Debug)]
pub(super) enum Sleep {
    /// No client has asked for the stream.
    Resting(Checkpoint),
    Offline(Retry),
}

#[derive(Debug)]
struct Waking {
    key: u32,
    directory: Arc<StreamDirectory>,
    opening: Opening,
    /// The messages of the account wait for it.
    is_awaited: bool,
    /// The stream is deleted. Its files go when no work on them is out.
    deleted: Option<Last>,
}

/// Keys of streams that are asleep have this bit. So they differ from those of other streams.
const ASLEEP: u32 = 1 << 31;

/// The most that one slice of waking does.
const STEPS: usize = 4;

impl Sleepers {
    /// The stream of this name, if it is asleep.
    pub(super) fn named(&self, name: &str) -> Option<u32> {
        self.by_name.get(name).copied()
    }

    pub(super) fn is_offline(&self, key: u32) -> bool {
        let asleep = self.streams.get(&key);
        asleep.is_some_and(|asleep| matches!(asleep.sleep, Sleep::Offline(_)))
    }

    /// Whether there is something to do at once.
    pub(super) fn are_busy(&self) -> bool {
        !self.busy.is_empty()
    }

    /// The number of all their consumers.
    pub(super) fn consumers(&self) -> usize {
        self.streams.values().map(|stream| stream.consumers).sum()
    }

    /// The names after `after` of those that are not offline, ascending.
    pub(super) fn names_after(&self, after: &str) -> impl Iterator<Item = &str> {
        let next = (Bound::Excluded(after), Bound::Unbounded);
        let names = self.by_name.range::<str, _>(next);
        let resting = names.filter(|(_, key)| !self.is_offline(**key));
        resting.map(|(name, _)| &**name)
    }
}

impl Asleep {
    /// Begins to read its files.
    fn opening(&self, seed: u64) -> Opening {
        let directory = Arc::clone(&self.directory);
        match &self.sleep {
            Sleep::Resting(checkpoint) => {
                Opening::new(directory, checkpoint.files.clone(), 1, seed).of_durable_files()
            }
            Sleep::Offline(_) => Opening::listing(directory, seed),
        }
    }

    fn checkpoint(&self) -> Option<&Checkpoint> {
        match &self.sleep {
            Sleep::Resting(checkpoint) => Some(checkpoint),
            Sleep::Offline(_) => None,
        }
    }
}

/// The stream of a checkpoint, but for its messages. So its consumers have none left.
fn without_messages(checkpoint: &Checkpoint, server: &Rc<Server>, time: Moment) -> Option<Stream> {
    // No key of a client comes into these tables.
    let seed = 0;
    let log = Log::in_memory(checkpoint.state.last + 1, seed);
    Stream::restored(Rc::clone(server), log, &checkpoint.states(), seed, time)
}

impl Home {
    /// Takes in a stream that was there before a restart, and whose files were not read.
    ///
    /// # Errors
    /// If it cannot be used, with the reason. Its files stay as they are.
    pub fn restore_resting(
        &mut self,
        directory: &Arc<StreamDirectory>,
        checkpoint: Checkpoint,
        resting: Resting,
    ) -> Result<Claimed, &'static str> {
        let Resting {
            config,
            created,
            consumers,
        } = resting;
        let asleep = Asleep {
            name: config.name.clone(),
            directory: Arc::clone(directory),
            bytes: checkpoint.state.bytes,
            consumers,
            sleep: Sleep::Resting(checkpoint),
        };
        let added = self.add_sleeper(Entry { config, created }, asleep);
        added.map(|(_, claimed)| claimed)
    }

    /// Takes the name and the subjects for a stream whose files are not open. Returns its key.
    pub(super) fn add_sleeper(
        &mut self,
        entry: Entry,
        asleep: Asleep,
    ) -> Result<(u32, Claimed), &'static str> {
        let subjects = entry.config.subjects.clone();
        let claimed = self.catalog.restore(entry)?;
        let key = ASLEEP | self.sleepers.next_key;
        self.sleepers.next_key += 1;
        self.usage.storage_changes(0, asleep.bytes);
        self.interests.set_subjects(key, &subjects);
        self.sleepers.by_name.insert(asleep.name.clone(), key);
        self.sleepers.streams.insert(key, asleep);
        Ok((key, claimed))
    }

    /// A stream is awake or deleted. Its subscriptions stay.
    fn take_sleeper(&mut self, key: u32) -> Option<Asleep> {
        let asleep = self.sleepers.streams.remove(&key)?;
        self.sleepers.by_name.remove(&asleep.name);
        self.usage.storage_changes(asleep.bytes, 0);
        if let Sleep::Offline(retry) = &asleep.sleep {
            self.sleepers.retries.remove(&(retry.at, key));
        }
        Some(asleep)
    }

    /// Removes the files of a stream that are not open.
    pub(super) fn delete_sleeper(&mut self, key: u32, last: Last) {
        let Some(Asleep { directory, .. }) = self.take_sleeper(key) else {
            return;
        };
        self.interests.set_subjects(key, &[]);
        let id = StreamId(directory.number);
        match self.sleepers.waking.get_mut(&id) {
            Some(waking) => waking.deleted = Some(last),
            None => self.endings.add_unopened(directory, last),
        }
    }

    /// Whether a stream is deleted while work on its files is out.
    pub(super) fn has_deleted_sleepers(&self) -> bool {
        let mut waking = self.sleepers.waking.values();
        waking.any(|waking| waking.deleted.is_some())
    }

    /// The stream that a message is for, if its files are not open.
    pub(super) fn sleeper_for(&self, id: InterestId, message: &Publication<'_>) -> Option<u32> {
        let subject = message.subject.as_bytes();
        let name = |name: &[u8]| self.sleepers.named(std::str::from_utf8(name).ok()?);
        match self.interests.get(id)? {
            Wanted::Messages(key) => Some(key).filter(|key| key & ASLEEP != 0),
            Wanted::Requests => {
                let without_domain = self.without_domain(subject);
                let call = Call::of(without_domain.as_deref().unwrap_or(subject));
                call.and_then(|call| name(call.stream.as_bytes()))
            }
            Wanted::Acks => read_ack(subject).and_then(|(address, _)| name(address.stream)),
            Wanted::FlowControl => {
                read_flow_control(subject).and_then(|(address, _)| name(address.stream))
            }
        }
    }

    /// Wakes a stream for a client. Returns whether the client's message must wait for that.
    /// Otherwise the stream is offline.
    pub(super) fn wake(&mut self, key: u32) -> bool {
        let Some(asleep) = self.sleepers.streams.get(&key) else {
            return false;
        };
        let id = StreamId(asleep.directory.number);
        if asleep.is_worth_waiting_for(self.time.now) {
            self.begin_waking(key);
            if let Some(waking) = self.sleepers.waking.get_mut(&id)
                && !std::mem::replace(&mut waking.is_awaited, true)
            {
                self.early.add_waking_stream();
            }
        }
        let waking = self.sleepers.waking.get(&id);
        waking.is_some_and(|waking| waking.is_awaited)
    }

    /// Begins to open the files of a stream, unless that has begun.
    pub(super) fn begin_waking(&mut self, key: u32) {
        let Some(asleep) = self.sleepers.streams.get(&key) else {
            return;
        };
        let id = StreamId(asleep.directory.number);
        if self.sleepers.waking.contains_key(&id) {
            return;
        }
        let waking = Waking {
            key,
            directory: Arc::clone(&asleep.directory),
            opening: asleep.opening(self.rng.next_u64()),
            is_awaited: false,
            deleted: None,
        };
        self.sleepers.waking.insert(id, waking);
        self.sleepers.busy.insert(id);
    }

    /// Does some of the work of waking.
    pub(super) fn wake_some(&mut self) {
        for _ in 0..STEPS {
            let Some(id) = self.sleepers.busy.pop_first() else {
                return;
            };
            let Some(waking) = self.sleepers.waking.get_mut(&id) else {
                continue;
            };
            let step = waking.opening.step();
            let mut orders = Vec::new();
            waking.opening.take_orders(&mut orders);
            match step {
                Step::Done(opened) => self.end_waking(id, Some(*opened)),
                Step::Failed(_) => self.end_waking(id, None),
                Step::More if waking.deleted.is_some() => self.end_waking(id, None),
                Step::More | Step::Waiting => {
                    if matches!(step, Step::More) {
                        self.sleepers.busy.insert(id);
                    }
                    let orders = orders.into_iter().map(|order| (id, order));
                    self.agenda.orders.extend(orders);
                }
            }
        }
    }

    /// No work on the files of a stream is out any more. Without `opened`, they are not read.
    fn end_waking(&mut self, id: StreamId, opened: Option<Opened>) {
        let Some(waking) = self.sleepers.waking.remove(&id) else {
            return;
        };
        if !waking.is_awaited {
            // The stream may have more to read, and that is no part of the start.
            self.early.add_waking_stream();
        }
        match (waking.deleted, opened) {
            (Some(last), _) => self.endings.add_unopened(waking.directory, last),
            (None, None) => self.go_offline(waking.key, Outage::Unreadable),
            (None, Some(opened)) => {
                if let Err(outage) = self.take_in_awake(id, waking.key, opened) {
                    self.go_offline(waking.key, outage);
                }
            }
        }
        self.early.stream_is_ready();
    }

    /// Puts the stream that the files have in the place of the one that was asleep.
    fn take_in_awake(&mut self, id: StreamId, key: u32, opened: Opened) -> Result<(), Outage> {
        let Opened {
            log,
            states,
            report,
            ..
        } = opened;
        let stream = self.restored(log, &states).ok_or(Outage::LostConfig)?;
        let name = stream.config().name.clone();
        if self.sleepers.named(&name) != Some(key) && self.catalog.entry(&name).is_some() {
            return Err(Outage::NameTaken);
        }
        if let Some(Asleep {
            name: known_as,
            sleep: Sleep::Offline(_),
            ..
        }) = self.take_sleeper(key)
        {
            // The catalog has only what was known without the files.
            self.catalog.remove(&known_as);
            let claimed = self.catalog.restore(Entry {
                config: stream.config().clone(),
                created: stream.created(),
            });
            debug_assert!(claimed.is_ok(), "the name is free");
            let rest = match claimed {
                Ok(Claimed::Shared) => ", and shares subjects with another stream",
                _ => "",
            };
            self.report(&name, &format!("is online again{rest}"));
        }
        for lost in &report.lost {
            let (first, last) = (lost.start(), lost.end());
            self.report(&name, &format!("has lost messages {first} to {last}"));
        }
        for file in &report.missing {
            self.report(&name, &format!("misses its file {}", file.name()));
        }
        if report != Report::default() {
            self.report(&name, "has damaged files: stop the server and check them");
        }
        self.add(id, stream, Some(key));
        Ok(())
    }

    /// Tells the operator something about a stream.
    pub(super) fn report(&mut self, stream: &str, what: &str) {
        let text = format!("Stream {stream:?} of account {:?} {what}", self.account);
        self.sleepers.troubles.push(text);
    }

    /// Work on the files of a stream that wakes up is done. If there is no such stream, the result
    /// comes back.
    pub(super) fn waking_file_done(
        &mut self,
        id: StreamId,
        ticket: Ticket,
        result: FileResult,
    ) -> Result<(), FileResult> {
        let Some(waking) = self.sleepers.waking.get_mut(&id) else {
            return Err(result);
        };
        waking.opening.completed(ticket, result);
        self.sleepers.busy.insert(id);
        Ok(())
    }

    /// What an operator should know about files.
    pub fn next_trouble(&mut self) -> Option<String> {
        self.sleepers.troubles.pop()
    }

    /// A stream as lists show it, also if it is asleep.
    pub(super) fn stream_info(&self, name: &str, now: u64) -> Option<StreamInfo> {
        if let Some(key) = self.by_name.get(name) {
            return Some(self.streams.get(*key)?.stream.info(now));
        }
        let asleep = self.sleepers.streams.get(&self.sleepers.named(name)?)?;
        let Entry { config, created } = self.catalog.entry(name)?.clone();
        Some(StreamInfo {
            config,
            created,
            state: StreamState::new(&asleep.checkpoint()?.state, asleep.consumers),
            domain: self.server.domain.clone(),
            cluster: None,
            time: Time::since_epoch(now),
            did_create: false,
        })
    }

    /// The next consumers of a stream that is asleep.
    pub(super) fn resting_consumers(
        &self,
        stream: &str,
        after: &str,
        max: usize,
        time: Moment,
    ) -> Vec<ConsumerInfo> {
        let key = self.sleepers.named(stream);
        let asleep = key.and_then(|key| self.sleepers.streams.get(&key));
        let checkpoint = asleep.and_then(Asleep::checkpoint);
        let stream = checkpoint.and_then(|known| without_messages(known, &self.server, time));
        let Some((stream, checkpoint)) = stream.zip(checkpoint) else {
            return Vec::new();
        };
        let states = checkpoint.states();
        let names = stream.consumers().names_after(after).take(max);
        let infos = names.filter_map(|name| {
            let mut info = stream.consumer_info_at(name, time)?;
            info.num_pending = Resting::left_for(name, &checkpoint.state, &states)?;
            Some(info)
        });
        infos.collect()
    }
}
