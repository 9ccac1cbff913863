//! How servers without a cluster agree to found one, and which servers they wait for. *Control
//! path.*
//!
//! Each such server offers to found a cluster with all others whose heartbeats it receives. They
//! found it once they agree, are waiting for no other server, and form a quorum. They wait because
//! a majority with empty stores cannot know whether an absent server has streams or a catalog (the
//! meta group's state).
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
use trunkline_base::clock::Now;
use trunkline_base::codec::Put;
use trunkline_base::cold::SortCold;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::log::Level;
use trunkline_base::rng::Rng;
use trunkline_consensus::{Member, Members, Peer};

#[derive(Debug)]
pub(crate) struct Founding {
    /// The id of this server's next member of the meta group.
    member: u64,
    /// A hash of the proposed founders, and when it last changed. The hash is 0 while waiting for
    /// more servers.
    proposal: (u64, Now),
    /// For each configured cluster with a gateway link, when the link came up.
    gateways: BTreeMap<String, Now>,
    /// Set while there are enough founders but other servers are absent: the number of founders,
    /// and a description of the absent servers.
    waiting: Option<(usize, String)>,
    /// When the wait started, and when the last warning was logged.
    waiting_since: Option<Now>,
    warned_at: Option<Now>,
    /// The wait is over, regardless of which servers are absent.
    is_released: bool,
}

/// How long founders wait for more to appear, unless all configured servers are present.
const SETTLE_FOR: Duration = Duration::from_millis(500);
/// Servers that start together find each other within this time.
const STARTED_WITHIN: Duration = Duration::from_secs(2);
/// Maximum wait for absent servers. Kubernetes replaces the last pod of a rollout within this time.
const ABSENCE_MAX: Duration = Duration::from_secs(300);
const WARN_EVERY: Duration = Duration::from_secs(60);

impl Founding {
    pub(crate) fn new(context: &mut Context) -> Founding {
        Founding {
            member: context.rng.next_u64() | 1,
            proposal: (0, context.time.now),
            gateways: BTreeMap::new(),
            waiting: None,
            waiting_since: None,
            warned_at: None,
            is_released: false,
        }
    }

    /// The next member id and the hash of the proposed founders, for a heartbeat.
    pub(crate) fn offer(&self) -> (u64, u64) {
        (self.member, self.proposal.0)
    }

    /// Describes the absent servers. Returns `None` until the first warning, because they may just
    /// be starting slightly later.
    pub(crate) fn awaited(&self) -> Option<&str> {
        let waiting = self.waiting.as_ref().filter(|_| self.warned_at.is_some());
        waiting.map(|(_, absent)| absent.as_str())
    }

