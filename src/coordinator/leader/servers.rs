//! Updates the catalog (the meta group's state) as servers join and leave. *Control path.*

use super::round::{CHANGES_PER_ROUND_MAX, RoundContext};
use crate::catalog::{CatalogChangeSet, ServerRecord};
use trunkline_consensus::{ABSENT_WAIT, Peer};
use trunkline_jetstream::cluster::{Assignment, Phase};

/// One round (a batch of catalog changes) places up to this many streams of at most
/// `SMALL_STREAM_BYTES`, or a single larger stream.
const SMALL_PLACEMENTS_MAX: usize = 16;
const SMALL_STREAM_BYTES: u64 = 64 << 10;

/// Adds to `changes` the records of servers that have joined, returned, or changed their cluster.
pub(super) fn admit_servers(round: &RoundContext<'_>, changes: &mut CatalogChangeSet) {
    let records = &round.catalog.servers;
    let group = round.group;
    let now = round.context.time.now;
    // Founders start at index 1, so a higher index shows that a member has received an entry.
    let founders = group.members().voters().filter(|voter| {
        voter.id == group.identity().member || group.progress(voter.id, now).matched > 1
    });
    if records.is_empty() && !round.quorum().may_found(founders.map(|voter| voter.peer)) {
        return;
    }

    let known_peers = &round.context.known_peers;
    for (peer, server) in known_peers
        .servers
        .iter()
        .filter(|(_, server)| server.is_up)
    {
        // A dismissed server (one that an operator has removed or evacuated) is readmitted after
        // its next restart.
        let old = records.get(peer);
        if old.is_none_or(|old| old.dismissed.is_some_and(|boot| boot != server.boot)) {
            let record = ServerRecord {
                name: server.name.clone(),
                cluster_name: server.cluster_name.clone(),
                declined: old.map(|old| old.declined.clone()).unwrap_or_default(),
                ..ServerRecord::default()
            };
            changes.servers.insert(*peer, record);
        } else if let Some(old) = old
            && old.cluster_name != server.cluster_name
            && !server.cluster_name.is_empty()
        {
            let mut record = old.clone();
            record.cluster_name.clone_from(&server.cluster_name);
            changes.servers.insert(*peer, record);
        }
    }

    // In the first round, give every founding member of the meta group a record, even if its
    // heartbeats have not arrived yet. Otherwise it would be removed from the group as unknown.
    if records.is_empty() {
        for member in &group.members().0 {
            let name = match round.view.detector.last_heartbeat(member.peer) {
                Some(heartbeat) => heartbeat.name.clone(),
                None => known_peers.name(member.peer),
            };
            let record = ServerRecord {
                name,
                ..ServerRecord::default()
            };
            changes.servers.entry(member.peer).or_insert(record);
        }
    }
}

/// Moves streams off dismissed servers, and adds servers to under-replicated streams. A stream that
/// is scaling down keeps the servers that are up. Returns whether a stream has to wait for sizes
/// that no leader has reported yet.
pub(super) fn repair_streams(round: &RoundContext<'_>, changes: &mut CatalogChangeSet) -> bool {
    let catalog = &*round.catalog;
    let placer = round.placer();
    let dismissed_record = |peer: &Peer| {
        let record = catalog.servers.get(peer);
        record.filter(|record| record.dismissed.is_some())
    };
    let is_gone = |peer: &Peer| {
        dismissed_record(peer).is_some_and(|record| record.is_removed)
            && !round.context.known_peers.is_up(*peer)
    };

    // A stream that never gets a leader must not hold up the others for ever.
    let awaits_sizes = round.time_as_leader < ABSENT_WAIT && placer.lacks_sizes();
    let mut is_waiting = false;
    let mut is_placement_done = false;
    for stream in catalog.streams.values() {
        let mut wanted = stream.wanted.iter().copied();
        let dismissed = wanted.find(|peer| dismissed_record(peer).is_some());
        let size = placer.size_of(stream).ok();
        // The replica of a server that is gone is given up at once, because the stream may have no
        // leader until then.
        let needs_space = match dismissed {
            Some(peer) => !is_gone(&peer),
            None => stream.wanted.len() < stream.replicas(),
        };

        let is_lost_holder = |peer: &Peer| is_gone(peer) && !stream.is_active_on(*peer);
        let mut new = None;
        if stream.holders.iter().any(is_lost_holder) {
            let mut cleaned = Assignment::clone(stream);
            cleaned.holders.retain(|peer| !is_lost_holder(peer));
            new = Some(cleaned);
        } else if matches!(stream.phase, Phase::Creating | Phase::Deleted) || is_placement_done {
            continue;
        } else if needs_space && (awaits_sizes || size.is_none()) {
            is_waiting = true;
        } else if let Some(peer) = dismissed {
            new = placer.remove_server(stream, peer, is_gone(&peer));
        } else if stream.wanted.len() < stream.replicas() {
            let size = size.expect("a stream of unknown size waits");
            let cluster = round.context.known_peers.cluster_of(&stream.wanted);
            let targets = placer.place_one(&stream.config, size, &stream.wanted, &[], &[cluster]);
            new = targets.ok().map(|targets| placer.moved_to(stream, targets));
        } else if stream.phase == Phase::Ready {
            new = placer.keep_running_replicas(stream);
        }

        if let Some(new) = new {
            // The server loads include a placement only once it is committed, so limit the
            // placements in one round.
            let is_large = size.unwrap_or_default().bytes > SMALL_STREAM_BYTES;
            let is_round_full = changes.streams.len() >= SMALL_PLACEMENTS_MAX;
            is_placement_done |= new.wanted != stream.wanted && (is_large || is_round_full);
            changes.put(new);
        }
        if changes.streams.len() >= CHANGES_PER_ROUND_MAX {
            break;
        }
    }
    is_waiting
}
