//! How servers without a cluster agree to found one, and which servers they wait for. *Control
//! path.*
//!
//! Each such server offers to found a cluster with all others whose heartbeats it receives. They
//! found it once they agree, are waiting for no other server, and form a quorum. They wait because
//! a majority with empty stores cannot know whether an absent server has streams or a catalog (the
//! meta group's state).
//!
//! Servers without JetStream count towards no majority. If empty servers found a cluster, and an
//! absent server returns with an earlier cluster's meta group, they join that cluster. If they are
//! its majority, it needs a rescue.
//!
//! Invariants
//! - A server does not agree to found a cluster while a known server is absent, unless an operator
//!   says so or warnings have been logged for [`ABSENCE_TIMEOUT`].
//! - A member id is never 0, which in a heartbeat means that there is no offer.
//! - A server is a voter in any cluster that it founds.

use super::quorum::FoundingQuorum;
use crate::context::Context;
use crate::detector::FailureDetector;
use crate::found::FoundStreams;
use crate::outbox::Outbox;
use crate::setup::Network;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::codec::Encode;
use trunkline_base::cold::SortCold;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::log::Level;
use trunkline_base::rng::Rng;
use trunkline_consensus::{Member, Members, Peer};

#[derive(Debug)]
pub(crate) struct Founding {
    /// The id of this server's next member of the meta group.
    next_member_id: u64,
    /// A hash of the proposed founders, or 0 while waiting for more servers.
    proposal: u64,
    /// When `proposal` last changed.
    proposed_at: MonoTime,
    /// For each configured cluster with a gateway link, when the link came up.
    gateway_linked_at: BTreeMap<String, MonoTime>,
    wait: Wait,
    /// Set by each run that finds enough founders, but waits for other servers.
    absence: Option<Absence>,
}

/// The wait for absent servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    NotStarted,
    /// `warned_at` is the time of the last warning.
    Started {
        since: MonoTime,
        warned_at: Option<MonoTime>,
    },
    /// This server agrees to found a cluster, regardless of which servers are absent.
    Over,
}

#[derive(Clone, Debug)]
struct Absence {
    founder_count: usize,
    /// Describes the absent servers.
    servers: String,
    has_warned: bool,
}

/// How long founders wait for more to appear, unless all configured servers are present.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Servers that start together find each other within this time.
const STARTUP_GRACE: Duration = Duration::from_secs(2);
/// Maximum wait for absent servers. Kubernetes replaces the last pod of a rollout within this time.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(300);
const WARN_INTERVAL: Duration = Duration::from_secs(60);

impl Founding {
    pub(crate) fn new(context: &mut Context) -> Founding {
        Founding {
            next_member_id: context.rng.next_u64() | 1,
            proposal: 0,
            proposed_at: context.time.now,
            gateway_linked_at: BTreeMap::new(),
            wait: Wait::NotStarted,
            absence: None,
        }
    }

    /// The next member id and the hash of the proposed founders, for a heartbeat.
    pub(crate) fn offer(&self) -> (u64, u64) {
        (self.next_member_id, self.proposal)
    }

    /// Describes the absent servers. Returns `None` until the first warning, because they may just
    /// be starting slightly later.
    pub(crate) fn absent_servers(&self) -> Option<&str> {
        let absence = self.absence.as_ref()?;
        absence.has_warned.then_some(&absence.servers)
    }

