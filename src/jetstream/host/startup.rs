//! Decides which of the streams found after a restart are used, and which shards get them. *At
//! startup.*

use super::StreamShards;
use super::context::HostContext;
use super::open_failure::OpenFailure;
use super::open_stream::OpenStream;
use super::slot::{ClosedReason, ClosedStream, SlotState, StreamSlot};
use super::table::StreamTable;
use super::unloaded::Unloaded;
use crate::capacity::AccountCapacity;
use crate::catalog::{Entry, Placement};
use crate::ids::StreamId;
use crate::restored::{OfflineStream, Outage, Restored};
use crate::stream::has_been_in_cluster;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::ShardId;
use trunkline_log::{OpenedLog, StreamDirectory};

/// One shard's part of a stream found at startup. A stream has two parts: one for its account's
/// catalog, which the frontend owns, and one for the host that will run it. Both are delivered
/// before any client is served.
#[derive(Debug)]
pub struct RecoveredPart {
    pub directory: Arc<StreamDirectory>,
    /// Shared by all streams of the account.
    pub(super) capacity: Arc<AccountCapacity>,
    pub(super) part: Part,
    /// Shared by both parts of a stream. Set if a purge removed the files before the account had
    /// JetStream.
    is_purged: Arc<AtomicBool>,
}

#[derive(Debug)]
pub(super) enum Part {
    Catalog(Box<CatalogPart>),
    Host(Restored),
    /// Notifies the frontend that all streams of a formerly [`Restored::Unlisted`] account have
    /// arrived.
    EndOfListing,
}

/// The catalog's part of a stream.
#[derive(Debug)]
pub(super) struct CatalogPart {
    pub(super) entry: Entry,
    pub(super) host: ShardId,
    pub(super) outage: Option<Outage>,
}

impl RecoveredPart {
    /// The marker for the frontend of an account whose directory was listed after startup. It is
    /// delivered once all shards have registered the streams.
    pub fn end_of_listing(account: &str) -> RecoveredPart {
        RecoveredPart {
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

    /// Whether this part represents a stream's files.
    pub fn has_files(&self) -> bool {
        matches!(self.part, Part::Host(_)) && !self.is_unlisted()
    }

    /// Whether this part represents all streams of an account whose directory could not be listed.
    pub fn is_unlisted(&self) -> bool {
        matches!(self.part, Part::Host(Restored::Unlisted))
    }

    pub(super) fn is_purged(&self) -> bool {
        self.is_purged.load(Relaxed)
    }

    /// Marks the stream as purged, so that the catalog omits it. Returns a replacement part, which
    /// registers the stream as offline. Use it if removing the files fails.
    pub fn purge(self) -> RecoveredPart {
        self.is_purged.store(true, Relaxed);
        let unopened = OfflineStream {
            entry: None,
            bytes: 0,
            outage: Outage::Unreadable,
        };
        RecoveredPart {
            part: Part::Host(Restored::Offline(Box::new(unopened))),
            ..self
        }
    }
}

/// Distributes a store's streams over the shards, and returns the parts for each shard.
/// `frontend_of` returns the shard of an account's frontend. An account's largest streams go to
/// different shards.
pub fn distribute(
    mut found: Vec<(Arc<StreamDirectory>, Restored)>,
    shards: StreamShards,
    frontend_of: impl Fn(&str) -> ShardId,
) -> Vec<Vec<RecoveredPart>> {
    found.sort_cold_by_key(|(directory, restored)| {
        let bytes = match restored {
            Restored::Read(opened) => opened.log.bytes(),
            Restored::Unread(checkpoint, _) => checkpoint.state.bytes,
            Restored::Offline(_) | Restored::Unlisted => 0,
        };
        (Reverse(bytes), directory.stream.clone())
    });

    let mut parts: Vec<Vec<RecoveredPart>> = (0..shards.count).map(|_| Vec::new()).collect();
    let mut accounts: BTreeMap<String, (Placement, Arc<AccountCapacity>)> = BTreeMap::new();
    for (directory, restored) in found {
        let frontend = frontend_of(&directory.account);
        let (placement, capacity) = (accounts.entry(directory.account.clone()))
            .or_insert_with(|| (Placement::new(frontend, shards), Arc::default()));
        let (entry, outage) = match &restored {
            Restored::Read(opened) => (Entry::read(&opened.states), None),
            Restored::Unread(_, unloaded_stream) => {
                let config = unloaded_stream.config.clone();
                let created = unloaded_stream.created;
                (Some(Entry { config, created }), None)
            }
            Restored::Offline(unopened) => (
                Some(unopened.entry_or_default(&directory)),
                Some(unopened.outage),
            ),
            Restored::Unlisted => (None, None),
        };

        let is_purged = Arc::default();
        let mut assign = |shard: ShardId, part| {
            parts[shard.index()].push(RecoveredPart {
                directory: Arc::clone(&directory),
                capacity: Arc::clone(capacity),
                part,
                is_purged: Arc::clone(&is_purged),
            });
        };
        let Some(entry) = entry else {
            assign(frontend, Part::Host(restored));
            continue;
        };
        if let Some(existing) = placement.get(&entry.config.name) {
            // The name is taken. The host of the existing stream skips the duplicate, and logs why.
            assign(existing.host, Part::Host(restored));
            continue;
        }

        let host = placement.choose(&entry.config);
        placement.insert(&entry.config.name, StreamId(directory.number), host, false);
        let catalog_part = CatalogPart {
            entry,
            host,
            outage,
        };
        assign(frontend, Part::Catalog(Box::new(catalog_part)));
        assign(host, Part::Host(restored));
    }
    parts
}

/// Finds the directories that are superseded by another directory of the same stream, and returns
/// their indexes in `found`. The most recently created stream keeps the name. As an exception, a
/// copy that has never been in the cluster yields to one that has.
///
/// A crash between a deletion and the removal of its files leaves such a directory, but so does
/// copying a backup into the store. The caller therefore sets such directories aside instead of
/// removing them.
pub fn superseded<'a>(
    found: impl Iterator<Item = (&'a StreamDirectory, &'a Restored)>,
) -> BTreeSet<usize> {
    let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (index, (directory, restored)) in found.enumerate() {
        let identity = match restored {
            Restored::Read(opened) => match Entry::read(&opened.states) {
                Some(entry) => Some((entry.config.name, entry.created)),
                // Its creation was never completed, so it claims no name.
                None => continue,
            },
            Restored::Unread(_, unloaded_stream) => {
                Some((unloaded_stream.config.name.clone(), unloaded_stream.created))
            }
            Restored::Offline(unopened) => {
                let entry = unopened.entry.as_ref();
                entry.map(|entry| (entry.config.name.clone(), entry.created))
            }
            Restored::Unlisted => continue,
        };

        let (name, created) = identity.unzip();
        let name = name.unwrap_or_else(|| directory.stream.clone());
        // A copy under a different directory name yields to its original.
        let rank = Reverse((created, name == directory.stream));
        let copies = by_name.entry((&directory.account, name)).or_default();
        copies.push((restored, rank, directory.number, index));
    }

    // Sort the preferred copies first. The first copy to claim a name and a number keeps them.
    let was_in_cluster =
        |restored: &Restored| restored.states().map(|states| has_been_in_cluster(&states));
    let mut ranked = Vec::new();
    for ((account, name), copies) in &by_name {
        let has_replica = copies.len() > 1
            && (copies.iter()).any(|(restored, ..)| was_in_cluster(restored) == Some(true));
        for &(restored, rank, number, index) in copies {
            let is_excluded = has_replica && was_in_cluster(restored) == Some(false);
            ranked.push((is_excluded, rank, account, name, number, index));
        }
    }
    ranked.sort_cold();

    let mut names = BTreeSet::new();
    let mut numbers = BTreeSet::new();
    let mut superseded = BTreeSet::new();
    for (_, _, account, name, number, index) in ranked {
        if !names.insert((account, name)) || !numbers.insert((account, number)) {
            superseded.insert(index);
        }
    }
    superseded
}

impl StreamTable {
    /// Registers a stream that existed before a restart.
    ///
    /// # Errors
    /// The reason why the stream cannot be used. Its files stay untouched.
    pub(super) fn restore(
        &mut self,
        context: &mut HostContext,
        directory: Arc<StreamDirectory>,
        restored: Restored,
    ) -> Result<(), &'static str> {
        let id = StreamId(directory.number);
        let (entry, bytes, reason) = match restored {
            Restored::Read(opened) => return self.restore_read(context, id, *opened),
            Restored::Unread(checkpoint, unloaded_stream) => {
                let (unloaded, entry) = Unloaded::new(checkpoint, *unloaded_stream);
                (entry, unloaded.bytes(), ClosedReason::Unloaded(unloaded))
            }
            Restored::Offline(unopened) => {
                let OfflineStream { outage, bytes, .. } = *unopened;
                let failure = OpenFailure::new(outage, 0, bytes, context.responder.time.now);
                let entry = unopened.entry_or_default(&directory);
                (entry, bytes, ClosedReason::Failed(failure))
            }
            Restored::Unlisted => unreachable!("the frontend handles an unlisted account"),
        };

