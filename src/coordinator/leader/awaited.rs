//! Holds decided requests whose responses must wait for their streams. *Control path.*
//!
//! Invariant: each request waits for a revision (a new version of the stream's configuration), a
//! removal or an adoption, and only for a limited time.

use super::outcome::Outcome;
use crate::catalog::Catalog;
use crate::context::Context;
use crate::decision_queue::WAIT_MAX;
use crate::requests::{HOLD_MAX, WaitingRequests};
use std::collections::BTreeMap;
use trunkline_api::errors::{self, ApiError};
use trunkline_base::clock::Now;
use trunkline_consensus::majority;
use trunkline_jetstream::cluster::messages::ClientRequest;
use trunkline_jetstream::cluster::{Assignment, Phase};

#[derive(Debug, Default)]
pub(super) struct AwaitedAnswers {
    waiting: Vec<Awaited>,
    /// The errors with which stream leaders have rejected a revision, by stream number.
    refusals: BTreeMap<u64, ApiError>,
}

#[derive(Debug)]
struct Awaited {
    asked: ClientRequest,
    outcome: Outcome,
    until: Now,
}

impl AwaitedAnswers {
    /// Holds a request if its outcome has to wait, and completes it otherwise.
    pub(super) fn add(
        &mut self,
        asked: ClientRequest,
        outcome: Outcome,
        requests: &mut WaitingRequests,
        context: &mut Context,
    ) {
        let wait = match outcome {
            Outcome::Show(..) => WAIT_MAX + HOLD_MAX,
            Outcome::Removal(..) => HOLD_MAX,
            Outcome::Adoption(..) => WAIT_MAX,
            outcome => return outcome.conclude(asked, requests, context),
        };
        let until = context.time.now.after(wait);
        self.waiting.push(Awaited {
            asked,
            outcome,
            until,
        });
    }

    /// Records that a stream's leader has rejected the latest revision.
    pub(super) fn record_refusal(&mut self, number: u64, error: ApiError) {
        self.refusals.insert(number, error);
    }

    /// Clears an earlier rejection, because the stream gets a new revision.
    pub(super) fn forget_refusal(&mut self, number: u64) {
        self.refusals.remove(&number);
    }

    /// The account and number of each stream whose adoption an operator is waiting for.
    pub(super) fn adoptions(&self) -> impl Iterator<Item = (&str, u64)> {
        self.waiting.iter().filter_map(|one| match one.outcome {
            Outcome::Adoption(number, _) => Some((one.asked.account.as_str(), number)),
            _ => None,
        })
    }

    /// Completes the requests whose streams are ready, and those that have timed out.
    pub(super) fn review(
        &mut self,
        catalog: &Catalog,
        requests: &mut WaitingRequests,
        context: &mut Context,
    ) {
        let now = context.time.now;
        let streams = &catalog.streams;
        let is_over = |one: &mut Awaited| match &one.outcome {
            Outcome::Show(number, revision, _) => {
                let stream = streams
                    .get(number)
                    .filter(|stream| stream.phase != Phase::Deleted);
                let is_open = |it: &Assignment| {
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
                    one.until = one.until.min(now.after(HOLD_MAX));
                }
                if stream.is_some_and(|stream| is_open(stream)) && one.until > now {
                    return false;
                }
                let late = stream
                    .is_none_or(|stream| is_open(stream))
                    .then_some(errors::CLUSTER_NOT_AVAILABLE);
                if let Some(error) = self.refusals.remove(number).or(late) {
                    one.outcome = Outcome::Refuse(error);
                }
                true
            }
            Outcome::Removal(numbers, ..) => {
                let mut holders = numbers
                    .iter()
                    .filter_map(|it| streams.get(it))
                    .flat_map(|it| &it.holders);
                one.until <= now || !holders.any(|peer| context.known_peers.is_up(*peer))
            }
            Outcome::Adoption(number, payload) => {
                let mut records = catalog.servers.values();
                one.outcome = if streams.contains_key(number) {
                    Outcome::Answer(payload.clone())
                } else if records.any(|it| it.declined.contains(number)) {
                    // The stream was declined again. Its name was free, and no stream was created
                    // in between, so the subjects must overlap.
                    Outcome::Refuse(errors::STREAM_SUBJECT_OVERLAP)
                } else {
                    return one.until <= now;
                };
                true
            }
            other => unreachable!("{other:?} waits for nothing"),
        };
        for Awaited { asked, outcome, .. } in
            self.waiting.extract_if(.., is_over).collect::<Vec<_>>()
        {
            outcome.conclude(asked, requests, context);
        }
    }

    /// Completes all requests, because this server is no longer the meta leader.
    pub(super) fn conclude_all(self, requests: &mut WaitingRequests, context: &mut Context) {
        for Awaited { asked, outcome, .. } in self.waiting {
            outcome.conclude(asked, requests, context);
        }
    }
}
