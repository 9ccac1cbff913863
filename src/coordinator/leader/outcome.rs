//! The decision about one request, and how its client hears of it. *Control path.*

use super::gathering::Gathering;
use crate::context::Context;
use crate::requests::WaitingRequests;
use trunkline_api::errors::{self, ApiError};
use trunkline_jetstream::cluster::messages::ClientRequest;

/// The leader's next step for a request when its round is over.
#[derive(Debug)]
pub(super) enum Outcome {
    Answer(Vec<u8>),
    Refuse(ApiError),
    /// Its stream exists, and has no leader at the moment.
    AwaitLeader,
    /// The stream answers when it has confirmed this revision. `true`: the request has made that.
    Show(u64, u64, bool),
    /// The answer leaves when the servers that are up have removed these streams.
    Removal(Vec<u64>, Vec<u8>),
    /// The answer leaves when the stream with this number is adopted.
    Adoption(u64, Vec<u8>),
    Gather(Box<Gathering>),
    /// The leader hands over to this member, if there is one.
    StepDown(Option<u64>, Vec<u8>),
    /// The founder of the stream answers.
    LeftToFounder,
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
            Outcome::Answer(payload)
            | Outcome::Removal(_, payload)
            | Outcome::StepDown(_, payload) => context.answer(asked, payload, false),
            Outcome::Refuse(error) => context.refuse(asked, error),
            Outcome::Adoption(..) => context.refuse(asked, errors::CLUSTER_NOT_AVAILABLE),
            Outcome::Show(_, revision, is_change) => {
                (asked.revision, asked.is_change) = (revision, is_change);
                requests.hold_confirmed(asked, context);
            }
            Outcome::AwaitLeader => requests.hold_confirmed(asked, context),
            Outcome::LeftToFounder => {}
            Outcome::Gather(_) | Outcome::Later => requests.hold(asked, context),
        }
    }
}
