//! One server's part in the vote that replaces the meta group. Pure, and checked exhaustively in
//! `ballot_model`.
//!
//! A *candidate* opens a ballot, and announces it in its heartbeats. A server with an older catalog
//! answers with a [`Promise`] in its own. No timer ends a promise: only a later heartbeat of the
//! candidate itself can show that the ballot is closed and was not won.
//!
//! Invariant: a server is a candidate or has promised, but never both.

use serde::{Deserialize, Serialize};
use trunkline_consensus::Peer;

/// The number of a catalog's group, and the term and the index of its last entry.
pub(crate) type Position = (u64, u64, u64);

/// Heartbeats carry this, so the names of the fields must stay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ballot {
    /// Counts the ballots that the server has opened since its start.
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

/// The server takes no part in the candidate's old group, and backs no other ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Promise {
    pub(super) candidate: Peer,
    pub(super) boot: u64,
    pub(super) number: u64,
    pub(super) position: Position,
}

/// A server as one of its heartbeats shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Voter {
    pub(super) peer: Peer,
    pub(super) boot: u64,
    pub(super) position: Position,
    pub(super) ballot: Ballot,
}

impl Voter {
    /// Opens a ballot, unless the server has one or has promised.
    pub(super) fn stand(&mut self) {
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

    /// Promises, if this server is free and the other one is a better candidate.
    pub(super) fn promise_to(&mut self, other: &Voter) {
        let is_free = self.ballot.stage == Stage::Closed && self.ballot.promise.is_none();
        let is_better = (other.position, other.peer) > (self.position, self.peer);
        if is_free && is_better && other.ballot.stage == Stage::Open {
            self.ballot.promise = Some(other.as_promise());
        }
    }

    /// Ends the promise if the other server is its candidate, and has given that ballot up.
    pub(super) fn release_by(&mut self, other: &Voter) {
        let Ballot { number, stage, .. } = other.ballot;
        self.ballot.promise.take_if(|promise| {
            let is_over = if other.boot == promise.boot {
                number > promise.number || number == promise.number && stage == Stage::Closed
            } else {
                // A candidate that has lost its store cannot say whether it had won.
                other.position >= promise.position
            };
            let has_won = stage == Stage::Won || other.position.0 != promise.position.0;
            other.peer == promise.candidate && is_over && !has_won
        });
    }

    /// Whether the other server has promised for the open ballot of this one.
    pub(super) fn is_backed_by(&self, other: &Voter) -> bool {
        let own = (self.peer, self.boot, self.ballot.number);
        let promised = other
            .ballot
            .promise
            .map(|it| (it.candidate, it.boot, it.number));
        self.ballot.stage == Stage::Open && promised == Some(own)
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