    pub(crate) fn quorum<'a>(
        &'a self,
        detector: &'a FailureDetector,
        context: &'a Context,
    ) -> FoundingQuorum<'a> {
        FoundingQuorum {
            linked_since: &self.gateways,
            detector,
            context,
        }
    }

    /// Returns the id for a new member, and generates the next one.
    pub(super) fn take_member_id(&mut self, rng: &mut Rng) -> u64 {
        assert_ne!(self.member, 0);
        std::mem::replace(&mut self.member, rng.next_u64() | 1)
    }

    /// Starts a run of the coordinator, and updates the gateway link times. Clears `waiting`, which
    /// the run sets again if it still applies.
    pub(super) fn begin_run(
        &mut self,
        is_established: bool,
        context: &Context,
        network: &mut dyn Network,
    ) {
        self.waiting = None;

        let before = std::mem::take(&mut self.gateways);
        let now = context.time.now;
        for (name, _) in context.setup.gateways.iter().filter(|_| !is_established) {
            if network.has_gateway(name) {
                let since = before.get(name).copied().unwrap_or(now);
                self.gateways.insert(name.clone(), since);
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
        let member = self.member;
        // Another server may already have founded the cluster, with this server as a founder.
        let invited = detector
            .up()
            .find(|(_, beat)| beat.founders.is_voter(member));
        if let Some((cluster, founders)) = invited.map(|(_, it)| (it.cluster, it.founders.clone()))
        {
            return Some((cluster, founders));
        }
        let free = || {
            detector
                .up()
                .filter(|(_, beat)| beat.cluster == 0 && beat.offer.0 != 0)
        };
        let mut all: Vec<(Peer, u64)> = free().map(|(peer, beat)| (peer, beat.offer.0)).collect();
        all.push((context.known_peers.me, member));
        all.sort_cold();
        let mut bytes = Vec::new();
        all.iter()
            .for_each(|(peer, id)| bytes.numbers(&[peer.0, *id]));
        // The hash is never 0, which means that there is no proposal. It also becomes the cluster's
        // id.
        let hash = fnv_1a_64(&bytes) | 1;
        let is_agreed = free().all(|(_, beat)| beat.offer.1 == hash);
        let peers: Vec<Peer> = all.iter().map(|(peer, _)| *peer).collect();
        let is_accepted = self.accepts(&peers, found, detector, context);
        let proposed = if is_accepted { hash } else { 0 };
        if self.proposal.0 != proposed {
            self.proposal = (proposed, now);
            context.beat_timer.send_soon();
        }
        let quorum = self.quorum(detector, context);
        let is_settled = all.len() >= quorum.servers_expected().max(3)
            || self.proposal.1.after(SETTLE_FOR) <= now;
        let is_distinct = all.iter().map(|(_, id)| id).collect::<BTreeSet<_>>().len() == all.len();
        let are_enough = quorum.may_found(peers.into_iter());
        if is_accepted && is_agreed && is_settled && is_distinct && are_enough {
            let founders = all.into_iter().map(|(peer, id)| Member {
                id,
                peer,
                is_voter: true,
            });
            let founders = Members(founders.collect());
            debug_assert!(founders.is_voter(member));
            return Some((hash, founders));
        }
        if !are_enough && is_overdue {
            let text = quorum.why_not_founded();
            context.outbox.log_once(&text);
        }
        None
    }

    /// Whether this server agrees to found a cluster with `founders`. If not, logs why.
    fn accepts(
        &mut self,
        founders: &[Peer],
        found: &FoundStreams,
        detector: &FailureDetector,
        context: &mut Context,
    ) -> bool {
        let quorum = self.quorum(detector, context);
        let absent = quorum.absent(founders).join(", ");
        let now = context.time.now;
        if absent.is_empty() || self.is_released {
            return true;
        }
        if !quorum.may_found(founders.iter().copied()) {
            return false;
        }
        let waited = now.since(*self.waiting_since.get_or_insert(now));
        if waited >= ABSENCE_MAX {
            self.release(&absent, &mut context.outbox);
            return true;
        }
        let warned_at = self.warned_at;
        if waited >= STARTED_WITHIN && warned_at.is_none_or(|at| now.since(at) >= WARN_EVERY) {
            let left = ABSENCE_MAX.saturating_sub(waited).as_secs();
            let count = founders.len();
            let text = format!(
                "JetStream is waiting for {absent}, which may have streams. In {left} s, a new \
                 cluster will be formed without waiting further. To form it now, request \
                 $JS.API.META.RESCUE with {{\"quorum_needed\":{count}}} in the system account"
            );
            context.outbox.log(Level::Warn, text);
            if warned_at.is_none() && found.offer_count(None) > 0 {
                let text = "Streams are adopted when the cluster is formed";
                context.outbox.log(Level::Info, text.to_owned());
            }
            self.warned_at = Some(now);
        }
        self.waiting = Some((founders.len(), absent));
        false
    }

    /// Ends the wait at an operator's request, if at least `needed` founders are present.
    ///
    /// # Errors
    /// The reason why no cluster can be founded.
    pub(super) fn end_wait(&mut self, needed: usize, outbox: &mut Outbox) -> Result<(), String> {
        match self.waiting.clone() {
            None => Err("the server has not joined a cluster".to_owned()),
            Some((count, _)) if count < needed => Err(format!("only {count} servers are running")),
            Some((_, absent)) => {
                self.release(&absent, outbox);
                Ok(())
            }
        }
    }

    fn release(&mut self, absent: &str, outbox: &mut Outbox) {
        self.is_released = true;
        let text = format!("Forming a new JetStream cluster without {absent}");
        outbox.log(Level::Warn, text);
    }
}
