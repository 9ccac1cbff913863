//! NATS Streaming as its clients see it.
//!
//! Most tests also run on nats-streaming-server 0.25.6, which shows that they expect the right
//! thing: `NATS_STREAMING_SERVER=<its path> cargo test --test server streaming:: -- --ignored`.

/// Makes two tests of each function that takes a [`Launch`]. As in `on_both_servers!`, the other
/// server has three attempts, and Trunkline has one.
macro_rules! on_both_streaming_servers {
    ($($behaviour:ident),+ $(,)?) => {$(
        mod $behaviour {
            #[test]
            fn on_trunkline() {
                super::$behaviour(crate::streaming::trunkline());
            }
            #[test]
            #[ignore = "needs the program in $NATS_STREAMING_SERVER"]
            fn on_nats_streaming_server() {
                let launch = crate::support::Launch::nats_streaming_server();
                super::$behaviour(launch.expect("$NATS_STREAMING_SERVER is set"));
            }
        }
    )+};
}

mod bad_input;
mod clients;
mod consumers;
mod durables;
mod groups;
mod jetstream;
mod large_messages;
mod limits;
mod publishing;
mod restarts;
mod subscriptions;

use crate::support::Launch;
use crate::support::cluster::{eventually, require};
use crate::support::streaming::{StanClient, Subscription, all_of};
use std::ops::RangeInclusive;
use std::time::Duration;

/// Long enough for a delivery that should not come to come.
const QUIET: Duration = Duration::from_millis(150);
const NOT_REGISTERED: &str = "client has been replaced or is no longer registered";

/// With several shards, clients and channels are on different ones.
fn trunkline() -> Launch {
    Launch::trunkline(4)
}

/// A refusal with this text.
fn rejected<T>(text: &str) -> Result<T, String> {
    Err(text.to_owned())
}

impl StanClient {
    /// Publishes each number as a message.
    #[track_caller]
    fn publish_numbers(&mut self, channel: &str, numbers: RangeInclusive<u64>) {
        for number in numbers {
            self.publish(channel, number.to_string());
        }
    }

    /// The sequences of the next deliveries. They are not acknowledged.
    #[track_caller]
    fn take(&mut self, subscription: &Subscription, count: usize) -> Vec<u64> {
        let mut sequences = Vec::new();
        while sequences.len() < count {
            sequences.push(self.next(subscription).sequence);
        }
        sequences
    }

    /// [`Self::take`] with an ack for each delivery.
    #[track_caller]
    fn work(&mut self, subscription: &Subscription, count: usize) -> Vec<u64> {
        let mut sequences = Vec::new();
        while sequences.len() < count {
            let sequence = self.next(subscription).sequence;
            self.ack(subscription, sequence);
            sequences.push(sequence);
        }
        sequences
    }

    #[track_caller]
    fn assert_quiet(&mut self, subscriptions: &[&Subscription]) {
        assert_eq!(self.next_of_any(subscriptions, QUIET), None);
    }

    /// Waits until the server has closed the client. A ping would be a sign of life.
    #[track_caller]
    fn await_closed(&mut self) {
        eventually("the client is closed", || {
            require(self.try_publish("probe", "").is_err(), "it may publish")
        });
        assert_eq!(self.ping(), rejected(NOT_REGISTERED));
    }

    /// The sequence of the oldest message of a channel that is not empty.
    #[track_caller]
    fn first_sequence(&mut self, channel: &str) -> u64 {
        let subscription = self.subscribe(all_of(channel));
        let sequence = self.next(&subscription).sequence;
        assert_eq!(self.unsubscribe(&subscription), Ok(()));
        sequence
    }
}
