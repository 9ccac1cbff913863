//! The decision about one request, and how its client hears of it. *Control path.*

use super::gathering::Gathering;
use crate::context::Context;
use crate::requests::WaitingRequests;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::history::Event;
use trunkline_jetstream::cluster::messages::ClientRequest;

/// The leader's next step for a request when its round is over.
#[derive(Debug)]
pub(super) enum Outcome {
    Answer(Vec<u8>),
    Refuse(ApiError),
    /// Its stream exists, and has no leader at the moment.
    AwaitLeader,
    /// The stream answers when it has confirmed this revision. If the request created the revision,
    /// there is an event for the stream's history.
    Show(u64, u64, Option<Box<Event>>),
    /// The answer leaves when the servers that are up have removed these streams.
    Removal(Vec<u64>, Vec<u8>, Vec<Event>),
    /// The answer leaves when the stream with this number is adopted.
    Adoption(u64, Vec<u8>),
    Gather(Box<Gathering>),
    /// The leader hands over to this member, if there is one.
    StepDown(Option<u64>, Vec<u8>),
    /// The founder of the stream answers.
    LeftToFounder(Box<Event>),
    /// Another change of its stream is under way.
    Later,
}

impl Outcome {
    /// Answers a request whose wait is over, or passes it on to the server that answers it.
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
