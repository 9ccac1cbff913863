//! NATS Streaming errors, as failures reported to the monitor. *Control path.*

use super::Adapter;
use trunkline_base::failures::{Failure, Outcome, Reason};

/// The operation that failed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Failed {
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
    pub(super) fn count_failure(&mut self, failed: Failed, error: &str) {
        use Outcome::{Disconnected, RefusedPublish, RefusedRequest};
        let (outcome, name, text) = match failed {
            Failed::Connect => (RefusedRequest, "stan_connect", "a client cannot register"),
            Failed::Publish => (RefusedPublish, "stan_publish", "a message is not accepted"),
            Failed::Subscription => (
                RefusedRequest,
                "stan_subscription",
                "a subscription cannot begin or end",
            ),
            Failed::Registration => (
                RefusedRequest,
                "stan_unknown_client",
                "the client is not registered",
            ),
            Failed::Heartbeats => (
                Disconnected,
                "stan_heartbeats",
                "the client is not responding to heartbeats",
            ),
            Failed::Decoding => (
                RefusedRequest,
                "stan_malformed",
                "a ping or an ack is not valid",
            ),
            Failed::Storing => (
                RefusedPublish,
                "stan_unconfirmed",
                "the stream of the channel has not confirmed them",
            ),
        };
        // These are expected: clients disappear, and some come back too late.
        let is_expected = matches!(failed, Failed::Registration | Failed::Heartbeats);
        let reason = Reason::new(outcome, name).expected_if(is_expected);
        let failure = Failure::new(reason, format!("NATS Streaming: {text}"));
        self.failures.add(failure.with_detail(error));
    }
}
