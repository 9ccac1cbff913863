//! Tracks how long the meta group has been leaderless, and logs leader changes. *Control path.*
//!
//! Invariant: each new leader is logged once, and so is each lasting loss of a leader.

use crate::context::Context;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_consensus::{Group, Peer};

#[derive(Debug)]
pub(super) struct LeaderWatch {
    leaderless_since: MonoTime,
    /// The leader that was logged last.
    logged_leader: Option<Peer>,
    /// Whether the absence of a leader has been logged.
    has_logged_leaderless: bool,
}

/// A missing leader or cluster is logged after this time.
const LOG_DELAY: Duration = Duration::from_secs(10);

impl LeaderWatch {
    pub(super) fn new(now: MonoTime) -> LeaderWatch {
        LeaderWatch {
            leaderless_since: now,
            logged_leader: None,
            has_logged_leaderless: false,
        }
    }

    /// Restarts the timer, because this server has a new replica of the meta group.
    pub(super) fn restart(&mut self, now: MonoTime) {
        self.leaderless_since = now;
    }

    pub(super) fn is_leaderless_for(&self, duration: Duration, now: MonoTime) -> bool {
        self.leaderless_since.after(duration) <= now
    }

    /// Whether the server has been leaderless for long enough to log the reason.
    pub(super) fn is_overdue(&self, now: MonoTime) -> bool {
        self.is_leaderless_for(LOG_DELAY, now)
    }

    /// Records the group's current leader, and logs a change. Returns whether the group has a new
    /// leader.
    pub(super) fn observe(&mut self, group: &Group, context: &mut Context) -> bool {
        let leader = group.leader();
        let now = context.time.now;
        if leader.is_some() {
            self.leaderless_since = now;
            self.has_logged_leaderless = false;
        } else if self.is_overdue(now)
            && !self.has_logged_leaderless
            && (self.logged_leader.is_some() || group.is_voter())
        {
            self.logged_leader = None;
            self.has_logged_leaderless = true;
            let text = if group.lacks_majority(&context.known_peers) {
                "JetStream cluster has no metadata leader: a majority of its servers is missing. \
                 If that is permanent, request a rescue"
            } else {
                "JetStream cluster has no metadata leader, although a majority of its servers is \
                 running. If one of those may have lost data, they wait for the others"
            };
            context.outbox.log(Level::Warn, text.to_owned());
        }
        debug_assert!(!self.has_logged_leaderless || self.logged_leader.is_none());

        let Some(leader) = leader.filter(|leader| self.logged_leader != Some(*leader)) else {
            return false;
        };
        self.logged_leader = Some(leader);
        let known_peers = &context.known_peers;
        let text = if leader == known_peers.me {
            "Self is new JetStream cluster metadata leader".to_owned()
        } else {
            let name = known_peers.name(leader);
            let cluster = known_peers.cluster_of(&[leader]);
            format!("JetStream cluster new metadata leader: {name}/{cluster}")
        };
        context.outbox.log(Level::Info, text);
        true
    }
}
