//! NATS Streaming errors, as failures reported to the monitor. *Control path.*

use super::Adapter;
use trunkline_base::failures::{Failure, Outcome, Reason};

/// The operation that failed.
#[derive(Clone, Copy, Debug)]
pub(super) enum FailedOperation {
    Connect,
    Publish,
    /// A request to start or end a subscription.
    Subscription,
    /// A ping or a close from an unregistered client.
    Registration,
    Heartbeats,
    /// A malformed ping or ack, which gets no error response.
    Decoding,
    /// A channel's stream did not acknowledge a publish.
    Storing,
}

impl Adapter {
    /// Counts a failure. `error` may name a channel, so it is shown only to authenticated users.
    #[cold]
    pub(super) fn count_failure(&mut self, operation: FailedOperation, error: &str) {
        use Outcome::{Disconnected, RejectedPublish, RejectedRequest};
        let (outcome, name, text) = match operation {
            FailedOperation::Connect => {
                (RejectedRequest, "stan_connect", "a client cannot register")
            }
            FailedOperation::Publish => {
                (RejectedPublish, "stan_publish", "a message is not accepted")
            }
            FailedOperation::Subscription => (
                RejectedRequest,
                "stan_subscription",
                "a subscription cannot begin or end",
            ),
            FailedOperation::Registration => (
                RejectedRequest,
                "stan_unknown_client",
                "the client is not registered",
            ),
            FailedOperation::Heartbeats => (
                Disconnected,
                "stan_heartbeats",
                "the client is not responding to heartbeats",
            ),
            FailedOperation::Decoding => (
                RejectedRequest,
                "stan_malformed",
                "a ping or an ack is not valid",
            ),
            FailedOperation::Storing => (
                RejectedPublish,
                "stan_unconfirmed",
                "the stream of the channel has not confirmed them",
            ),
        };

        // These are expected: clients disappear, and some come back too late.
        let is_expected = matches!(
            operation,
            FailedOperation::Registration | FailedOperation::Heartbeats
        );
        let reason = Reason::new(outcome, name).expected_if(is_expected);
        let failure = Failure::new(reason, format!("NATS Streaming: {text}"));
        self.failures.add(failure.with_detail(error));
    }
}
