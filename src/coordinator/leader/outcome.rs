//! The decision on one request, and how it reaches the client. *Control path.*

use super::gathering::StatsQuery;
use crate::context::Context;
use crate::requests::PendingRequests;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::history::Event;
use trunkline_jetstream::cluster::messages::ClientRequest;

/// The meta leader's action on a request once its round (a batch of decisions) has completed. A
/// `Vec<u8>` in a variant is the response payload.
#[derive(Debug)]
pub(super) enum Outcome {
    Respond(Vec<u8>),
    Reject(ApiError),
    /// The stream exists, but currently has no leader.
    AwaitLeader,
    /// Holds a stream's number and a revision of its configuration. The stream responds once it has
    /// confirmed that revision. If this request created the revision, the third field is an event
    /// for the stream's history.
    AwaitRevision(u64, u64, Option<Box<Event>>),
    /// Respond once all live servers have removed these streams.
    AwaitRemoval(Vec<u64>, Vec<u8>, Vec<Event>),
    /// Respond once the stream with this number is adopted.
    AwaitAdoption(u64, Vec<u8>),
    QueryStats(Box<StatsQuery>),
    /// Transfer leadership to this member, if there is one.
    StepDown(Option<u64>, Vec<u8>),
    /// The stream's founder (the server that creates it) responds.
    FounderResponds(Box<Event>),
    /// Retry later, because another change to the stream is in progress.
    RetryLater,
}

impl Outcome {
    /// Responds to a request that has finished waiting, or forwards it to the server that will
    /// respond.
    pub(super) fn complete(
        self,
        mut request: ClientRequest,
        requests: &mut PendingRequests,
        context: &mut Context,
    ) {
        match self {
            Outcome::Respond(payload) | Outcome::StepDown(_, payload) => {
                context.respond(request, payload, false);
            }
            Outcome::AwaitRemoval(_, payload, events) => {
                context.outbox.record_events(events);
                context.respond(request, payload, false);
            }
            Outcome::Reject(error) => context.reject(request, error),
            Outcome::AwaitAdoption(..) => context.reject(request, errors::CLUSTER_NOT_AVAILABLE),
            Outcome::AwaitRevision(_, revision, event) => {
                request.revision = revision;
                request.is_change = event.is_some();
                context.outbox.record_events(event.map(|boxed| *boxed));
                requests.enqueue_confirmed(request, context);
            }
            Outcome::AwaitLeader => requests.enqueue_confirmed(request, context),
            Outcome::FounderResponds(event) => context.outbox.record_events([*event]),
            Outcome::QueryStats(_) | Outcome::RetryLater => requests.enqueue(request, context),
        }
    }
}
