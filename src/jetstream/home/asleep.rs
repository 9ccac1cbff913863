//! Streams whose files were not read since the start. A stream wakes when a message or a request
//! for it comes. *Control path.*
//!
//! Lists and the monitor show such a stream from its checkpoint. The messages that wake it wait
//! with all others of the account until it is ready: [`super::early`].

use super::interests::{InterestId, Wanted};
use super::{Home, StreamId};
use crate::jetstream::api::{Call, ConsumerInfo, Server, StreamInfo, StreamState};
use crate::jetstream::consumer::{Moment, read_ack, read_flow_control};
use crate::jetstream::json::Time;
use crate::jetstream::registrar::{Claimed, Entry};
use crate::jetstream::store::{
    Checkpoint, FileResult, Log, Opened, Opening, Report, Step, StreamDirectory, Ticket,
};
use crate::jetstream::stream::{Publication, Resting, Stream};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;
use std::sync::Arc;

/// The streams of an account that are asleep or wake up.
#[derive(Debug, Default)]
pub(super) struct Sleepers {
    streams: BTreeMap<u32, Asleep>,
    by_name: BTreeMap<String, u32>,
    next_key: u32,
    waking: BTreeMap<StreamId, Waking>,
    /// Those with something to do.
    busy: BTreeSet<StreamId>,
    /// What an operator should know.
    pub(super) troubles: Vec<String>,
}

#[derive(Debug)]
struct Asleep {
    directory: Arc<StreamDirectory>,
    checkpoint: Checkpoint,
    consumers: usize,
}

#[derive(Debug)]
struct Waking {
    key: u32,
    opening: Opening,
    /// Attempts to read the files that have failed.
    failures: u32,
}

/// Keys of streams that are asleep have this bit. So they differ from those of other streams.
const ASLEEP: u32 = 1 << 31;

/// Attempts to read the files of a stream before it is left out until the next start.
const ATTEMPTS: u32 = 10;

/// The most that one slice of waking does.
const STEPS: usize = 4;

impl Sleepers {
    /// The stream of this name, if it is asleep.
    pub(super) fn named(&self, name: &str) -> Option<u32> {
        self.by_name.get(name).copied()
    }

    /// Whether there is something to do at once.
    pub(super) fn are_busy(&self) -> bool {
        !self.busy.is_empty()
    }

    /// The number of all their consumers.
    pub(super) fn consumers(&self) -> usize {
        self.streams.values().map(|stream| stream.consumers).sum()
    }

    /// Their names after `after`, ascending.
    pub(super) fn names_after(&self, after: &str) -> impl Iterator<Item = &str> {
        let next = (Bound::Excluded(after), Bound::Unbounded);
        self.by_name.range::<str, _>(next).map(|(name, _)| &**name)
    }
}

impl Asleep {
    /// Begins to read its files.
    fn opening(&self, seed: u64) -> Opening {
        let (directory, files) = (&self.directory, self.checkpoint.files.clone());
        Opening::new(Arc::clone(directory), files, 1, seed).of_durable_files()
    }

