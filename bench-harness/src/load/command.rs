//! What the coordinator and the load threads tell each other.

use super::cost::Spent;
use super::counters::{Counters, Slice};
use super::pacing::Clock;
use super::publisher::Sent;
use super::subscriber::Findings;
use super::{LoadError, Target};
use crate::scenario::Scenario;
use crate::scenario::subjects::Names;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// What every load thread knows from its start.
#[derive(Debug, Clone)]
pub(super) struct RunContext {
    pub(super) scenario: Arc<Scenario>,
    pub(super) target: Target,
    /// The servers that a client may reconnect to. It starts with those of `target`.
    pub(super) pool: Arc<[Target]>,
    /// How long a client tries to reconnect. With `None`, a broken connection ends the run.
    pub(super) reconnect: Option<Duration>,
    /// How long a publish or request waits for its reply before it gives up its slot in the window.
    pub(super) timeout: Duration,
    pub(super) names: Names,
    pub(super) clock: Clock,
    /// The thread has a core of its own, and may spin instead of sleeping.
    pub(super) may_spin: bool,
    pub(super) stop: Arc<AtomicBool>,
}

/// From the coordinator to a thread.
#[derive(Debug, Clone, Copy)]
pub(super) enum Command {
    Begin(PhasePlan),
    /// Flush all connections that receive messages.
    Flush,
    /// Report the last slice of the warm-up.
    EndWarmUp,
    End,
}

/// When to publish in one phase, and how much.
#[derive(Debug, Clone, Copy)]
pub(super) struct PhasePlan {
    pub(super) begin_ns: u64,
    /// No message is due after this time.
    pub(super) end_ns: u64,
    /// After this time, messages that are overdue are not sent any more.
    pub(super) give_up_ns: u64,
    /// Messages of all publishers.
    pub(super) quota: u64,
    /// `None`: as fast as the server takes them.
    pub(super) rate_per_s: Option<f64>,
}

/// From a thread to the coordinator.
#[derive(Debug)]
pub(super) enum Report {
    /// All connections are open and have subscribed.
    Connected,
    /// All messages of the phase are published and flushed, or a [`Command::Flush`] or
    /// [`Command::EndWarmUp`] is done.
    Done,
    /// The thread's share of the interval with this index.
    Slice {
        /// Identifies the phase.
        phase_begin_ns: u64,
        index: usize,
        slice: Box<Slice>,
    },
    /// The thread has stopped its load.
    Failed(LoadError),
}

/// The results of one thread.
#[derive(Debug)]
pub(super) struct ThreadResult {
    pub(super) counters: Counters,
    pub(super) sent: Vec<Sent>,
    pub(super) findings: Vec<Findings>,
    /// Why the first of the thread's connections broke.
    pub(super) disconnect: Option<String>,
    /// Since the last phase began.
    pub(super) spent: Spent,
    /// The share of time that the thread was on a processor, until its last delivery.
    pub(super) busy: f64,
    /// The share of subscription changes that were done in time.
    pub(super) churn_kept_up: f64,
}
