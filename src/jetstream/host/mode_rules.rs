//! The rules in which a host (the part that runs an account's streams on one shard) differs between
//! a standalone server and a cluster. A host chooses its rules once, before it has a stream.
//!
//! The work that exists only in a cluster is not listed here. It belongs to the streams' replicas
//! (`replica`), which the host calls if it has them.

use super::slot::StreamSlot;

#[derive(Clone, Copy, Debug)]
pub(super) struct ModeRules {
    /// A stream serves clients for as long as it exists, and subscribes to its subjects itself.
    /// Otherwise its replica decides when it serves.
    pub(super) always_serves: bool,
    /// The account's frontend owns the catalog. It learns what happens to streams, and approves
    /// their moves to other shards. Otherwise the replicas report to the coordinator.
    pub(super) reports_to_frontend: bool,
    /// The account's limits apply to the bytes on this server. Otherwise they apply to the totals
    /// of the cluster, which the replicas count.
    pub(super) limits_local_usage: bool,
    /// Every stream takes its direct gets in a queue group, which the other replicas join too.
    pub(super) shares_direct_gets: bool,
    /// Several servers record a stream's deletion, so the event gets an id that they all derive.
    pub(super) shares_deletion_events: bool,
    /// A new replicated consumer gets an advisory that names its leader.
    pub(super) announces_leaders: bool,
    /// The log of a stream whose configuration is lost stays open, so that other replicas can
    /// repair from it.
    pub(super) salvages_logs: bool,
    /// The scrubber also runs between its full rounds.
    pub(super) scrubs_between_full_rounds: bool,
}

impl ModeRules {
    pub(super) const STANDALONE: ModeRules = ModeRules {
        always_serves: true,
        reports_to_frontend: true,
        limits_local_usage: true,
        shares_direct_gets: false,
        shares_deletion_events: false,
        announces_leaders: false,
        salvages_logs: false,
        scrubs_between_full_rounds: false,
    };

    pub(super) const CLUSTER: ModeRules = ModeRules {
        always_serves: false,
        reports_to_frontend: false,
        limits_local_usage: false,
        shares_direct_gets: true,
        shares_deletion_events: true,
        announces_leaders: true,
        salvages_logs: true,
        scrubs_between_full_rounds: true,
    };

    /// Whether a stream accepts messages, and runs its mirror, sources and service.
    #[inline]
    pub(super) fn is_serving(self, slot: &StreamSlot) -> bool {
        self.always_serves || slot.is_serving
    }
}
