//! The decision on one request, and how it reaches the client. *Control path.*

use super::gathering::Gathering;
use crate::context::Context;
use crate::requests::WaitingRequests;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::history::Event;
use trunkline_jetstream::cluster::messages::ClientRequest;

/// What the meta leader does with a request once its round (a batch of decisions) is committed. A
/// `Vec<u8>` in a variant is the response payload.
#[derive(Debug)]
pub(super) enum Outcome {
    Answer(Vec<u8>),
    Refuse(ApiError),
    /// The stream exists, but currently has no leader.
    AwaitLeader,
    /// Holds a stream's number and a revision of its configuration. The stream responds once it has
    /// confirmed that revision. If this request created the revision, the third field is an event
    /// for the stream's history.
    Show(u64, u64, Option<Box<Event>>),
    /// Respond once all live servers have removed these streams.
    Removal(Vec<u64>, Vec<u8>, Vec<Event>),
    /// Respond once the stream with this number is adopted.
    Adoption(u64, Vec<u8>),
    Gather(Box<Gathering>),
    /// Transfer leadership to this member, if there is one.
    StepDown(Option<u64>, Vec<u8>),
    /// The stream's founder (the server that creates it) responds.
    LeftToFounder(Box<Event>),
    /// Retry later, because another change to the stream is in progress.
    Later,
}

impl Outcome {
    /// Responds to a request that has finished waiting, or forwards it to the server that will
    /// respond.
    pub(super) fn conclude(
        self,
        mut asked: ClientRequest,
        requests: &mut WaitingRequests,
        context: &mut Context,
    ) {
        match self {
            Outcome::Answer(payload) | Outcome::StepDown(_, payload) => {
                context.answer(asked, payload, false);
            }
            Outcome::Removal(_, payload, events) => {
                context.outbox.record(events);
                context.answer(asked, payload, false);
            }
            Outcome::Refuse(error) => context.refuse(asked, error),
            Outcome::Adoption(..) => context.refuse(asked, errors::CLUSTER_NOT_AVAILABLE),
            Outcome::Show(_, revision, event) => {
                asked.revision = revision;
                asked.is_change = event.is_some();
                context.outbox.record(event.map(|it| *it));
                requests.hold_confirmed(asked, context);
            }
            Outcome::AwaitLeader => requests.hold_confirmed(asked, context),
            Outcome::LeftToFounder(event) => context.outbox.record([*event]),
            Outcome::Gather(_) | Outcome::Later => requests.hold(asked, context),
        }
    }
}
