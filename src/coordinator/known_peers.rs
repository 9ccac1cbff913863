//! Derives the peer list from heartbeats and from the server records in the catalog (the meta
//! group's state). *Control path.*

use super::catalog::Catalog;
use super::context::Context;
use super::detector::FailureDetector;
use std::collections::BTreeMap;
use trunkline_base::clock::WallClock;
use trunkline_base::log::Level;
use trunkline_consensus::{ABSENT_WAIT, PeerInfo, Peers};

/// Builds the current peer list of the JetStream cluster with the id `cluster`.
pub(super) fn derive(
    cluster: u64,
    clock: WallClock,
    catalog: Option<&Catalog>,
    detector: &FailureDetector,
    context: &Context,
) -> Peers {
    let local_peer = context.known_peers.me;
    let setup = &context.setup;

    // Heartbeats override the catalog's records, and this server knows itself best.
    let mut servers = BTreeMap::new();
    for (peer, record) in catalog.iter().flat_map(|catalog| &catalog.servers) {
        let info = PeerInfo {
            name: record.name.clone(),
            cluster_name: record.cluster_name.clone(),
            ..PeerInfo::default()
        };
        servers.insert(*peer, info);
    }
    for (peer, heartbeat, up_since) in detector.all() {
        if heartbeat.cluster == cluster && cluster != 0 {
            let info = PeerInfo {
                name: heartbeat.name.clone(),
                cluster_name: heartbeat.cluster_name.clone(),
                tags: heartbeat.tags.clone(),
                boot: heartbeat.boot,
                is_up: up_since.is_some(),
                is_leaving: heartbeat.is_leaving,
                liveness: detector.liveness(peer),
                ..PeerInfo::default()
            };
            servers.insert(peer, info);
        }
    }
    let local_info = PeerInfo {
        name: setup.server.name.clone(),
        cluster_name: setup.cluster_name.clone(),
        tags: setup.tags.clone(),
        boot: context.boot_id,
        is_up: true,
        is_leaving: context.is_leaving(),
        ..PeerInfo::default()
    };
    servers.insert(local_peer, local_info);

    for (peer, server) in servers.iter_mut().filter(|(_, info)| !info.is_up) {
        server.is_overdue = detector.absent_for(*peer, context.time.now) >= ABSENT_WAIT;
    }

    // A stored server record may lack its cluster name. If there are no gateways and no other
    // cluster is known, that server is in this server's cluster.
    let is_local = |info: &PeerInfo| ["", &setup.cluster_name].contains(&&*info.cluster_name);
    if setup.gateways.is_empty() && servers.values().all(is_local) {
        for server in servers.values_mut() {
            server.cluster_name.clone_from(&setup.cluster_name);
        }
    }

    Peers {
        cluster,
        cluster_name: setup.cluster_name.clone(),
        system_account: setup.system_account.clone(),
        me: local_peer,
        servers,
        peer_timeout: setup.peer_timeout,
        continues_without_majority: setup.continues_without_majority,
        clock: Some(clock),
    }
}

/// Logs the servers that have come up or gone down. Returns whether any has come up.
pub(super) fn log_changes(new: &Peers, detector: &FailureDetector, context: &mut Context) -> bool {
    let old = &context.known_peers;
    let mut has_any_come_up = false;
    for (peer, server) in new.servers.iter().filter(|(peer, _)| **peer != new.me) {
        let was_up = old.servers.get(peer).is_some_and(|previous| previous.is_up);
        if was_up != server.is_up {
            let (level, change) = if !was_up {
                (Level::Info, "is up")
            } else if context.setup.is_leaving {
                // A server that stops closes its routes, which says nothing about its peers.
                (Level::Debug, "is disconnected")
            } else if detector.is_reachable(*peer) {
                // The peer is alive, but does not receive this server's heartbeats. After a long
                // pause of this server, the peer's queued heartbeats report that.
                (Level::Warn, "has lost contact with this server")
            } else {
                (Level::Warn, "is down")
            };
            let text = format!("JetStream server {:?} {change}", server.name);
            context.outbox.log(level, text);
            has_any_come_up |= server.is_up;
        }
    }
    has_any_come_up
}
