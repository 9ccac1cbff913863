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
use trunkline_consensus::majority;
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
            Outcome::AwaitRevision(..) => QUEUE_TIMEOUT + ELECTION_WAIT_TIMEOUT,
            Outcome::AwaitRemoval(..) => ELECTION_WAIT_TIMEOUT,
            Outcome::AwaitAdoption(..) => QUEUE_TIMEOUT,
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
            Outcome::AwaitAdoption(number, _) => Some((entry.request.account.as_str(), number)),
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
        let now = context.time.now;
        let streams = &catalog.streams;
        let is_done = |entry: &mut PendingResponse| match &entry.outcome {
            Outcome::AwaitRevision(number, revision, _) => {
                let stream = streams
                    .get(number)
                    .filter(|stream| stream.phase != Phase::Deleted);
                let is_in_progress = |it: &Assignment| {
                    it.phase == Phase::Creating || it.previous.is_some() && it.revision == *revision
                };
                // A stream that has lost most of its voters cannot confirm the revision, not even
                // in a new Raft group. Shorten the deadline, so that the client gets the error
                // before it times out.
                let is_stuck = |it: &Assignment| {
                    let down = it
                        .voters
                        .iter()
                        .filter(|peer| !context.known_peers.is_up(**peer));
                    !it.is_forced && down.count() >= majority(it.voters.len())
                };
                if stream.is_some_and(|stream| is_stuck(stream)) {
                    entry.deadline = entry.deadline.min(now.after(ELECTION_WAIT_TIMEOUT));
                }
                if stream.is_some_and(|stream| is_in_progress(stream)) && entry.deadline > now {
                    return false;
                }
                let timeout_error = stream
                    .is_none_or(|stream| is_in_progress(stream))
                    .then_some(errors::CLUSTER_NOT_AVAILABLE);
                if let Some(error) = self.rejections.remove(number).or(timeout_error) {
                    entry.outcome = Outcome::Reject(error);
                }
                true
            }
            Outcome::AwaitRemoval(numbers, ..) => {
                let mut holders = numbers
                    .iter()
                    .filter_map(|it| streams.get(it))
                    .flat_map(|it| &it.holders);
                entry.deadline <= now || !holders.any(|peer| context.known_peers.is_up(*peer))
            }
            Outcome::AwaitAdoption(number, payload) => {
                let mut records = catalog.servers.values();
                entry.outcome = if streams.contains_key(number) {
                    Outcome::Respond(payload.clone())
                } else if records.any(|it| it.declined.contains(number)) {
                    // The stream was declined again. Its name was free, and no stream was created
                    // in between, so the subjects must overlap.
                    Outcome::Reject(errors::STREAM_SUBJECT_OVERLAP)
                } else {
                    return entry.deadline <= now;
                };
                true
            }
            other => unreachable!("{other:?} waits for nothing"),
        };
        for PendingResponse {
            request, outcome, ..
        } in self.pending.extract_if(.., is_done).collect::<Vec<_>>()
        {
            outcome.complete(request, requests, context);
        }
    }

    /// Takes over the removals of a term that has ended. Until a stream's servers have applied its
    /// removal, they still answer for it.
    pub(super) fn take_removals(&mut self, ended: &mut PendingResponses) {
        let is_removal =
            |entry: &mut PendingResponse| matches!(entry.outcome, Outcome::AwaitRemoval(..));
        self.pending
            .extend(ended.pending.extract_if(.., is_removal));
    }

    /// Completes all requests, because this server cannot follow their streams any longer.
    pub(crate) fn complete_all(self, requests: &mut PendingRequests, context: &mut Context) {
        for PendingResponse {
            request, outcome, ..
        } in self.pending
        {
            outcome.complete(request, requests, context);
        }
    }
}
