//! The decision on one request, and how it reaches the client. *Control path.*

use super::gathering::StatsQuery;
use crate::context::Context;
use crate::requests::PendingRequests;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::history::Event;
use trunkline_jetstream::cluster::messages::ClientRequest;

/// The meta leader's action on a request once its round (a batch of decisions) has completed.
#[derive(Debug)]
pub(super) enum Outcome {
    Respond(Vec<u8>),
    Reject(ApiError),
    /// The stream exists, but currently has no leader.
    AwaitLeader,
    /// The stream responds once it has confirmed this revision of its configuration. There is an
    /// event for the stream's history if the request was a change.
    AwaitRevision {
        number: u64,
        revision: u64,
        event: Option<Box<Event>>,
    },
    /// Respond once all live servers have removed these streams.
    AwaitRemoval {
        numbers: Vec<u64>,
        payload: Vec<u8>,
        events: Vec<Event>,
    },
    /// Respond once this stream is adopted.
    AwaitAdoption {
        number: u64,
        payload: Vec<u8>,
    },
    QueryStats(Box<StatsQuery>),
    /// Transfer leadership to the member `successor`, if there is one.
    StepDown {
        successor: Option<u64>,
        payload: Vec<u8>,
    },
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
            Outcome::Respond(payload) | Outcome::StepDown { payload, .. } => {
                context.respond(request, payload, false);
            }
            Outcome::AwaitRemoval {
                payload, events, ..
            } => {
                context.outbox.record_events(events);
                context.respond(request, payload, false);
            }
            Outcome::Reject(error) => context.reject(request, error),
            Outcome::AwaitAdoption { .. } => context.reject(request, errors::CLUSTER_NOT_AVAILABLE),
            Outcome::AwaitRevision {
                revision, event, ..
            } => {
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
