//! Opens the catalog and its member at a start, and says when its log writes. *Control path.*
//!
//! Invariant: a replica is opened only if its log is sound and fits its Raft log. Otherwise both
//! stay untouched until the server can fetch the catalog again.

use crate::catalog;
use crate::catalog_replica::{CATALOG, CatalogReplica};
use crate::context::Context;
use crate::removals::Removals;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::ShardId;
use trunkline_base::log::Level;
use trunkline_consensus::{Group, Identity, Members, RaftLog, Saved};
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_jetstream::restored::Restored;
use trunkline_log::{Applied, Log, Shortage, StreamDirectory};
use trunkline_wal::Member;

/// The catalog as the start has found it.
#[derive(Debug, Default)]
pub(super) struct OpenedCatalog {
    pub(super) replica: Option<CatalogReplica>,
    /// The cluster of a replica that is damaged, if that is known. Otherwise 0.
    pub(super) former_cluster: u64,
    /// A rescue has stored the number of this group, and has not begun it.
    pub(super) rescued_group: Option<u64>,
    pub(super) stale: Option<StaleCatalog>,
}

/// Files of the catalog that make no replica. They may be the best copy that is left.
#[derive(Debug)]
pub(super) struct StaleCatalog {
    log: Log,
    member: Option<Member>,
    /// Its last entry, if the log is sound, and only its Raft log is damaged or missing.
    mark: Option<Applied>,
    /// Its member, if that makes sense.
    saved: Option<Box<Saved>>,
    /// The voters that this member knows, or else the servers that the log names.
    members: Members,
}

