//! Decides whether this server starts a vote on a new meta group without an operator. *Control
//! path.*
//!
//! As for streams (`leader/restart.rs`), a majority of the group's servers must be running. Servers
//! with a damaged catalog (the meta group's state) always count. Servers without a catalog count
//! only with `on_lost_majority: continue`. The timers here only start the vote.

use crate::context::Context;
use crate::detector::FailureDetector;
use crate::heartbeat::Heartbeat;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{ABSENT_WAIT, Member, Members, Peer, is_vote_won, majority};

/// The state of this server's own catalog.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalCatalog<'a> {
    pub(super) members: &'a Members,
    /// The membership as of its last entry, which may be committed without its knowledge.
    pub(super) last_members: Option<&'a Members>,
    /// The meta group's number, and the term and index of the last entry.
    pub(super) position: (u64, u64, u64),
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
            let servers: Vec<Peer> = members.voters().map(|it| it.peer).collect();
            is_vote_won(&servers, servers.len(), |it| supporters.contains(&it))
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VoterState {
    Voting,
    Damaged,
    Empty,
    Absent,
}

/// Servers that start together have exchanged their state within this time.
const SETTLE_TIME: Duration = Duration::from_secs(2);

impl LostMajority {
    pub(super) fn wait_reason(&self) -> Option<&str> {
        self.wait_reason.as_deref()
    }

    /// Returns whether this server is a candidate. `local` is `None` while the server has a meta
    /// leader, or has no catalog to continue from.
    pub(super) fn is_candidate(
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
        let running = || {
            let up = detector.up();
            up.filter(|(_, heartbeat)| {
                known_peers.cluster == 0 || [0, known_peers.cluster].contains(&heartbeat.cluster)
            })
        };
        // No vote is needed if another server leads, or is already in a later group.
        if running()
            .any(|(_, heartbeat)| heartbeat.lead.is_some() || heartbeat.log.0 > local.position.0)
        {
            return false;
        }
        let state_of = |voter: Member| match running().find(|(peer, _)| *peer == voter.peer) {
            _ if voter.peer == known_peers.me && voter.id == local.member => VoterState::Voting,
            _ if voter.peer == known_peers.me && local.is_damaged => VoterState::Damaged,
            _ if voter.peer == known_peers.me => VoterState::Empty,
            Some((_, heartbeat)) => voter_state(heartbeat, voter),
            None => VoterState::Absent,
        };
        let voters: Vec<(Peer, VoterState)> = local
            .members
            .voters()
            .map(|it| (it.peer, state_of(it)))
            .collect();
        let servers = |state| {
            let matching = voters.iter().filter(|(_, it)| *it == state);
            matching.map(|(peer, _)| *peer).collect::<Vec<Peer>>()
        };
        let [voting, damaged, empty, absent] = [
            VoterState::Voting,
            VoterState::Damaged,
            VoterState::Empty,
            VoterState::Absent,
        ]
        .map(servers);
        let quorum = majority(voters.len());
        // Either an ordinary election can succeed, or too few servers are running for a vote.
        if voting.len() >= quorum || voters.len() - absent.len() < quorum {
            return false;
        }
        let may_continue =
            voting.len() + damaged.len() >= quorum || known_peers.continues_without_majority;
        let since = since.unwrap_or(now);
        self.since = Some(since);
        if now.since(since) < SETTLE_TIME {
            return false;
        }
        if !may_continue {
            self.wait_reason = Some(format!(
                "A majority of the JetStream servers has lost its data, so the cluster is waiting \
                 for the data of {}. To continue with the remaining data, request a rescue, or set \
                 `on_lost_majority: continue`",
                known_peers.format_names(&[empty, absent].concat())
            ));
            return false;
        }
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

fn voter_state(heartbeat: &Heartbeat, voter: Member) -> VoterState {
    if heartbeat.member == voter.id {
        VoterState::Voting
    } else if heartbeat.has_damaged_catalog {
        VoterState::Damaged
    } else {
        VoterState::Empty
    }
}
