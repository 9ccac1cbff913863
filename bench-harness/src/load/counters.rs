//! The counters of a load thread, and the shared copy that the coordinator reads.
//!
//! A thread counts in plain integers. Once per event loop iteration, it copies a few of them to
//! atomics, from which the coordinator detects the end of a phase. Once per second it takes a
//! [`Slice`], the counts and latencies of that second, for the timeline.

use crate::latency::Histograms;
use crate::timeline::Counts;
use hdrhistogram::Histogram;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::SystemTime;

#[derive(Debug)]
pub(super) struct Counters {
    /// Totals since the thread started, including the warm-up.
    pub(super) counts: Counts,
    /// The value of `counts` when the last slice was taken.
    counts_at_last_slice: Counts,
    pub(super) last_delivery_ns: u64,
    /// When a message was last sent, rejected or echoed.
    pub(super) last_activity_ns: u64,
    /// When a client of this thread first lost its connection.
    pub(super) disconnected_at: Option<SystemTime>,
    /// Latencies since the last slice, if the scenario records them.
    latency: Option<Histograms>,
    /// The latest latencies, which `latency` does not have yet.
    repeated: RepeatedLatency,
    /// How late messages were written while the socket was writable. The generator causes this
    /// delay, not the server.
    pub(super) lag: Histogram<u64>,
}

/// Messages that are written together and read together have the same latencies. Recording them at
/// once saves a fifth of the generator's time at saturation.
#[derive(Debug, Default)]
struct RepeatedLatency {
    corrected_ns: u64,
    service_ns: u64,
    count: u64,
}

/// One thread's counts and latencies for one interval of the timeline.
#[derive(Debug, Default)]
pub(super) struct Slice {
    pub(super) counts: Counts,
    pub(super) latency: Option<Histograms>,
}

impl Counters {
    pub(super) fn new(is_latency_recorded: bool) -> Counters {
        Counters {
            counts: Counts::default(),
            counts_at_last_slice: Counts::default(),
            last_delivery_ns: 0,
            last_activity_ns: 0,
            disconnected_at: None,
            latency: is_latency_recorded.then(Histograms::default),
            repeated: RepeatedLatency::default(),
            lag: Histograms::default().service,
        }
    }

    #[inline]
    pub(super) fn record_delivery(&mut self, length: usize, now_ns: u64) {
        self.counts.delivered += 1;
        self.counts.delivered_bytes += length as u64;
        self.last_delivery_ns = now_ns;
    }

    pub(super) fn record_rejection(&mut self, now_ns: u64) {
        self.counts.rejected += 1;
        self.last_activity_ns = now_ns;
    }

    #[inline]
    pub(super) fn record_latency(&mut self, corrected_ns: u64, service_ns: u64) {
        if corrected_ns != self.repeated.corrected_ns || service_ns != self.repeated.service_ns {
            self.record_repeated();
            self.repeated.corrected_ns = corrected_ns;
            self.repeated.service_ns = service_ns;
        }
        self.repeated.count += 1;
    }

    fn record_repeated(&mut self) {
        let repeated = mem::take(&mut self.repeated);
        if repeated.count > 0
            && let Some(latency) = &mut self.latency
        {
            latency.record_n(repeated.corrected_ns, repeated.service_ns, repeated.count);
        }
    }

    /// Returns everything that was counted since the previous call.
    pub(super) fn take_slice(&mut self) -> Slice {
        self.record_repeated();
        let latency = self.latency.as_mut();
        Slice {
            counts: self.counts - mem::replace(&mut self.counts_at_last_slice, self.counts),
            // Taking the histograms allocates new ones, so leave empty ones in place.
            latency: latency.filter(|latency| !latency.is_empty()).map(mem::take),
        }
    }

    pub(super) fn publish_to(&self, shared: &SharedCounters) {
        let counts = &self.counts;
        shared.sent.store(counts.sent, Relaxed);
        shared.acknowledged.store(counts.acknowledged, Relaxed);
        shared.delivered.store(counts.delivered, Relaxed);
        shared.rejected.store(counts.rejected, Relaxed);
        shared.timed_out.store(counts.timed_out, Relaxed);
        let failovers = counts.disconnects + counts.pull_retries;
        shared.failovers.store(failovers, Relaxed);
        let disconnected = counts.disconnects - counts.reconnects;
        shared.disconnected.store(disconnected, Relaxed);
        shared
            .last_delivery_ns
            .store(self.last_delivery_ns, Relaxed);
        shared
            .last_activity_ns
            .store(self.last_activity_ns, Relaxed);
    }
}

impl Slice {
    pub(super) fn merge(&mut self, other: Slice) {
        self.counts += other.counts;
        match (&mut self.latency, other.latency) {
            (Some(latency), Some(other)) => latency.merge(&other),
            (latency @ None, other) => *latency = other,
            (Some(_), None) => {}
        }
    }
}

/// The copy of a thread's [`Counters`] that the coordinator reads.
#[derive(Debug, Default)]
pub(super) struct SharedCounters {
    sent: AtomicU64,
    acknowledged: AtomicU64,
    delivered: AtomicU64,
    rejected: AtomicU64,
    timed_out: AtomicU64,
    failovers: AtomicU64,
    disconnected: AtomicU64,
    last_delivery_ns: AtomicU64,
    last_activity_ns: AtomicU64,
}

/// The sum over all threads, since the start of the run. Times are the latest of any thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) sent: u64,
    pub(super) acknowledged: u64,
    pub(super) delivered: u64,
    pub(super) rejected: u64,
    pub(super) timed_out: u64,
    /// Broken connections and repeated pull requests.
    pub(super) failovers: u64,
    /// Clients that are reconnecting now.
    pub(super) disconnected: u64,
    pub(super) last_delivery_ns: u64,
    pub(super) last_activity_ns: u64,
}

impl Totals {
    pub(super) fn sum<'a>(threads: impl IntoIterator<Item = &'a SharedCounters>) -> Totals {
        let mut sum = Totals::default();
        for shared in threads {
            sum.sent += shared.sent.load(Relaxed);
            sum.acknowledged += shared.acknowledged.load(Relaxed);
            sum.delivered += shared.delivered.load(Relaxed);
            sum.rejected += shared.rejected.load(Relaxed);
            sum.timed_out += shared.timed_out.load(Relaxed);
            sum.failovers += shared.failovers.load(Relaxed);
            sum.disconnected += shared.disconnected.load(Relaxed);
            let delivery_ns = shared.last_delivery_ns.load(Relaxed);
            sum.last_delivery_ns = sum.last_delivery_ns.max(delivery_ns);
            let activity_ns = shared.last_activity_ns.load(Relaxed);
            sum.last_activity_ns = sum.last_activity_ns.max(activity_ns);
        }
        sum
    }

    /// Whether the run has made progress since `earlier`. Messages sent only to replace timed-out
    /// ones do not count. A client that is reconnecting counts as progress, because it has its own
    /// time limit.
    pub(super) fn has_advanced(&self, earlier: &Totals) -> bool {
        let is_active = self.last_activity_ns != earlier.last_activity_ns;
        self.delivered != earlier.delivered
            || self.acknowledged != earlier.acknowledged
            || self.disconnected > 0
            || is_active && self.timed_out == earlier.timed_out
    }
}
