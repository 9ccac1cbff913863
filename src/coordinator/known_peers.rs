//! Derives the peer list from heartbeats and from the server records in the catalog (the meta
//! group's state). *Control path.*

use super::catalog::Catalog;
use super::context::Context;
use super::detector::FailureDetector;
use super::outbox::Outbox;
use std::collections::BTreeMap;
use trunkline_base::clock::WallClock;
use trunkline_base::log::Level;
use trunkline_consensus::{ABSENT_WAIT, PeerLiveness, Peers, Presence};

/// Builds the current peer list of the JetStream cluster with the id `cluster`.
pub(super) fn derive(
    cluster: u64,
    clock: WallClock,
    catalog: Option<&Catalog>,
    detector: &FailureDetector,
    context: &Context,
) -> Peers {
    let me = context.known_peers.me;
    let setup = &context.setup;

    let mut servers = BTreeMap::new();
    for (peer, record) in catalog.iter().flat_map(|catalog| &catalog.servers) {
        servers.insert(
            *peer,
            Presence {
                name: record.name.clone(),
                cluster_name: record.cluster_name.clone(),
                ..Presence::default()
            },
        );
    }
    for (peer, beat, up_since) in detector.all() {
        if beat.cluster == cluster && cluster != 0 {
            servers.insert(
                peer,
                Presence {
                    name: beat.name.clone(),
                    cluster_name: beat.cluster_name.clone(),
                    tags: beat.tags.clone(),
                    boot: beat.boot,
                    is_up: up_since.is_some(),
                    is_overdue: false,
                    is_leaving: beat.is_leaving,
                    is_earlier_release: !beat.has_metadata_settings,
                    lacks_repairs: beat.member.is_none(),
                    signs: detector.signs(peer),
                },
            );
        }
    }
    servers.insert(
        me,
        Presence {
            name: setup.server.name.clone(),
            cluster_name: setup.cluster_name.clone(),
            tags: setup.tags.clone(),
            boot: context.boot,
            is_up: true,
            is_overdue: false,
            is_leaving: context.is_leaving(),
            is_earlier_release: false,
            lacks_repairs: false,
            signs: PeerLiveness::default(),
        },
    );
    for (peer, server) in servers.iter_mut().filter(|(_, it)| !it.is_up) {
        server.is_overdue = detector.awaited_for(*peer, context.time.now) >= ABSENT_WAIT;
    }
    // Earlier versions report no cluster name, and do not support gateways. So if there are no
    // gateways and no other cluster is known, assume that they are in this server's cluster.
    if setup.gateways.is_empty() {
        let is_own = |it: &Presence| ["", &setup.cluster_name].contains(&&*it.cluster_name);
        if servers.values().all(is_own) {
            for server in servers.values_mut().filter(|it| it.cluster_name.is_empty()) {
                server.cluster_name.clone_from(&setup.cluster_name);
            }
        }
    }
    let cluster_name = setup.cluster_name.clone();
    let system_account = setup.system_account.clone();
    Peers {
        cluster,
        cluster_name,
        system_account,
        me,
        servers,
        peer_timeout: setup.peer_timeout,
        continues_without_majority: setup.continues_without_majority,
        clock: Some(clock),
    }
}

/// Logs the servers that have come up or gone down. Returns whether any has come up.
pub(super) fn log_changes(
    old: &Peers,
    new: &Peers,
    detector: &FailureDetector,
    outbox: &mut Outbox,
) -> bool {
    let mut has_any_come_up = false;
    for (peer, server) in new.servers.iter().filter(|(peer, _)| **peer != new.me) {
        let was_up = old.servers.get(peer).is_some_and(|before| before.is_up);
        if was_up != server.is_up {
            let (level, what) = match was_up {
                // The peer is alive, but does not receive this server's heartbeats. After a long
                // pause of this server, the peer's queued heartbeats report that.
                true if detector.is_heard(*peer) => {
                    (Level::Warn, "has lost contact with this server")
                }
                true => (Level::Warn, "is down"),
                false => (Level::Info, "is up"),
            };
            outbox.log(level, format!("JetStream server {:?} {what}", server.name));
            has_any_come_up |= server.is_up;
        }
    }
    has_any_come_up
}
