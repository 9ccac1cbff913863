//! The interface of services: state machines that keep their data in the log of a stream, and run
//! where that stream leads. *Hot path* of their clients.
//!
//! A shard registers each kind of service as a [`ServiceFactory`]. A stream that a factory claims
//! gets a [`Service`] when it is opened. All other streams pay one test for `None`.
//!
//! | file | what is in it |
//! |---|---|
//! | `registry` | the kinds of services that a server has, and their founders |
//! | `context` | the parts of its stream that a service may use during a call |
//! | `running` | the calls of a stream into its service |
//!
//! Invariants
//! - A stream has at most one service, and stays on its shard while it has one.
//! - A service runs only while its stream is ready and leads.
//! - A service appends and removes only through [`ServiceLog`], so consumers hear of each change.

mod context;
mod registry;
mod running;

use super::{Publication, Rest, StreamEffect};
use crate::consumer::Moment;
use crate::failures::Failures;
use std::any::Any;
use std::fmt::Debug;
use trunkline_base::clock::Now;

pub use context::{Publish, ServiceContext, ServiceLog};
pub use registry::{Founder, FounderEffect, ServiceFactory, Services, StateFormat};
pub use running::ServiceRunner;

/// A state machine on the log of one stream.
pub trait Service: Any + Debug + Send {
    /// Does one slice of work. The first call, and the first after [`Service::stop`], starts the
    /// service from the log. Only this call may remove messages.
    fn run(&mut self, account: &str, context: ServiceContext<'_>) -> Rest;

    /// Panics if its state contradicts itself. The simulators call it after each step.
    fn check_invariants(&self) {}

    /// Takes a message of one of its subscriptions. The host runs the stream afterwards.
    fn handle_message(
        &mut self,
        subscription: ServiceSubscription,
        message: &Publication<'_>,
        context: ServiceContext<'_>,
    );

    /// Forgets all that is not in the log, and ends its subscriptions. The stream is deleted, or
    /// ceases to lead, or the server stops.
    fn stop(&mut self);

    /// The next thing that the host must do for the service.
    fn poll_effect(&mut self) -> Option<StreamEffect>;

    /// The work that the service has refused or dropped. The stream takes it after each run.
    fn failures(&mut self) -> Option<&mut Failures>;

    /// When [`Service::run`] has something to do, if no event comes first.
    fn next_time(&self, time: Moment) -> Now;

    /// Estimates the memory of clients, sessions and subscriptions.
    fn asset_bytes(&self) -> u64;

    /// Estimates the memory that grows with the messages of the stream.
    fn index_bytes(&self) -> u64 {
        0
    }

    /// The bytes of [`Traffic::Publishes`] that the service still holds.
    fn waiting_bytes(&self) -> u64 {
        0
    }

    /// Whether the service itself holds something back until the log is durable.
    fn awaits_log(&self) -> bool {
        false
    }

    /// Whether the service writes the state of this name in the log.
    fn owns_state(&self, _name: &[u8]) -> bool {
        false
    }

    /// One of its states as a single value, without changes.
    fn whole_state(&self, _name: &[u8]) -> Option<Vec<u8>> {
        None
    }
}

/// Names one subscription of a service. Only the service gives a meaning to the two numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceSubscription {
    pub kind: u8,
    /// Tells apart the subscriptions of one kind.
    pub number: u32,
    pub traffic: Traffic,
}

/// The messages that a subscription gets, which decides how the host treats them.
///
/// A busy host refuses `Frames` and `Copies` with a status. It drops all others without an answer,
/// because their senders would take a status for a success, and ask again after a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Input that the service queues until it runs.
    Frames,
    /// Messages that the service stores at once, so it needs the quota of the account.
    Copies,
    /// Requests that add clients or subscriptions, whose memory must be counted at once.
    Registrations,
    /// Other requests of clients.
    Requests,
    /// Messages of publishers, who are held back by [`Service::waiting_bytes`].
    Publishes,
    /// Answers and advisories of JetStream. Streams may send only to these and the next two.
    Answers,
    /// The deliveries of a consumer.
    Deliveries,
    /// Messages of the same kind of service on another stream.
    Siblings,
}

impl Traffic {
    /// Whether a busy host answers with a status.
    pub(crate) fn is_refused_with_status(self) -> bool {
        matches!(self, Traffic::Frames | Traffic::Copies)
    }

    /// Whether the host counts the stream and serves its effects after each message. Otherwise the
    /// effects of many messages leave together, after the next run.
    pub(crate) fn is_counted_at_once(self) -> bool {
        matches!(
            self,
            Traffic::Frames | Traffic::Copies | Traffic::Registrations
        )
    }

    pub(crate) fn is_from_streams(self) -> bool {
        matches!(
            self,
            Traffic::Answers | Traffic::Deliveries | Traffic::Siblings
        )
    }
}
