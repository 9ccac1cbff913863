//! Opens the catalog (the meta group's replicated state) and this server's Raft member at startup,
//! and schedules the writes of its log. *Control path.*
//!
//! Invariant: a replica is opened only if its log is intact and consistent with its Raft log.
//! Otherwise both stay untouched until the server can fetch the catalog again.

use crate::catalog;
use crate::catalog_replica::{CATALOG, CatalogReplica};
use crate::context::Context;
use crate::heartbeat::Position;
use crate::removals::Removals;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_base::log::Level;
use trunkline_consensus::{Group, Identity, Members, RaftLog, SavedMember};
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_jetstream::restored::Restored;
use trunkline_log::{Applied, EvictionReason, Log, StreamDirectory};
use trunkline_wal::Member;

/// The catalog as found at startup.
#[derive(Debug, Default)]
pub(super) struct OpenedCatalog {
    pub(super) replica: Option<CatalogReplica>,
    /// The cluster id of a damaged replica, or 0 if it is unknown.
    pub(super) former_cluster: u64,
    /// The number of a group that a rescue (a restart of the meta group without its majority) has
    /// persisted but not yet started.
    pub(super) rescued_group: Option<u64>,
    pub(super) stale: Option<StaleCatalog>,
}

/// Catalog files that cannot be opened as a replica. They may still be the best remaining copy.
#[derive(Debug)]
pub(super) struct StaleCatalog {
    log: Log,
    member: Option<Member>,
    /// The last applied entry, if the log is intact and only the Raft log is damaged or missing.
    last_applied: Option<Applied>,
    /// The decoded member, if it is valid.
    saved: Option<Box<SavedMember>>,
    /// The voters known to that member, or else the servers recorded in the log.
    members: Members,
}