impl StaleCatalog {
    /// As [`CatalogReplica::position`]. `None` unless a rescue can go on from it.
    pub(super) fn position(&self) -> Option<(u64, u64, u64)> {
        let mark = self.mark?;
        let (term, index) = self
            .continuation()
            .map_or((0, mark.index), |it| it.reach(mark.index));
        Some((mark.group, term, index))
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    /// Without its Raft log, a server counts as empty: its operator may yet put that log back.
    pub(super) fn has_raft_log(&self) -> bool {
        self.saved.is_some()
    }

    /// Its member, if the entries of that continue the log.
    fn continuation(&self) -> Option<&Saved> {
        let (mark, saved) = self.mark.zip(self.saved.as_deref())?;
        (saved.identity.group == mark.group && saved.base() <= mark.index).then_some(saved)
    }

    /// `is_replaced`: a leader has all that is committed. Otherwise the files are set aside.
    pub(super) fn give_up(mut self, is_replaced: bool, removals: &mut Removals) {
        if let Some(member) = &self.member {
            removals.remove_member(CATALOG, member);
        }
        if !is_replaced {
            self.log.keep_files();
        }
        removals.remove_log(self.log, LogId::Stream(StreamId::CATALOG), 0);
    }

    /// A replica for a rescue. If the id of its cluster is lost with the Raft log, it takes the one
    /// that another server knows, or a new one.
    pub(super) fn revive(mut self, cluster: Option<u64>, context: &mut Context) -> CatalogReplica {
        let mark = self.mark.expect("it has a position");
        let rng = &mut context.rng;
        self.log.replicate(mark, Some(mark));
        let me = context.known_peers.me;
        let found = self.member.as_ref().map(|it| RaftLog::found(CATALOG, it).0);
        let raft_log = Some(found.unwrap_or_else(|| RaftLog::new(CATALOG)));
        let has_entries = self.continuation().is_some();
        let group = match self.saved.map(|it| *it) {
            Some(saved) if has_entries => Group::restored(saved, me, raft_log, rng.next_u64()),
            saved => {
                let identity = Identity {
                    cluster: (saved.map(|it| it.identity.cluster).or(cluster))
                        .unwrap_or_else(|| rng.next_u64() | 1),
                    group: mark.group,
                    member: rng.next_u64() | 1,
                };
                Group::new(identity, me, Members::default(), raft_log, rng.next_u64())
            }
        };
        CatalogReplica::new(self.log, group, rng.next_u64())
    }
}

/// When the catalog's log writes, and when it tries again what has failed.
#[derive(Debug)]
pub(super) struct WriteTimers {
    flush_at: Now,
    retry_at: Now,
}

/// The coordinator lives on the first shard.
const SHARD: ShardId = ShardId(0);

const FLUSH_AFTER: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Takes in the catalog's directory and its member, as far as the start has found them.
pub(super) fn open(
    found: Option<(Arc<StreamDirectory>, Restored)>,
    member: Option<Member>,
    removals: &mut Removals,
    context: &mut Context,
) -> OpenedCatalog {
    let (directory, restored) = found.unzip();
    let (log, is_sound) = match restored {
        Some(Restored::Read(opened)) => {
            // A record that a later one has replaced costs nothing.
            let is_sound = !opened.report.has_losses();
            let log = (Applied::among(&opened.states), opened.log);
            (Some(log), is_sound)
        }
        other => (None, other.is_none()),
    };
    let raft = member.as_ref().map(|it| RaftLog::found(CATALOG, it));
    let seed = context.rng.next_u64();
    let (mut mark, mut log) =
        log.unwrap_or_else(|| (None, Log::in_files(CatalogReplica::directory(), 1, seed)));
    let had_entries = mark.is_some_and(|mark| mark.index > 1) || !is_sound;
    let mut former_cluster = 0;
    let mut unusable = None;
    if let Some((raft_log, Some(saved))) = raft {
        let Identity { cluster, group, .. } = saved.identity;
        former_cluster = cluster;
        // The first entry of the first group is empty.
        let is_empty = saved.base() == 0 || (group, saved.base()) == (1, 1);
        let empty = is_empty.then_some(Applied {
            group,
            index: saved.base(),
            erased_at: 0,
        });
        let is_rescued = |mark: &Applied| mark.group > group && mark.index == 1;
        let fits =
            |mark: &Applied| mark.group == group && mark.index >= saved.base() || is_rescued(mark);
        let is_whole = is_sound && !saved.has_holes();
        if let Some(applied) = mark.or(empty).filter(|mark| is_whole && fits(mark)) {
            let rescued_group = is_rescued(&applied).then_some(applied.group);
            log.replicate(applied, mark);
            let group = Group::restored(saved, context.known_peers.me, Some(raft_log), seed);
            let replica = Some(CatalogReplica::new(log, group, context.rng.next_u64()));
            return OpenedCatalog {
                replica,
                rescued_group,
                ..OpenedCatalog::default()
            };
        }
        // The files of a young catalog may have nothing yet, while its Raft log has all.
        mark = mark.or_else(|| empty.filter(|_| saved.has_holes()));
        unusable = Some(Box::new(saved));
    }
    if had_entries || unusable.as_ref().is_some_and(|it| it.has_holes()) {
        let text = "The catalog of the JetStream cluster is damaged here, and is fetched again";
        context.outbox.log(Level::Error, text.to_owned());
        let mark = mark.filter(|_| is_sound);
        let members = unusable
            .as_ref()
            .map_or_else(|| servers_in(&log), |it| it.members());
        return OpenedCatalog {
            former_cluster,
            stale: Some(StaleCatalog {
                log,
                member,
                mark,
                saved: unusable,
                members,
            }),
            ..OpenedCatalog::default()
        };
    }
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

/// The servers that a catalog names, as voters whose ids are unknown.
fn servers_in(log: &Log) -> Members {
    let servers = log
        .states()
        .keys()
        .filter_map(|name| catalog::server_named(name));
    let voter = |peer| trunkline_consensus::Member {
        id: u64::MAX,
        peer,
        is_voter: true,
    };
    Members(servers.map(voter).collect())
}

impl WriteTimers {
    pub(super) const IDLE: WriteTimers = WriteTimers {
        flush_at: Now::NEVER,
        retry_at: Now::NEVER,
    };

    /// `now` is [`Now::NEVER`] when the server stops.
    pub(super) fn submit_file_ops(
        &mut self,
        own: &mut CatalogReplica,
        now: Now,
        context: &mut Context,
    ) {
        let CatalogReplica { catalog, replica } = own;
        let log = &mut catalog.log;
        let mut ops = Vec::new();
        if self.retry_at <= now && self.retry_at < Now::NEVER {
            self.retry_at = Now::NEVER;
            log.retry();
        }
        if now == Now::NEVER {
            log.upkeep().mark_end();
        }
        if self.flush_at <= now {
            self.flush_at = Now::NEVER;
            log.flush();
            log.cache().free(Shortage::None);
        }
        log.take_orders(&mut ops);
        if log.written() < log.changed() {
            self.flush_at = self.flush_at.min(context.time.now.after(FLUSH_AFTER));
        }
        if log.wants_retry() {
            self.retry_at = self.retry_at.min(context.time.now.after(RETRY_AFTER));
        }
        let outbox = &mut context.outbox;
        outbox.submit(LogId::Stream(StreamId::CATALOG), ops);
        replica
            .group
            .take_updates(SHARD, |it| outbox.update_wal(it));
    }
}
