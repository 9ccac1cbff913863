//! The streams that were there before a restart: which of them count, and where they go. *At the
//! start.*

use super::context::HostContext;
use super::open_failure::Failure;
use super::open_stream::OpenStream;
use super::slot::{Cause, Closed, State, StreamSlot};
use super::table::StreamTable;
use super::unloaded::Unloaded;
use crate::capacity::AccountCapacity;
use crate::catalog::{Entry, Placement};
use crate::ids::StreamId;
use crate::restored::{Outage, Restored, Unopened};
use crate::stream::has_been_in_cluster;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::ShardId;
use trunkline_log::{Opened, StreamDirectory};

/// What one shard gets of a stream at a start. The catalog and the host each get their part before
/// any client is served.
#[derive(Debug)]
pub struct Inherited {
    pub directory: Arc<StreamDirectory>,
    /// It is the same for all streams of the account.
    pub(super) capacity: Arc<AccountCapacity>,
    pub(super) part: Part,
    /// Both parts of a stream share it. A purge has taken the files before the account had
    /// JetStream.
    is_purged: Arc<AtomicBool>,
}

#[derive(Debug)]
pub(super) enum Part {
    Catalog(Box<Listed>),
    Host(Restored),
    /// For the front: all streams of an account that was [`Restored::Unlisted`] have come.
    EndOfListing,
}

/// A stream for the catalog.
#[derive(Debug)]
pub(super) struct Listed {
    pub(super) entry: Entry,
    pub(super) host: ShardId,
    pub(super) outage: Option<Outage>,
}

impl Inherited {
    /// For the front of an account whose directory was listed after the start. It comes when all
    /// shards have taken in the streams.
    pub fn end_of_listing(account: &str) -> Inherited {
        Inherited {
            directory: Arc::new(StreamDirectory {
                account: account.to_owned(),
                stream: String::new(),
                number: 0,
            }),
            capacity: Arc::default(),
            part: Part::EndOfListing,
            is_purged: Arc::default(),
        }
    }

    pub fn is_end_of_listing(&self) -> bool {
        matches!(self.part, Part::EndOfListing)
    }

    /// Whether it stands for the files of a stream.
    pub fn has_files(&self) -> bool {
        matches!(self.part, Part::Host(_)) && !self.is_unlisted()
    }

    /// Whether it stands for all streams of its account, whose directory could not be listed.
    pub fn is_unlisted(&self) -> bool {
        matches!(self.part, Part::Host(Restored::Unlisted))
    }

    pub(super) fn is_purged(&self) -> bool {
        self.is_purged.load(Relaxed)
    }

    /// Its files are about to be removed, so the catalog leaves it out. Returns what stands for the
    /// stream if that fails.
    pub fn purge(self) -> Inherited {
        self.is_purged.store(true, Relaxed);
        let unopened = Unopened {
            entry: None,
            bytes: 0,
            outage: Outage::Unreadable,
        };
        Inherited {
            part: Part::Host(Restored::Offline(Box::new(unopened))),
            ..self
        }
    }
}

/// Spreads the streams of a store over the shards, and returns what each shard gets. `front_of`
/// names the shard of an account's front. The largest streams of an account get a shard each.
pub fn spread(
    mut found: Vec<(Arc<StreamDirectory>, Restored)>,
    shards: usize,
    front_of: impl Fn(&str) -> ShardId,
) -> Vec<Vec<Inherited>> {
    found.sort_cold_by_key(|(directory, restored)| {
        let bytes = match restored {
            Restored::Read(opened) => opened.log.bytes(),
            Restored::Unread(checkpoint, _) => checkpoint.state.bytes,
            Restored::Offline(_) | Restored::Unlisted => 0,
        };
        (Reverse(bytes), directory.stream.clone())
    });
    let mut all: Vec<Vec<Inherited>> = (0..shards).map(|_| Vec::new()).collect();
    let mut accounts: BTreeMap<String, (Placement, Arc<AccountCapacity>)> = BTreeMap::new();
    for (directory, restored) in found {
        let front = front_of(&directory.account);
        let (placement, capacity) = (accounts.entry(directory.account.clone()))
            .or_insert_with(|| (Placement::new(front, shards), Arc::default()));
        let (entry, outage) = match &restored {
            Restored::Read(opened) => (Entry::read(&opened.states), None),
            Restored::Unread(_, resting) => {
                let config = resting.config.clone();
                let created = resting.created;
                (Some(Entry { config, created }), None)
            }
            Restored::Offline(unopened) => {
                (Some(unopened.entry_in(&directory)), Some(unopened.outage))
            }
            Restored::Unlisted => (None, None),
        };
        let is_purged = Arc::default();
        let mut give = |shard: ShardId, part| {
            all[shard.index()].push(Inherited {
                directory: Arc::clone(&directory),
                capacity: Arc::clone(capacity),
                part,
                is_purged: Arc::clone(&is_purged),
            });
        };
        let Some(entry) = entry else {
            give(front, Part::Host(restored));
            continue;
        };
        if let Some(first) = placement.get(&entry.config.name) {
            // That host leaves it out, and says why.
            give(first.host, Part::Host(restored));
            continue;
        }
        let host = placement.choose();
        placement.insert(&entry.config.name, StreamId(directory.number), host, false);
        let listed = Listed {
            entry,
            host,
            outage,
        };
        give(front, Part::Catalog(Box::new(listed)));
        give(host, Part::Host(restored));
    }
    all
}

