//! Decides whether this server starts a vote on a new meta group without an operator. *Control
//! path.*
//!
//! As for streams (`leader/restart.rs`), a majority of the group's servers must be running. Servers
//! with a damaged catalog (the meta group's state) always count. Servers without a catalog count
//! only with `on_lost_majority: continue`. The timers here only start the vote.

use crate::context::Context;
use crate::detector::FailureDetector;
use crate::heartbeat::Position;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{ABSENT_WAIT, Members, Peer, is_vote_won, majority};

/// The state of this server's own catalog.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalCatalog<'a> {
    pub(super) members: &'a Members,
    /// The membership as of its last entry, which may be committed without its knowledge.
    pub(super) last_members: Option<&'a Members>,
    pub(super) position: Position,
    /// The member id under which it votes, or 0.
    pub(super) member: u64,
    /// The server does not vote, but has a Raft log.
    pub(super) is_damaged: bool,
}

impl LocalCatalog<'_> {
    /// Whether the promises of `supporters` win the vote under every membership that may be in
    /// force.
    pub(super) fn is_won_by(&self, supporters: &[Peer]) -> bool {
        let mut memberships = [self.members].into_iter().chain(self.last_members);
        memberships.all(|members| {
            let servers: Vec<Peer> = members.voters().map(|voter| voter.peer).collect();
            is_vote_won(&servers, servers.len(), |peer| supporters.contains(&peer))
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct LostMajority {
    /// Since when enough servers have been running for a vote.
    since: Option<MonoTime>,
    /// Why no vote has started yet, for the log and the monitor.
    wait_reason: Option<String>,
}

/// The servers of the meta group's voters, by the state of their catalog.
#[derive(Debug, Default)]
struct Voters {
    voting: usize,
    damaged: usize,
    empty: Vec<Peer>,
    absent: Vec<Peer>,
}

/// Servers that start together have exchanged their state within this time.
const SETTLE_TIME: Duration = Duration::from_secs(2);

impl LostMajority {
    pub(super) fn wait_reason(&self) -> Option<&str> {
        self.wait_reason.as_deref()
    }

    /// Updates the timer and the reason for waiting, and returns whether this server is a
    /// candidate. `local` is `None` while the server has a meta leader, or has no catalog to
    /// continue from.
    pub(super) fn update(
        &mut self,
        local: Option<LocalCatalog<'_>>,
        detector: &FailureDetector,
        context: &Context,
    ) -> bool {
        let since = self.since.take();
        self.wait_reason = None;
        let Some(local) = local else {
            return false;
        };
        let known_peers = &context.known_peers;
        let now = context.time.now;

        // No vote is needed if another server leads, or is already in a later group.
        let running = || detector.up_in_no_other(known_peers.cluster);
        if running().any(|(_, heartbeat)| {
            heartbeat.lead.is_some() || heartbeat.log.group > local.position.group
        }) {
            return false;
        }

        // Either an ordinary election can succeed, or too few servers are running for a vote.
        let Voters {
            voting,
            damaged,
            empty,
            absent,
        } = Voters::classify(&local, detector, context);
        let voter_count = local.members.voters().count();
        let quorum = majority(voter_count);
        if voting >= quorum || voter_count - absent.len() < quorum {
            return false;
        }

        let since = since.unwrap_or(now);
        self.since = Some(since);
        if now.since(since) < SETTLE_TIME {
            return false;
        }

        if voting + damaged < quorum && !known_peers.continues_without_majority {
            self.wait_reason = Some(format!(
                "A majority of the JetStream servers has lost its data, so the cluster is waiting \
                 for the data of {}. To continue with the remaining data, request a rescue, or set \
                 `on_lost_majority: continue`",
                known_peers.format_names(&[empty, absent].concat())
            ));
            return false;
        }
        // The text below spells out `ABSENT_WAIT`.
        if !absent.is_empty() && now.since(since) < ABSENT_WAIT {
            self.wait_reason = Some(format!(
                "The JetStream cluster is waiting for {}, which may have newer metadata than the \
                 others. After a minute, it continues without that metadata",
                known_peers.format_names(&absent)
            ));
            return false;
        }

        // Only the server with the newest log is a candidate. The peer id breaks a tie.
        running().all(|(peer, heartbeat)| (heartbeat.log, peer) < (local.position, known_peers.me))
    }
}

impl Voters {
    fn classify(local: &LocalCatalog<'_>, detector: &FailureDetector, context: &Context) -> Voters {
        let mut voters = Voters::default();
        for voter in local.members.voters() {
            let mut running = detector.up_in_no_other(context.known_peers.cluster);
            let (member, is_damaged) = if voter.peer == context.known_peers.me {
                (local.member, local.is_damaged)
            } else if let Some((_, heartbeat)) = running.find(|(peer, _)| *peer == voter.peer) {
                (heartbeat.member, heartbeat.has_damaged_catalog)
            } else {
                voters.absent.push(voter.peer);
                continue;
            };

            if member == voter.id {
                voters.voting += 1;
            } else if is_damaged {
                voters.damaged += 1;
            } else {
                voters.empty.push(voter.peer);
            }
        }
        voters
    }
}
