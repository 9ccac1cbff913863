//! The interface for services: state machines that keep their data in a stream's log, and run on
//! that stream's leader. The MQTT session store is an example. *Hot path* of their clients.
//!
//! A shard registers each kind of service as a [`ServiceFactory`]. When a stream is opened, it gets
//! a [`Service`] if a factory claims its name. For all other streams, the only cost is a check for
//! `None`.
//!
//! | file | contents |
//! |---|---|
//! | `registry` | the kinds of service that a server has, and their founders |
//! | `context` | the parts of its stream that a service may use during a call |
//! | `running` | a stream's calls into its service |
//!
//! Invariants
//! - A stream has at most one service, and stays on its shard while it has one.
//! - A service runs only while its stream is ready and is the leader.
//! - A service appends and removes only through [`ServiceLog`], so consumers are notified of every
//!   change.

mod context;
mod registry;
mod running;

use super::{Publication, SliceStatus, StreamEffect};
use crate::consumer::Moment;
use crate::failures::Failures;
use std::any::Any;
use std::fmt::Debug;
use trunkline_base::clock::MonoTime;

pub use context::{Publish, ServiceContext, ServiceLog};
pub use registry::{Founder, FounderEffect, ServiceFactory, Services, StateFormat};
pub use running::ServiceRunner;

/// A state machine that runs on the log of one stream.
pub trait Service: Any + Debug + Send {
    /// Does one slice (a bounded amount) of work. The first call, and the first after
    /// [`Service::stop`], starts the service from the log. Only this method may remove messages.
    fn run(&mut self, account: &str, context: ServiceContext<'_>) -> SliceStatus;

    /// Panics if the service's state is inconsistent. The simulators call this after each step.
    fn check_invariants(&self) {}

    /// Handles a message from one of the service's subscriptions. The host (the code that runs the
    /// stream on a shard) runs the stream afterwards.
    fn handle_message(
        &mut self,
        subscription: ServiceSubscription,
        message: &Publication<'_>,
        context: ServiceContext<'_>,
    );

    /// Discards all state that is not in the log, and ends the service's subscriptions. Called when
    /// the stream is deleted or loses leadership, or the server stops.
    fn stop(&mut self);

    /// Returns the next effect for the host to execute.
    fn poll_effect(&mut self) -> Option<StreamEffect>;

    /// Returns the work that the service has rejected or dropped. The stream drains it after each
    /// run.
    fn failures(&mut self) -> Option<&mut Failures>;

    /// Returns when [`Service::run`] next has work to do, unless an event arrives first.
    fn next_deadline(&self, time: Moment) -> MonoTime;

    /// Estimates the memory of clients, sessions and subscriptions.
    fn asset_bytes(&self) -> u64;

    /// Estimates the memory that grows with the messages of the stream.
    fn index_bytes(&self) -> u64 {
        0
    }

    /// Returns the bytes of [`Traffic::Publishes`] that the service still holds.
    fn waiting_bytes(&self) -> u64 {
        0
    }

    /// Whether the service itself is holding something back until the log is durable.
    fn awaits_log(&self) -> bool {
        false
    }

    /// Whether the service owns the log state with this name.
    fn owns_state(&self, _name: &[u8]) -> bool {
        false
    }

    /// Serializes one of the service's states as a single value, without deltas.
    fn serialize_state(&self, _name: &[u8]) -> Option<Vec<u8>> {
        None
    }
}

/// Identifies one subscription of a service. Only the service interprets `kind` and `number`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceSubscription {
    pub kind: u8,
    /// Distinguishes subscriptions of the same kind.
    pub number: u32,
    pub traffic: Traffic,
}

/// The kind of messages that a subscription receives, which determines how the host treats them.
///
/// A busy host rejects `Frames` and `Copies` with a status. It silently drops all others, because
/// their senders would mistake a status for success. Those senders retry after a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Input that the service queues until it runs.
    Frames,
    /// Messages that the service stores immediately, for which it needs the account's quota.
    Copies,
    /// Requests that add clients or subscriptions, whose memory must be counted immediately.
    Registrations,
    /// Other client requests.
    Requests,
    /// Messages from publishers, which get backpressure through [`Service::waiting_bytes`].
    Publishes,
    /// JetStream responses and advisories. Streams may only send to `Responses`, `Deliveries` and
    /// `Siblings`.
    Responses,
    /// The deliveries of a consumer.
    Deliveries,
    /// Messages from the same kind of service on another stream.
    Siblings,
}

impl Traffic {
    /// Whether a busy host responds with a status.
    pub(crate) fn is_rejected_with_status(self) -> bool {
        matches!(self, Traffic::Frames | Traffic::Copies)
    }

    /// Whether the host recounts the stream's memory and executes its effects after each message.
    /// Otherwise the effects of many messages are executed together, after the next run.
    pub(crate) fn needs_immediate_accounting(self) -> bool {
        matches!(
            self,
            Traffic::Frames | Traffic::Copies | Traffic::Registrations
        )
    }

    pub(crate) fn accepts_stream_messages(self) -> bool {
        matches!(
            self,
            Traffic::Responses | Traffic::Deliveries | Traffic::Siblings
        )
    }
}