/// Finds the directories of a store that must give way to another one of the same stream, and
/// returns their places in `found`. The stream that was created last keeps the name, except that a
/// copy which a cluster has left out gives way to the one that the cluster runs.
///
/// A crash between a deletion and its work on the files leaves such a directory, but so does a
/// backup that is copied back. So the caller sets them aside, and does not remove them.
pub fn superseded<'a>(
    found: impl Iterator<Item = (&'a StreamDirectory, &'a Restored)>,
) -> BTreeSet<usize> {
    let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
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
        let copies = by_name.entry((&directory.account, name)).or_default();
        copies.push((restored, rank, directory.number, place));
    }
    let in_cluster = |restored: &Restored| restored.states().map(|it| has_been_in_cluster(&it));
    let mut ranked = Vec::new();
    for ((account, name), copies) in &by_name {
        let has_replica = copies.len() > 1
            && (copies.iter()).any(|(restored, ..)| in_cluster(restored) == Some(true));
        for &(restored, rank, number, place) in copies {
            let is_left_out = has_replica && in_cluster(restored) == Some(false);
            ranked.push((is_left_out, rank, account, name, number, place));
        }
    }
    ranked.sort_cold();
    let mut names = BTreeSet::new();
    let mut numbers = BTreeSet::new();
    let mut superseded = BTreeSet::new();
    for (_, _, account, name, number, place) in ranked {
        if !names.insert((account, name)) || !numbers.insert((account, number)) {
            superseded.insert(place);
        }
    }
    superseded
}

impl StreamTable {
    /// Takes in a stream that was there before a restart.
    ///
    /// # Errors
    /// If it cannot be used, with the reason. Its files stay as they are.
    pub(super) fn restore(
        &mut self,
        context: &mut HostContext,
        directory: Arc<StreamDirectory>,
        restored: Restored,
    ) -> Result<(), &'static str> {
        let id = StreamId(directory.number);
        let (entry, bytes, cause) = match restored {
            Restored::Read(opened) => return self.restore_read(context, id, *opened),
            Restored::Unread(checkpoint, resting) => {
                let (unloaded, entry) = Unloaded::new(checkpoint, *resting);
                (entry, unloaded.bytes(), Cause::Unloaded(unloaded))
            }
            Restored::Offline(unopened) => {
                let Unopened { outage, bytes, .. } = *unopened;
                let failure = Failure::new(outage, 0, bytes, context.responder.time.now);
                (unopened.entry_in(&directory), bytes, Cause::Failed(failure))
            }
            Restored::Unlisted => unreachable!("the front takes that"),
        };
        let name = entry.config.name.clone();
        let subjects = entry.config.served_subjects().to_vec();
        self.check_free(id, &name)?;
        let closed = Box::new(Closed {
            directory,
            entry,
            bytes,
            cause,
        });
        let state = match &closed.cause {
            Cause::Unloaded(unloaded) => {
                (context.start.waiting).extend(unloaded.loads_at_once().then_some(id));
                State::Unloaded(closed)
            }
            Cause::Failed(_) | Cause::RolledBack => State::Failed(closed),
        };
        context.usage.storage_changes(0, bytes);
        context.usage.settle();
        let key = self.insert(context, StreamSlot::new(id, name, state), &subjects);
        if self[key].failure().is_some() {
            self.view(key, context).announce_failure(None);
            self.view(key, context).report_failure();
            context.scheduler.busy.add(key);
        }
        Ok(())
    }

    fn restore_read(
        &mut self,
        context: &mut HostContext,
        id: StreamId,
        opened: Opened,
    ) -> Result<(), &'static str> {
        let Opened { log, states, .. } = opened;
        if states.is_empty() && log.state().last == 0 {
            // The server has ended before its creation was durable, and answered.
            self.check_free(id, "")?;
            self.delete_unfinished(context, id, log);
            return Ok(());
        }
        let stream = context.restore_stream(log, &states);
        let stream = stream.ok_or("its configuration cannot be read")?;
        let name = stream.config().name.clone();
        let subjects = stream.config().served_subjects().to_vec();
        self.check_free(id, &name)?;
        let mut slot = StreamSlot::new(
            id,
            name,
            State::Recovering(Box::new(OpenStream::new(stream))),
        );
        slot.is_starting = true;
        context.start.loading += 1;
        let key = self.insert(context, slot, &subjects);
        self.view(key, context).touch();
        context.usage.settle();
        Ok(())
    }
}