    /// The stream, but for its messages. So its consumers have none left.
    fn without_messages(&self, server: &Rc<Server>, time: Moment) -> Option<Stream> {
        // No key of a client comes into these tables.
        let seed = 0;
        let log = Log::in_memory(self.checkpoint.state.last + 1, seed);
        let states = self.checkpoint.states();
        Stream::restored(Rc::clone(server), log, &states, seed, time)
    }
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
        let (name, subjects) = (config.name.clone(), config.subjects.clone());
        let claimed = self.registrar.restore(Entry { config, created })?;
        let key = ASLEEP | self.sleepers.next_key;
        self.sleepers.next_key += 1;
        self.usage.storage_changes(0, checkpoint.state.bytes);
        self.interests.set_subjects(key, &subjects);
        self.sleepers.by_name.insert(name, key);
        let asleep = Asleep {
            directory: Arc::clone(directory),
            checkpoint,
            consumers,
        };
        self.sleepers.streams.insert(key, asleep);
        Ok(claimed)
    }

    /// Wakes the stream that a message is for. Returns whether there is one that is asleep.
    pub(super) fn wake(&mut self, id: InterestId, message: &Publication<'_>) -> bool {
        let subject = message.subject.as_bytes();
        let name = |name: &[u8]| self.sleepers.named(std::str::from_utf8(name).ok()?);
        let key = match self.interests.get(id) {
            Some(Wanted::Messages(key)) => Some(key).filter(|key| key & ASLEEP != 0),
            Some(Wanted::Requests) => {
                let without_domain = self.without_domain(subject);
                let call = Call::of(without_domain.as_deref().unwrap_or(subject));
                call.and_then(|call| name(call.stream.as_bytes()))
            }
            Some(Wanted::Acks) => read_ack(subject).and_then(|(address, _)| name(address.stream)),
            Some(Wanted::FlowControl) => {
                read_flow_control(subject).and_then(|(address, _)| name(address.stream))
            }
            None => None,
        };
        let asleep = key.and_then(|key| Some((key, self.sleepers.streams.get(&key)?)));
        let Some((key, asleep)) = asleep else {
            return false;
        };
        let id = StreamId(asleep.directory.number);
        if self.sleepers.waking.contains_key(&id) {
            return true;
        }
        let opening = asleep.opening(self.rng.next_u64());
        let waking = Waking {
            key,
            opening,
            failures: 0,
        };
        self.sleepers.waking.insert(id, waking);
        self.sleepers.busy.insert(id);
        self.early.add_waking_stream();
        true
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
            let orders = orders.into_iter().map(|order| (id, order));
            self.agenda.orders.extend(orders);
            match step {
                Step::More => {
                    self.sleepers.busy.insert(id);
                }
                Step::Waiting => {}
                Step::Done(opened) => self.is_awake(id, Some(*opened)),
                Step::Failed(_) => {
                    waking.failures += 1;
                    match self.sleepers.streams.get(&waking.key) {
                        Some(asleep) if waking.failures < ATTEMPTS => {
                            waking.opening = asleep.opening(self.rng.next_u64());
                            self.sleepers.busy.insert(id);
                        }
                        _ => self.is_awake(id, None),
                    }
                }
            }
        }
    }

    /// The files of a stream are read. Without `opened`, they cannot be.
    fn is_awake(&mut self, id: StreamId, opened: Option<Opened>) {
        let key = self.sleepers.waking.remove(&id).map(|waking| waking.key);
        let asleep = key.and_then(|key| Some((key, self.sleepers.streams.remove(&key)?)));
        let Some((key, asleep)) = asleep else {
            return;
        };
        let name = self
            .sleepers
            .by_name
            .iter()
            .find(|(_, other)| **other == key);
        let name = name.map(|(name, _)| name.clone()).unwrap_or_default();
        self.sleepers.by_name.remove(&name);
        self.usage.storage_changes(asleep.checkpoint.state.bytes, 0);
        let is_damaged = opened
            .as_ref()
            .is_some_and(|opened| opened.report != Report::default());
        if is_damaged {
            let text = format!("Stream {name:?} has damaged files: stop the server and check them");
            self.sleepers.troubles.push(text);
        }
        let stream = opened.and_then(|Opened { log, states, .. }| self.restored(log, &states));
        match stream {
            Some(stream) => {
                self.add(id, stream, Some(key));
            }
            None => {
                let text =
                    format!("Stream {name:?} cannot be read, and its files stay as they are");
                self.sleepers.troubles.push(text);
                self.registrar.remove(&name);
                self.interests.set_subjects(key, &[]);
            }
        }
        self.early.stream_is_ready();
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
        let Entry { config, created } = self.registrar.entry(name)?.clone();
        Some(StreamInfo {
            config,
            created,
            state: StreamState::new(&asleep.checkpoint.state, asleep.consumers),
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
        let stream = asleep.and_then(|asleep| asleep.without_messages(&self.server, time));
        let Some((stream, Asleep { checkpoint, .. })) = stream.zip(asleep) else {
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
