//! Streams begin and end: by request, and after a restart. *Control path.*

use super::endings::Last;
use super::held::Held;
use super::{Home, Restored, StreamId};
use crate::catalog::{Claimed, Entry};
use crate::config::Storage;
use crate::consumer::{Moment, Status};
use crate::store::{Log, Opened, SavedState, Storage as Store, StreamDirectory};
use crate::stream::Stream;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// Finds the directories of a store that must give way to another one of the same stream, and
/// returns their places in `found`. The stream that was created last keeps the name.
///
/// A crash between a deletion and its work on the files leaves such a directory, but so does a
/// backup that is copied back. So the caller sets them aside, and does not remove them.
pub fn superseded<'a>(
    found: impl Iterator<Item = (&'a StreamDirectory, &'a Restored)>,
) -> BTreeSet<usize> {
    let mut ranked = Vec::new();
    for (place, (directory, restored)) in found.enumerate() {
        let known = |entry: &Entry| (entry.config.name.clone(), entry.created);
        let known = match restored {
            Restored::Read(opened) => match Entry::read(&opened.states) {
                Some(entry) => Some(known(&entry)),
                // Its creation was not finished, so it wants no name.
                None => continue,
            },
            Restored::Unread(_, resting) => Some((resting.config.name.clone(), resting.created)),
            Restored::Offline(unopened) => unopened.entry.as_ref().map(known),
            Restored::Unlisted => continue,
        };
        let (name, created) = known.unzip();
        let name = name.unwrap_or_else(|| directory.stream.clone());
        // A copy under another name gives way to its original.
        let rank = Reverse((created, name == directory.stream));
        ranked.push((rank, &directory.account, name, directory.number, place));
    }
    ranked.sort_unstable();
    let (mut names, mut numbers) = (BTreeSet::new(), BTreeSet::new());
    let mut superseded = BTreeSet::new();
    for (_, account, name, number, place) in ranked {
        if !names.insert((account, name)) || !numbers.insert((account, number)) {
            superseded.insert(place);
        }
    }
    superseded
}

impl Home {
    /// Takes in a stream that was there before a restart.
    ///
    /// # Errors
    /// If it cannot be used, with the reason. Its files stay as they are.
    pub fn restore(
        &mut self,
        directory: &StreamDirectory,
        opened: Opened,
        time: Moment,
    ) -> Result<Claimed, &'static str> {
        self.time = time;
        let id = StreamId(directory.number);
        let Opened { log, states, .. } = opened;
        if states.is_empty() && log.state().last == 0 {
            // The server has ended before its creation was durable, and answered.
            self.endings.add(id, log, Last::default());
            return Ok(Claimed::Alone);
        }
        let stream = self.restored(log, &states);
        let stream = stream.ok_or("its configuration cannot be read")?;
        let entry = Entry {
            config: stream.config().clone(),
            created: stream.created(),
        };
        let claimed = self.catalog.restore(entry)?;
        self.add(id, stream, None);
        Ok(claimed)
    }

    /// The stream that a log remembers. `None` if its configuration cannot be read.
    pub(super) fn restored(
        &mut self,
        log: Log,
        states: &BTreeMap<Box<[u8]>, SavedState>,
    ) -> Option<Stream> {
        let seed = self.rng.next_u64();
        let stream = Stream::restored(Rc::clone(&self.server), log, states, seed, self.time)?;
        let name = &stream.config().name;
        for (consumer, what) in stream.damaged_consumers() {
            let account = &self.account;
            let text =
                format!("Consumer {consumer:?} of stream {name:?} of account {account:?} {what}");
            self.sleepers.troubles.push(text);
        }
        if let Some(what) = stream.open_damage() {
            self.report(name, &what);
            self.sleepers.damaged.insert(name.clone());
        }
        Some(stream)
    }

    pub(super) fn create(&mut self, entry: Entry) -> u32 {
        let Entry { config, created } = entry;
        let number = self.rng.next_u64();
        let seed = self.rng.next_u64();
        let log = match config.storage {
            Storage::Memory => Log::in_memory(config.first_seq, seed),
            Storage::File => {
                let directory = StreamDirectory {
                    account: self.account.to_string(),
                    stream: config.name.clone(),
                    number,
                };
                Log::in_files(Arc::new(directory), config.first_seq, seed)
            }
        };
        let seed = self.rng.next_u64();
        let stream = Stream::new(Rc::clone(&self.server), config, created, log, seed);
        self.add(StreamId(number), stream, None)
    }

    /// Adds a stream. If it was asleep, it goes on with the subscriptions of that key.
    pub(super) fn add(&mut self, id: StreamId, mut stream: Stream, asleep: Option<u32>) -> u32 {
        stream.set_limits(self.limits, Rc::clone(&self.server));
        let name = stream.config().name.clone();
        let subjects = stream.config().subjects.clone();
        let held = Held::new(id, stream);
        if held.is_restoring() {
            self.early.add_stream();
        }
        let key = self.streams.insert(held);
        self.by_name.insert(name, key);
        self.by_id.insert(id, key);
        if let Some(asleep) = asleep {
            self.interests.hand_over(asleep, key);
        }
        self.interests.set_subjects(key, &subjects);
        self.touch(key);
        key
    }

    /// Ends a stream. `answer` is for the client that has deleted it.
    pub(super) fn delete(&mut self, name: &str, to: &[u8], answer: Vec<u8>) {
        if let Some(key) = self.sleepers.named(name) {
            let last = Last {
                to: to.into(),
                answer,
                ..Last::default()
            };
            return self.delete_sleeper(key, last);
        }
        let key = self.by_name.remove(name);
        let held = key.and_then(|key| self.streams.remove(key));
        let (Some(key), Some(held)) = (key, held) else {
            return;
        };
        self.by_id.remove(&held.id);
        self.agenda.wakes.remove(&(held.wake, key));
        let lines = [
            &mut self.agenda.busy,
            &mut self.agenda.speaking,
            &mut self.agenda.changed,
            &mut self.agenda.unheard,
        ];
        for line in lines {
            line.remove(key);
        }
        self.interests.set_subjects(key, &[]);
        self.usage.forget(key, &held);
        if held.is_restoring() {
            self.early.stream_is_ready();
        }
        let (log, consumers, answers, waiting) = held.stream.end();
        self.endings.free_consumers(consumers);
        let status = Status::ConsumerDeleted.to_string();
        for client in waiting {
            self.answer(&client, status.as_bytes(), b"");
        }
        let last = Last {
            answers,
            to: to.into(),
            answer,
        };
        if log.storage() == Store::Memory {
            let end = log.end();
            self.endings.free_log(log);
            self.say(last, end);
        } else {
            self.endings.add(held.id, log, last);
        }
    }
}