    pub(crate) fn quorum<'a>(
        &'a self,
        detector: &'a FailureDetector,
        context: &'a Context,
    ) -> FoundingQuorum<'a> {
        FoundingQuorum {
            gateway_linked_at: &self.gateway_linked_at,
            detector,
            context,
        }
    }

    /// Returns the id for a new member, and generates the next one.
    pub(super) fn take_member_id(&mut self, rng: &mut Rng) -> u64 {
        assert_ne!(self.next_member_id, 0);
        std::mem::replace(&mut self.next_member_id, rng.next_u64() | 1)
    }

    /// Starts a run of the coordinator, and updates the gateway link times. Clears `absence`, which
    /// the run sets again if it still applies.
    pub(super) fn start_run(
        &mut self,
        is_established: bool,
        context: &Context,
        network: &mut dyn Network,
    ) {
        self.absence = None;

        let previous = std::mem::take(&mut self.gateway_linked_at);
        if is_established {
            return;
        }
        for (name, _) in &context.setup.gateways {
            if network.has_gateway(name) {
                let since = previous.get(name).copied().unwrap_or(context.time.now);
                self.gateway_linked_at.insert(name.clone(), since);
            }
        }
    }

    /// Returns the id and the founders of a new cluster, once the founders agree. `is_overdue`
    /// means that the server has waited long enough to log the reason.
    pub(super) fn negotiate(
        &mut self,
        is_overdue: bool,
        found: &FoundStreams,
        detector: &FailureDetector,
        context: &mut Context,
    ) -> Option<(u64, Members)> {
        let now = context.time.now;
        let member_id = self.next_member_id;

        // Another server may already have founded the cluster, with this server as a founder.
        for (_, heartbeat) in detector.up() {
            if heartbeat.founders.is_voter(member_id) {
                return Some((heartbeat.cluster, heartbeat.founders.clone()));
            }
        }

        // The candidates are all servers that have no cluster, and offer to found one.
        let mut candidates = vec![(context.known_peers.me, member_id)];
        let mut their_proposals = Vec::new();
        for (peer, heartbeat) in detector.up_in(0) {
            let (id, proposal) = heartbeat.offer;
            if id != 0 {
                candidates.push((peer, id));
                their_proposals.push(proposal);
            }
        }
        candidates.sort_cold();

        let hash = hash_founders(&candidates);
        let peers: Vec<Peer> = candidates.iter().map(|(peer, _)| *peer).collect();
        let quorum = self.quorum(detector, context);
        let has_quorum = quorum.may_found(peers.iter().copied());
        let absent = quorum.absent(&peers);
        if has_quorum && !absent.is_empty() {
            self.wait_for(
                absent.join(", "),
                peers.len(),
                found,
                now,
                &mut context.outbox,
            );
        }

        let is_accepted = absent.is_empty() || self.wait == Wait::Over;
        let proposal = if is_accepted { hash } else { 0 };
        if self.proposal != proposal {
            self.proposal = proposal;
            self.proposed_at = now;
            context.heartbeat_timer.send_soon();
        }

        let quorum = self.quorum(detector, context);
        if !has_quorum {
            if is_overdue {
                let text = quorum.describe_missing_quorum();
                context.outbox.log_once(&text);
            }
            return None;
        }

        let is_agreed = is_accepted && their_proposals.iter().all(|theirs| *theirs == hash);
        let is_settled = candidates.len() >= quorum.servers_expected().max(3)
            || self.proposed_at.after(SETTLE_TIME) <= now;
        let distinct_ids: BTreeSet<u64> = candidates.iter().map(|(_, id)| *id).collect();
        if !is_agreed || !is_settled || distinct_ids.len() != candidates.len() {
            return None;
        }

        let founders = candidates.into_iter().map(|(peer, id)| Member {
            id,
            peer,
            is_voter: true,
        });
        let founders = Members(founders.collect());
        debug_assert!(founders.is_voter(member_id));
        Some((hash, founders))
    }

    /// Starts or continues the wait for the `absent` servers. Logs the warnings that are due, and
    /// ends the wait after [`ABSENCE_TIMEOUT`].
    fn wait_for(
        &mut self,
        absent: String,
        founder_count: usize,
        found: &FoundStreams,
        now: MonoTime,
        outbox: &mut Outbox,
    ) {
        let (since, mut warned_at) = match self.wait {
            Wait::NotStarted => (now, None),
            Wait::Started { since, warned_at } => (since, warned_at),
            Wait::Over => return,
        };
        let waited = now.since(since);
        if waited >= ABSENCE_TIMEOUT {
            return self.stop_waiting(&absent, outbox);
        }

        if waited >= STARTUP_GRACE && warned_at.is_none_or(|at| now.since(at) >= WARN_INTERVAL) {
            let remaining_secs = ABSENCE_TIMEOUT.saturating_sub(waited).as_secs();
            let text = format!(
                "JetStream is waiting for {absent}, which may have streams. In {remaining_secs} s, a new \
                 cluster will be formed without waiting further. To form it now, request \
                 $JS.API.META.RESCUE with {{\"quorum_needed\":{founder_count}}} in the system account"
            );
            outbox.log(Level::Warn, text);
            if warned_at.is_none() && found.offer_count(None) > 0 {
                let text = "Streams are adopted when the cluster is formed";
                outbox.log(Level::Info, text.to_owned());
            }
            warned_at = Some(now);
        }

        self.wait = Wait::Started { since, warned_at };
        self.absence = Some(Absence {
            founder_count,
            servers: absent,
            has_warned: warned_at.is_some(),
        });
    }

    /// Ends the wait at an operator's request, if at least `needed` founders are present.
    ///
    /// # Errors
    /// The reason why no cluster can be founded.
    pub(super) fn end_wait(&mut self, needed: usize, outbox: &mut Outbox) -> Result<(), String> {
        let Some(absence) = self.absence.clone() else {
            return Err("the server has not joined a cluster".to_owned());
        };
        let count = absence.founder_count;
        if count < needed {
            return Err(format!("only {count} servers are running"));
        }

        self.stop_waiting(&absence.servers, outbox);
        Ok(())
    }

    /// Founds the next cluster without absent servers, because an operator has given them up.
    pub(super) fn skip_wait(&mut self) {
        self.wait = Wait::Over;
    }

    /// Forgets the wait, because a cluster is established. If that cluster is lost, the next
    /// founding waits again. An attempt that is abandoned earlier keeps the wait's progress, so
    /// that its retry needs neither a second timeout nor a second request.
    pub(super) fn reset_wait(&mut self) {
        self.wait = Wait::NotStarted;
    }

    fn stop_waiting(&mut self, absent: &str, outbox: &mut Outbox) {
        self.wait = Wait::Over;
        let text = format!("Forming a new JetStream cluster without {absent}");
        outbox.log(Level::Warn, text);
    }
}