        let name = entry.config.name.clone();
        let subjects = entry.config.served_subjects().to_vec();
        self.check_unused(id, &name)?;
        let closed = Box::new(ClosedStream {
            directory,
            entry,
            bytes,
            reason,
        });
        let state = match &closed.reason {
            ClosedReason::Unloaded(unloaded) => {
                if unloaded.loads_at_startup() {
                    context.startup.waiting.push_back(id);
                }
                SlotState::Unloaded(closed)
            }
            ClosedReason::Failed(_) | ClosedReason::RolledBack => SlotState::Failed(closed),
        };

        context.usage.adjust_storage(0, bytes);
        context.usage.settle();
        let key = self.insert(context, StreamSlot::new(id, name, state), &subjects);
        if self[key].failure().is_some() {
            self.view(key, context).notify_frontend_of_failure(None);
            self.view(key, context).report_failure();
            context.scheduler.busy.push(key);
        }
        Ok(())
    }

    fn restore_read(
        &mut self,
        context: &mut HostContext,
        id: StreamId,
        opened: OpenedLog,
    ) -> Result<(), &'static str> {
        let OpenedLog { log, states, .. } = opened;
        if states.is_empty() && log.state().last == 0 {
            // The server stopped before the stream's creation was durable and acknowledged.
            self.check_unused(id, "")?;
            self.delete_unfinished(context, id, log);
            return Ok(());
        }

        let stream = context.restore_stream(log, &states);
        let stream = stream.ok_or("its configuration cannot be read")?;
        let name = stream.config().name.clone();
        let subjects = stream.config().served_subjects().to_vec();
        self.check_unused(id, &name)?;

        let state = SlotState::Recovering(Box::new(OpenStream::new(stream)));
        let mut slot = StreamSlot::new(id, name, state);
        slot.is_loading_for_startup = true;
        context.startup.loading_count += 1;
        let key = self.insert(context, slot, &subjects);
        self.view(key, context).touch();
        context.usage.settle();
        Ok(())
    }
}
