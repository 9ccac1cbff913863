//! The meta leader's view of the cluster while it prepares a round: a batch of changes to the
//! catalog (the meta group's state) that are committed together. *Control path.*
//!
//! Invariant: all catalog entries are applied, so a round sees the committed state.

use super::placer::Placer;
use crate::catalog::{Catalog, CatalogChangeSet};
use crate::context::Context;
use crate::detector::FailureDetector;
use crate::found::FoundStreams;
use crate::membership::{Founding, FoundingQuorum};
use crate::setup::Network;
use crate::usage::Usage;
use std::time::Duration;
use trunkline_consensus::{Group, Peer, Peers};
use trunkline_jetstream::cluster::{Assignment, subjects};

/// Read-only references to the other parts of the coordinator.
#[derive(Clone, Copy)]
pub(crate) struct ClusterView<'a> {
    pub(crate) detector: &'a FailureDetector,
    pub(crate) founding: &'a Founding,
    pub(crate) found: &'a FoundStreams,
    pub(crate) usage: &'a Usage,
}

pub(super) struct RoundContext<'a> {
    /// A round changes the catalog only through a `CatalogChangeSet`. The reference is mutable
    /// because checking a stream's subjects releases its own claims temporarily.
    pub(super) catalog: &'a mut Catalog,
    pub(super) group: &'a Group,
    pub(super) view: ClusterView<'a>,
    pub(super) context: &'a mut Context,
    /// How long this server has been the meta leader.
    pub(super) time_as_leader: Duration,
}

/// Maximum number of streams that one round changes.
pub(super) const CHANGES_PER_ROUND_MAX: usize = 256;
/// A stream's Raft group restarts without a server once that server has been silent for this long.
/// The server then needs a new snapshot.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the subject of a stream's leader, if it has one that is serving requests.
pub(super) fn leader_subject(
    stream: &Assignment,
    known_peers: &Peers,
    network: &mut dyn Network,
) -> Option<String> {
    let subject = subjects::leader(known_peers.cluster, &stream.account, stream.name());
    network.has_subscriber(&subject).then_some(subject)
}

impl RoundContext<'_> {
    pub(super) fn placer(&self) -> Placer<'_> {
        Placer {
            catalog: self.catalog,
            detector: self.view.detector,
            usage: self.view.usage,
            context: self.context,
        }
    }

    pub(super) fn quorum(&self) -> FoundingQuorum<'_> {
        self.view.founding.quorum(self.view.detector, self.context)
    }

    /// A stream, including the changes made so far in this round.
    pub(super) fn pending_stream<'a>(
        &'a self,
        number: u64,
        changes: &'a CatalogChangeSet,
    ) -> Option<&'a Assignment> {
        let committed = self.catalog.streams.get(&number).map(|stream| &**stream);
        changes.streams.get(&number).or(committed)
    }

    /// Whether a stream has a leader that is serving requests.
    pub(super) fn has_leader(&self, stream: &Assignment, network: &mut dyn Network) -> bool {
        leader_subject(stream, &self.context.known_peers, network).is_some()
    }

    /// Whether some servers of a replicated stream are down while others are up. If it has no
    /// leader, moving it to other servers may be exactly what it needs.
    pub(super) fn is_partly_down(&self, stream: &Assignment) -> bool {
        let live_count = stream.live_servers(&self.context.known_peers).count();
        (1..stream.active.len()).contains(&live_count)
    }

    /// Whether a server is up, or went down only moments ago.
    pub(super) fn may_return(&self, server: Peer) -> bool {
        let now = self.context.time.now;
        let silence = self.view.detector.time_since_heartbeat(server, now);
        self.context.known_peers.is_up(server)
            || silence.unwrap_or(self.time_as_leader) < RETURN_TIMEOUT
    }
}
