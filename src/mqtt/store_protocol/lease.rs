//! An agent's copy of the topic filters for which the session store queues messages, and the lease
//! that lets the agent rely on that copy. An agent acts for an account's MQTT clients on one shard.
//! *Hot path.*
//!
//! While it holds a lease, an agent acknowledges a message locally if no filter matches it.
//! `agents::leases` has the session store's side.
//!
//! Invariant: the agent counts a lease from the moment it requested it, so the lease expires here
//! before it expires at the session store.

use super::channel::liveness_subject;
use super::records::{AgentUpdate, QueuedFilter, Record, Request};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::Meter;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::patterns::{Patterns, Search};

/// The duration of a lease. An agent renews it every second.
pub(crate) const LEASE_DURATION: Duration = Duration::from_secs(3);
/// Minimum silence before an agent is considered partitioned. A healthy agent sends a frame every
/// second.
pub const PARTITION_TIMEOUT: Duration = Duration::from_secs(2);
/// The agent shortens its lease by this much, to allow for clock drift.
const DRIFT_MARGIN: Duration = Duration::from_millis(250);

/// The owner id of persistent sessions' patterns. All other patterns have owner 0.
const PERSISTENT: u32 = 1;

#[derive(Debug, Default)]
pub struct Lease {
    /// The session store's id, or 0 until it is known.
    pub store_id: u64,
    /// Meters the cost of pattern searches.
    pub meter: Meter,
    /// The subject to which this run of the session store subscribes, to show that it is alive.
    /// Empty unless the store grants leases on the current channel.
    liveness_subject: String,
    expires_at: MonoTime,
    version: u64,
    owes_confirmation: bool,
    /// `None` until the filters have arrived. They outlive the channel.
    filters: Option<Filters>,
    search: Search,
}

#[derive(Debug, Default)]
struct Filters {
    patterns: Patterns,
    /// A second copy of the [`PERSISTENT`] patterns, with reference counts.
    persistent: BTreeMap<Box<[u8]>, u8>,
}

/// Which sessions may have a queue for a subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueMatch {
    None,
    /// Clean sessions, or the session stores of other JetStreams.
    Transient,
    /// Persistent sessions. Also returned while the filters are unknown.
    Persistent,
}

impl Filters {
    fn read(mut encoded: &[u8]) -> Filters {
        let mut filters = Filters::default();
        while let Some(filter) = QueuedFilter::read(&mut encoded) {
            filters.add(filter);
        }
        filters
    }

    fn add(&mut self, filter: QueuedFilter<'_>) {
        self.patterns
            .insert(filter.pattern, filter.is_persistent.into());
        if filter.is_persistent {
            let count = self.persistent.entry(filter.pattern.into()).or_default();
            *count = count.saturating_add(1);
        }
    }

    fn remove(&mut self, filter: QueuedFilter<'_>) {
        self.patterns
            .remove(filter.pattern, filter.is_persistent.into());
        if filter.is_persistent
            && let Some(count) = self
                .persistent
                .remove(filter.pattern)
                .filter(|count| *count > 1)
        {
            self.persistent.insert(filter.pattern.into(), count - 1);
        }
    }
}

impl Lease {
    pub fn handle_update(&mut self, update: AgentUpdate<'_>) {
        match update {
            AgentUpdate::Welcome { store_id, run_id } => {
                self.store_id = store_id;
                self.liveness_subject = liveness_subject(run_id);
                self.owes_confirmation = true;
            }
            AgentUpdate::Filters { version, all } => {
                self.filters = Some(Filters::read(all));
                self.version = version;
                self.owes_confirmation = true;
            }
            AgentUpdate::Added { version, filter } => {
                if let Some(filters) = &mut self.filters {
                    filters.add(filter);
                }
                self.version = version;
                self.owes_confirmation = true;
            }
            AgentUpdate::Removed { filter } => {
                if let Some(filters) = &mut self.filters {
                    filters.remove(filter);
                }
            }
            AgentUpdate::Granted { requested_at } => {
                self.expires_at = MonoTime::from_duration(Duration::from_nanos(requested_at))
                    .after(LEASE_DURATION - DRIFT_MARGIN);
            }
            AgentUpdate::Barrier {} => {}
        }
    }

    /// Ends the lease, because its channel has ended.
    pub fn end(&mut self) {
        self.expires_at = MonoTime::ZERO;
        self.version = 0;
        self.owes_confirmation = false;
        self.liveness_subject.clear();
    }

    /// Whether this channel's session store grants leases. Older versions do not.
    pub fn is_offered(&self) -> bool {
        !self.liveness_subject.is_empty()
    }

    /// Whether the session store awaits confirmation that the filters have arrived.
    pub fn owes_confirmation(&self) -> bool {
        self.owes_confirmation
    }

    /// Builds the request that confirms the filters. With `now`, it also requests a new lease.
    pub fn renew_request(&mut self, now: Option<MonoTime>) -> Request<'static> {
        self.owes_confirmation = false;
        Request::Renew {
            version: self.version,
            requested_at: now.map(MonoTime::nanos),
        }
    }

    /// While the lease is valid, returns the liveness subject. The caller may rely on the lease
    /// only if that subject also has a subscriber. A stopping session store removes its
    /// subscription, so its successor on the same server need not wait for the lease to expire.
    #[inline]
    pub fn liveness_subject_at(&self, now: MonoTime) -> Option<&[u8]> {
        (now < self.expires_at).then_some(self.liveness_subject.as_bytes())
    }

    /// Matches a subject against the last known filters.
    #[inline]
    pub fn match_queues(&mut self, subject: &[u8]) -> QueueMatch {
        let Some(Filters { patterns, .. }) = &self.filters else {
            return QueueMatch::Persistent;
        };
        match patterns.search(subject, &mut self.search, &self.meter) {
            [] => QueueMatch::None,
            [.., PERSISTENT] => QueueMatch::Persistent,
            _ => QueueMatch::Transient,
        }
    }

    pub fn has_filters(&self) -> bool {
        self.filters.is_some()
    }

    /// Serializes the filters of persistent sessions, for another agent's [`Lease::adopt`].
    pub fn persistent_filters(&self) -> Option<Vec<u8>> {
        let mut encoded = Vec::new();
        for pattern in self.filters.as_ref()?.persistent.keys() {
            QueuedFilter::new(pattern, true).write(&mut encoded);
        }
        Some(encoded)
    }

    /// Adopts another agent's filters if this one has none. This grants no lease.
    pub fn adopt(&mut self, store_id: u64, encoded: &[u8]) {
        if self.filters.is_none() {
            self.store_id = store_id;
            self.filters = Some(Filters::read(encoded));
        }
    }
}