impl StaleCatalog {
    /// Like [`CatalogReplica::position`]. Returns `None` unless a rescue can continue from these
    /// files.
    pub(super) fn position(&self) -> Option<Position> {
        let Applied { group, index, .. } = self.last_applied?;
        let (term, index) = self
            .continuation()
            .map_or((0, index), |saved| saved.last_intact(index));
        Some(Position { group, term, index })
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    /// Whether the Raft log was found. Without it, the server counts as empty rather than damaged,
    /// because its operator may still restore that log.
    pub(super) fn has_raft_log(&self) -> bool {
        self.saved.is_some()
    }

    /// The saved member, if its entries continue the log.
    fn continuation(&self) -> Option<&SavedMember> {
        let (last_applied, saved) = self.last_applied.zip(self.saved.as_deref())?;
        (saved.identity.group == last_applied.group && saved.base() <= last_applied.index)
            .then_some(saved)
    }

    /// Discards the files. `is_replaced` means that a leader has everything that is committed.
    /// Otherwise the files are set aside instead of deleted.
    pub(super) fn discard(mut self, is_replaced: bool, removals: &mut Removals) {
        if let Some(member) = &self.member {
            removals.remove_member(CATALOG, member);
        }
        if !is_replaced {
            self.log.quarantine_on_delete();
        }
        removals.remove_log(self.log, LogId::Stream(StreamId::CATALOG), 0);
    }

    /// Builds a replica from these files for a rescue. If the cluster id was lost with the Raft
    /// log, uses the id that another server knows, or a new one.
    pub(super) fn into_replica(
        mut self,
        cluster: Option<u64>,
        context: &mut Context,
    ) -> CatalogReplica {
        let last_applied = self
            .last_applied
            .expect("only a catalog with a position is rescued");
        let rng = &mut context.rng;
        self.log.start_replication(last_applied, Some(last_applied));

        let local_peer = context.known_peers.me;
        let raft_log = Some(match &self.member {
            Some(member) => RaftLog::recovered(CATALOG, member).0,
            None => RaftLog::new(CATALOG),
        });
        let has_entries = self.continuation().is_some();
        let group = match self.saved {
            Some(saved) if has_entries => {
                Group::from_saved(*saved, local_peer, raft_log, rng.next_u64())
            }
            saved => {
                // Ids are never 0.
                let cluster = saved.map(|saved| saved.identity.cluster).or(cluster);
                let identity = Identity {
                    cluster: cluster.unwrap_or_else(|| rng.next_u64() | 1),
                    group: last_applied.group,
                    member: rng.next_u64() | 1,
                };
                let members = Members::default();
                Group::new(identity, local_peer, members, raft_log, rng.next_u64())
            }
        };
        CatalogReplica::new(self.log, group, rng.next_u64())
    }
}

/// When to flush the catalog's log, and when to retry failed operations.
#[derive(Debug)]
pub(super) struct WriteTimers {
    flush_at: MonoTime,
    retry_at: MonoTime,
}

/// The coordinator runs on the first shard.
const SHARD: ShardId = ShardId(0);

const FLUSH_DELAY: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Opens the catalog from whatever directory and member were found at startup.
pub(super) fn open(
    found: Option<(Arc<StreamDirectory>, Restored)>,
    member: Option<Member>,
    removals: &mut Removals,
    context: &mut Context,
) -> OpenedCatalog {
    let (directory, restored) = found.unzip();
    // Damage to a superseded record loses nothing.
    let is_intact = match &restored {
        Some(Restored::Read(opened)) => !opened.report.has_losses(),
        other => other.is_none(),
    };
    let seed = context.rng.next_u64();
    let (mut last_applied, mut log) = match restored {
        Some(Restored::Read(opened)) => (Applied::from_states(&opened.states), opened.log),
        _ => (None, Log::in_files(CatalogReplica::directory(), 1, seed)),
    };
    let had_entries = last_applied.is_some_and(|applied| applied.index > 1) || !is_intact;

    // Open a replica if the Raft log continues the catalog's log.
    let mut former_cluster = 0;
    let mut unusable_member = None;
    if let Some(member) = &member
        && let (raft_log, Some(saved)) = RaftLog::recovered(CATALOG, member)
    {
        let Identity { cluster, group, .. } = saved.identity;
        former_cluster = cluster;
        // The first entry of the first group is empty.
        let starts_empty = saved.base() == 0 || (group, saved.base()) == (1, 1);
        let initial_applied = starts_empty.then_some(Applied {
            group,
            index: saved.base(),
            erased_at: 0,
        });
        if is_intact
            && !saved.has_holes()
            && let Some(applied) = last_applied.or(initial_applied)
            && let is_rescued = (applied.group > group && applied.index == 1)
            && (is_rescued || applied.group == group && applied.index >= saved.base())
        {
            log.start_replication(applied, last_applied);
            let group = Group::from_saved(saved, context.known_peers.me, Some(raft_log), seed);
            let replica = Some(CatalogReplica::new(log, group, context.rng.next_u64()));
            return OpenedCatalog {
                replica,
                rescued_group: is_rescued.then_some(applied.group),
                ..OpenedCatalog::default()
            };
        }

        // A newly founded catalog's files may still be empty, while its Raft log has everything.
        if saved.has_holes() {
            last_applied = last_applied.or(initial_applied);
        }
        unusable_member = Some(Box::new(saved));
    }

    // Keep damaged files, because they may be the best remaining copy.
    let has_holes = unusable_member
        .as_deref()
        .is_some_and(SavedMember::has_holes);
    if had_entries || has_holes {
        let text =
            "The JetStream cluster metadata on this server is damaged, and will be fetched again";
        context.outbox.log(Level::Error, text.to_owned());
        if !is_intact {
            last_applied = None;
        }
        let members = unusable_member
            .as_ref()
            .map_or_else(|| recorded_voters(&log), |saved| saved.members());
        return OpenedCatalog {
            former_cluster,
            stale: Some(StaleCatalog {
                log,
                member,
                last_applied,
                saved: unusable_member,
                members,
            }),
            ..OpenedCatalog::default()
        };
    }

    // The files hold nothing worth keeping.
    if let Some(member) = member {
        removals.remove_member(CATALOG, &member);
    }
    if let Some(directory) = directory {
        removals.remove_directory(directory, 0);
    }
    OpenedCatalog {
        former_cluster,
        ..OpenedCatalog::default()
    }
}

/// The servers recorded in a catalog, as voters with unknown ids.
fn recorded_voters(log: &Log) -> Members {
    let servers = log
        .states()
        .keys()
        .filter_map(|name| catalog::parse_server_state(name));
    let voter = |peer| trunkline_consensus::Member {
        id: u64::MAX,
        peer,
        is_voter: true,
    };
    Members(servers.map(voter).collect())
}

impl WriteTimers {
    pub(super) const IDLE: WriteTimers = WriteTimers {
        flush_at: MonoTime::NEVER,
        retry_at: MonoTime::NEVER,
    };

    /// Submits the catalog's pending file operations and WAL updates. `now` is [`MonoTime::NEVER`]
    /// during shutdown.
    pub(super) fn submit_file_ops(
        &mut self,
        catalog_replica: &mut CatalogReplica,
        now: MonoTime,
        context: &mut Context,
    ) {
        let CatalogReplica { catalog, replica } = catalog_replica;
        let log = &mut catalog.log;
        let mut ops = Vec::new();

        if self.retry_at <= now && self.retry_at < MonoTime::NEVER {
            self.retry_at = MonoTime::NEVER;
            log.retry();
        }
        if now == MonoTime::NEVER {
            log.maintenance().request_end_mark();
        }
        if self.flush_at <= now {
            self.flush_at = MonoTime::NEVER;
            log.flush();
            log.cache().evict(EvictionReason::Periodic);
        }

        log.take_requests(&mut ops);
        if log.local_durable() < log.local_end() {
            self.flush_at = self.flush_at.min(context.time.now.after(FLUSH_DELAY));
        }
        if log.needs_retry() {
            self.retry_at = self.retry_at.min(context.time.now.after(RETRY_DELAY));
        }

        let outbox = &mut context.outbox;
        outbox.submit(LogId::Stream(StreamId::CATALOG), ops);
        replica
            .group
            .take_updates(SHARD, |update| outbox.update_wal(update));
    }
}
