//! Holds decided requests whose responses must wait for their streams. *Control path.*
//!
//! Invariant: each request waits for a revision (a new version of the stream's configuration), a
//! removal or an adoption, and only for a limited time.

use super::outcome::Outcome;
use crate::catalog::Catalog;
use crate::context::Context;
use crate::decision_queue::QUEUE_TIMEOUT;
use crate::requests::{ELECTION_WAIT_TIMEOUT, PendingRequests};
use std::collections::BTreeMap;
use trunkline_api::errors::{self, ApiError};
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{Peers, majority};
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::{Assignment, Phase};

#[derive(Debug, Default)]
pub(crate) struct PendingResponses {
    pending: Vec<PendingResponse>,
    /// The errors with which stream leaders have rejected a revision, by stream number.
    rejections: BTreeMap<u64, ApiError>,
}

#[derive(Debug)]
struct PendingResponse {
    request: ClientRequest,
    outcome: Outcome,
    deadline: MonoTime,
}

impl PendingResponses {
    /// Holds a request if its outcome has to wait, and completes it otherwise.
    pub(super) fn add(
        &mut self,
        request: ClientRequest,
        outcome: Outcome,
        requests: &mut PendingRequests,
        context: &mut Context,
    ) {
        let timeout = match outcome {
            Outcome::AwaitRevision { .. } => QUEUE_TIMEOUT + ELECTION_WAIT_TIMEOUT,
            Outcome::AwaitRemoval { .. } => ELECTION_WAIT_TIMEOUT,
            Outcome::AwaitAdoption { .. } => QUEUE_TIMEOUT,
            outcome => return outcome.complete(request, requests, context),
        };
        let deadline = context.time.now.after(timeout);
        self.pending.push(PendingResponse {
            request,
            outcome,
            deadline,
        });
    }

    /// Records that a stream's leader has rejected the latest revision.
    pub(super) fn record_rejection(&mut self, number: u64, error: ApiError) {
        self.rejections.insert(number, error);
    }

    /// Clears an earlier rejection, because the stream gets a new revision.
    pub(super) fn clear_rejection(&mut self, number: u64) {
        self.rejections.remove(&number);
    }

    /// The account and number of each stream whose adoption an operator is waiting for.
    pub(super) fn adoptions(&self) -> impl Iterator<Item = (&str, u64)> {
        self.pending.iter().filter_map(|entry| match entry.outcome {
            Outcome::AwaitAdoption { number, .. } => Some((entry.request.account.as_str(), number)),
            _ => None,
        })
    }

    /// Completes the requests whose streams are ready, and those that have timed out.
    pub(crate) fn complete_ready(
        &mut self,
        catalog: &Catalog,
        requests: &mut PendingRequests,
        context: &mut Context,
    ) {
        let is_ready =
            |entry: &mut PendingResponse| entry.poll(catalog, &mut self.rejections, context);
        let ready: Vec<_> = self.pending.extract_if(.., is_ready).collect();
        for entry in ready {
            entry.outcome.complete(entry.request, requests, context);
        }
    }

    /// Takes over the removals of a term that has ended. Until a stream's servers have applied its
    /// removal, they still answer for it.
    pub(super) fn take_removals(&mut self, ended: &mut PendingResponses) {
        let removals = ended.pending.extract_if(.., |entry| {
            matches!(entry.outcome, Outcome::AwaitRemoval { .. })
        });
        self.pending.extend(removals);
    }

    /// Completes all requests, because this server cannot follow their streams any longer.
    pub(crate) fn complete_all(self, requests: &mut PendingRequests, context: &mut Context) {
        for entry in self.pending {
            entry.outcome.complete(entry.request, requests, context);
        }
    }
}

impl PendingResponse {
    /// Returns whether the wait is over. If so, `outcome` is what the client gets.
    fn poll(
        &mut self,
        catalog: &Catalog,
        rejections: &mut BTreeMap<u64, ApiError>,
        context: &Context,
    ) -> bool {
        let now = context.time.now;
        let known_peers = &context.known_peers;
        match &self.outcome {
            Outcome::AwaitRevision {
                number, revision, ..
            } => {
                // Shorten the deadline, so that the client gets the error before it times out.
                let stream = catalog.existing_stream(*number);
                if stream.is_some_and(|stream| is_stuck(stream, known_peers)) {
                    self.deadline = self.deadline.min(now.after(ELECTION_WAIT_TIMEOUT));
                }

                let is_in_progress = stream.is_some_and(|stream| {
                    stream.phase == Phase::Creating
                        || stream.previous.is_some() && stream.revision == *revision
                });
                if is_in_progress && self.deadline > now {
                    return false;
                }

                if let Some(error) = rejections.remove(number) {
                    self.outcome = Outcome::Reject(error);
                } else if is_in_progress || stream.is_none() {
                    self.outcome = Outcome::Reject(errors::CLUSTER_NOT_AVAILABLE);
                }
                true
            }
            Outcome::AwaitRemoval { numbers, .. } => {
                let streams = numbers
                    .iter()
                    .filter_map(|number| catalog.streams.get(number));
                let mut holders = streams.flat_map(|stream| &stream.holders);
                self.deadline <= now || !holders.any(|peer| known_peers.is_up(*peer))
            }
            Outcome::AwaitAdoption { number, payload } => {
                let mut records = catalog.servers.values();
                self.outcome = if catalog.streams.contains_key(number) {
                    Outcome::Respond(payload.clone())
                } else if records.any(|record| record.declined.contains(number)) {
                    // The stream was declined again. Its name was free, and no stream was created
                    // in between, so the subjects must overlap.
                    Outcome::Reject(errors::STREAM_SUBJECT_OVERLAP)
                } else {
                    return self.deadline <= now;
                };
                true
            }
            other => unreachable!("{other:?} waits for nothing"),
        }
    }
}

/// Whether a stream has lost most of its voters. It then cannot confirm a revision, not even in a
/// new Raft group.
fn is_stuck(stream: &Assignment, known_peers: &Peers) -> bool {
    let down = stream
        .voters
        .iter()
        .filter(|peer| !known_peers.is_up(**peer));
    !stream.is_forced && down.count() >= majority(stream.voters.len())
}