/// Hashes the founders, each with its member id. The hash also becomes the cluster's id. It is
/// never 0, which means that there is no proposal.
fn hash_founders(founders: &[(Peer, u64)]) -> u64 {
    let mut bytes = Vec::new();
    for (peer, id) in founders {
        bytes.put_varints(&[peer.0, *id]);
    }
    fnv_1a_64(&bytes) | 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::heartbeat::Heartbeat;
    use crate::{Coordinator, Setup};
    use std::sync::Arc;
    use trunkline_api::json::UnknownFields;
    use trunkline_base::ids::AccountId;
    use trunkline_jetstream::api::Server;
    use trunkline_jetstream::cluster::messages;
    use trunkline_jetstream::consumer::Moment;
    use trunkline_jetstream::host::StreamShards;
    use trunkline_protocols::protocol::info::RoutedPeers;
    use trunkline_wal::Replay;

    struct OpenLinks;

    impl Network for OpenLinks {
        fn has_subscriber(&mut self, _: &str) -> bool {
            true
        }

        fn account(&mut self, _: &str) -> Option<AccountId> {
            None
        }

        fn has_foreign_jetstream(&mut self) -> bool {
            false
        }

        fn has_gateway(&mut self, _: &str) -> bool {
            false
        }
    }

    /// The first of three configured servers. The third is absent.
    fn first_of_three() -> Coordinator {
        let server = Server {
            name: "S1".to_owned(),
            version: "1".to_owned(),
            domain: String::new(),
            ack_format: Default::default(),
            owners: Default::default(),
            site: None,
            streaming: None,
            unknown_fields: UnknownFields::Reject,
            is_strict: false,
            limits: Default::default(),
            max_payload: 1 << 20,
            max_pending: 64 << 20,
            capacity: Arc::default(),
        };
        let setup = Setup {
            server: Arc::new(server),
            server_id: "1".to_owned(),
            cluster_name: "C".to_owned(),
            system_account: "SYS".to_owned(),
            tags: Vec::new(),
            routes: 3,
            routed: RoutedPeers {
                unreachable_routes: vec!["S3:6222".to_owned()],
                ..RoutedPeers::default()
            },
            gateways: Vec::new(),
            unique_tag: String::new(),
            max_ha_assets: 0,
            peer_timeout: Duration::MAX,
            unreachable_timeout: Duration::MAX,
            continues_without_majority: false,
            auto_rebalance: false,
            rebalance_rate: 0,
            capacity: [0; 2],
            shards: StreamShards::ONE,
            is_leaving: false,
        };
        let time = Moment {
            now: MonoTime::ZERO,
            wall: 0,
        };
        Coordinator::new(setup, Vec::new(), Replay::default(), 1, time)
    }

    /// Receives a heartbeat from the second server, which is in the established `cluster`, or in
    /// none if that is 0.
    fn receive_heartbeat(coordinator: &mut Coordinator, cluster: u64) {
        let Coordinator {
            context, detector, ..
        } = coordinator;
        let mut heartbeat = Heartbeat {
            name: "S2".to_owned(),
            boot: context.boot_id ^ 1,
            reachable_boot_ids: vec![context.boot_id],
            cluster,
            is_established: cluster != 0,
            offer: (2, 0),
            ..Heartbeat::default()
        };
        heartbeat.log.group = u64::from(cluster != 0);
        detector.handle_heartbeat(&messages::encode(&heartbeat), context);
        detector.update_status(context, &mut OpenLinks);
    }

    /// Lets `elapsed` pass, and negotiates with the second server. Returns whether the first
    /// proposes to found a cluster.
    fn negotiate_after(coordinator: &mut Coordinator, elapsed: Duration) -> bool {
        coordinator.context.time.now = coordinator.context.time.now.after(elapsed);
        receive_heartbeat(coordinator, 0);

        let Coordinator {
            context,
            detector,
            founding,
            ..
        } = coordinator;
        founding.negotiate(false, &FoundStreams::default(), detector, context);
        founding.proposal != 0
    }

    #[test]
    fn a_founding_after_an_established_cluster_waits_again() {
        for first_wait in [STARTUP_GRACE, ABSENCE_TIMEOUT] {
            let coordinator = &mut first_of_three();
            assert!(!negotiate_after(coordinator, Duration::ZERO));
            assert_eq!(
                negotiate_after(coordinator, first_wait),
                first_wait == ABSENCE_TIMEOUT
            );

            receive_heartbeat(coordinator, 7);
            coordinator.membership.update(
                &mut coordinator.founding,
                &coordinator.assignments,
                &mut coordinator.removals,
                &coordinator.detector,
                &mut coordinator.context,
                &mut OpenLinks,
            );
            assert_eq!(coordinator.membership.cluster(), 7);

            // The second server has lost its store, long after the first wait.
            assert!(!negotiate_after(coordinator, ABSENCE_TIMEOUT));
            assert!(negotiate_after(coordinator, ABSENCE_TIMEOUT));
        }
    }
}
