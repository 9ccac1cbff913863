//! One server's state in the vote that replaces the meta group. It performs no I/O, and is checked
//! exhaustively in `ballot_model`.
//!
//! A *candidate* opens a ballot, and announces it in its heartbeats. A server with an older catalog
//! (the meta group's state) responds with a [`Promise`] in its own heartbeats. A promise never
//! times out: only a later heartbeat from the candidate can show that the ballot was closed without
//! being won.
//!
//! Invariant: a server is never both a candidate and bound by a promise.

use crate::heartbeat::Position;
use serde::{Deserialize, Serialize};
use trunkline_consensus::Peer;

/// Sent in heartbeats, so field names must not change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ballot {
    /// The number of ballots that the server has opened since startup.
    pub(super) number: u64,
    pub(super) stage: Stage,
    pub(super) promise: Option<Promise>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Stage {
    #[default]
    Closed,
    Open,
    /// The server is starting the new group.
    Won,
}

/// A promise to take no part in the candidate's old group, and to support no other ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Promise {
    pub(super) candidate: Peer,
    pub(super) boot: u64,
    pub(super) number: u64,
    pub(super) position: Position,
}

/// A server's state, as shown by one of its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Voter {
    pub(super) peer: Peer,
    pub(super) boot: u64,
    pub(super) position: Position,
    pub(super) ballot: Ballot,
}

impl Voter {
    /// Opens a ballot, unless the server already has one or has made a promise.
    pub(super) fn open_ballot(&mut self) {
        let ballot = &mut self.ballot;
        if ballot.stage == Stage::Closed && ballot.promise.is_none() {
            ballot.number += 1;
            ballot.stage = Stage::Open;
        }
    }

    pub(super) fn withdraw(&mut self) {
        if self.ballot.stage == Stage::Open {
            self.ballot.stage = Stage::Closed;
        }
    }

    /// Makes a promise to `other`, if this server is free and `other` is a better candidate.
    pub(super) fn promise_to(&mut self, other: &Voter) {
        let is_free = self.ballot.stage == Stage::Closed && self.ballot.promise.is_none();
        // The newer catalog wins, and the peer id breaks a tie.
        let is_better = (other.position, other.peer) > (self.position, self.peer);
        if is_free && is_better && other.ballot.stage == Stage::Open {
            self.ballot.promise = Some(other.as_promise());
        }
    }

    /// Releases the promise if `other` is its candidate and has abandoned that ballot.
    pub(super) fn release_if_abandoned(&mut self, other: &Voter) {
        let Some(promise) = self.ballot.promise else {
            return;
        };
        let Ballot { number, stage, .. } = other.ballot;
        let is_closed = if other.boot == promise.boot {
            number > promise.number || number == promise.number && stage == Stage::Closed
        } else {
            // The candidate has restarted, which closes its ballot. But if it has lost its store,
            // it cannot know whether it had won, so the promise stays.
            other.position >= promise.position
        };

        // A different group number also shows that the candidate has won, and has started the new
        // group.
        let has_won = stage == Stage::Won || other.position.group != promise.position.group;
        if other.peer == promise.candidate && is_closed && !has_won {
            self.ballot.promise = None;
        }
    }

    /// Whether `other` has made a promise for this server's open ballot.
    pub(super) fn is_backed_by(&self, other: &Voter) -> bool {
        self.ballot.stage == Stage::Open
            && other.ballot.promise.is_some_and(|promise| {
                promise.candidate == self.peer
                    && promise.boot == self.boot
                    && promise.number == self.ballot.number
            })
    }

    fn as_promise(&self) -> Promise {
        Promise {
            candidate: self.peer,
            boot: self.boot,
            number: self.ballot.number,
            position: self.position,
        }
    }
}
