//! The messages between the coordinator and the load threads.

use super::cost::CpuUsage;
use super::counters::{Counters, Slice};
use super::pacing::Clock;
use super::publisher::PublisherResult;
use super::subscriber::SubscriberResult;
use super::{LoadError, Target};
use crate::scenario::Scenario;
use crate::scenario::subjects::SubjectNames;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// The configuration that every load thread gets at startup.
#[derive(Debug, Clone)]
pub(super) struct RunContext {
    pub(super) scenario: Arc<Scenario>,
    pub(super) target: Target,
    /// The servers that a client may reconnect to. The list starts with the servers of `target`.
    pub(super) pool: Arc<[Target]>,
    /// How long a client tries to reconnect. With `None`, a broken connection ends the run.
    pub(super) reconnect_timeout: Option<Duration>,
    /// How long a publish or request waits for its reply before it gives up its slot in the window.
    pub(super) timeout: Duration,
    pub(super) names: SubjectNames,
    pub(super) clock: Clock,
    /// Whether the thread has a dedicated core, and may spin instead of sleeping.
    pub(super) may_spin: bool,
    pub(super) stop: Arc<AtomicBool>,
}

/// From the coordinator to a thread.
#[derive(Debug, Clone, Copy)]
pub(super) enum Command {
    Start(PhasePlan),
    /// Flush all connections that receive messages.
    Flush,
    /// Report the counts and latencies of the warm-up's last interval.
    EndWarmUp,
    End,
}

/// The schedule and volume of one phase (the warm-up or the measurement).
#[derive(Debug, Clone, Copy)]
pub(super) struct PhasePlan {
    pub(super) start_ns: u64,
    /// No message is due after this time.
    pub(super) end_ns: u64,
    /// Overdue messages are no longer sent after this time.
    pub(super) deadline_ns: u64,
    /// Total number of messages, across all publishers.
    pub(super) quota: u64,
    /// `None` means as fast as the server accepts them.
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
    /// The thread's counts and latencies for the timeline interval with this index.
    Slice {
        /// Identifies the phase.
        phase_start_ns: u64,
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
    pub(super) publishers: Vec<PublisherResult>,
    pub(super) subscribers: Vec<SubscriberResult>,
    /// Why the first of the thread's connections broke.
    pub(super) first_disconnect: Option<String>,
    /// CPU time since the last phase began.
    pub(super) cpu_time: CpuUsage,
    /// The fraction of time that the thread was on a CPU, up to its last delivery.
    pub(super) busy_fraction: f64,
    /// The fraction of subscription changes that were made on time.
    pub(super) churn_on_time: f64,
}
