//! An agent's copy of the topic filters for which the session store queues messages, and the lease
//! that lets the agent rely on that copy. An agent acts for an account's MQTT clients on one shard.
//! *Hot path.*
//!
//! While it holds a lease, an agent acknowledges a message locally if no filter matches it.
//! `agents::leases` has the session store's side.
//!
//! Invariant: the agent counts a lease from the moment it requested it, so the lease expires here
//! before it expires at the session store.

use super::channel::witness_subject;
use super::records::{AgentUpdate, QueuedFilter, Record, Request};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::Meter;
use trunkline_base::clock::Now;
use trunkline_jetstream::patterns::{Patterns, Search};

/// The duration of a lease. An agent renews it every second.
pub(crate) const LEASE: Duration = Duration::from_secs(3);
/// Minimum silence before an agent is considered partitioned. A healthy agent sends a frame every
/// second.
pub const CUT_OFF_SILENCE_MIN: Duration = Duration::from_secs(2);
/// The agent shortens its lease by this much, to allow for clock drift.
const MARGIN: Duration = Duration::from_millis(250);

/// The owner id of persistent sessions' patterns. All other patterns have owner 0.
const LASTING: u32 = 1;

#[derive(Debug, Default)]
pub struct Lease {
    /// The session store's id, or 0 until it is known.
    pub store_id: u64,
    /// Meters the cost of pattern searches.
    pub meter: Meter,
    /// The subject to which this run of the session store subscribes, to show that it is alive.
    /// Empty unless the store grants leases on the current channel.
    witness: String,
    until: Now,
    version: u64,
    owes_confirmation: bool,
    /// `None` until the filters have arrived. They outlive the channel.
    filters: Option<Filters>,
    search: Search,
}

#[derive(Debug, Default)]
struct Filters {
    patterns: Patterns,
    /// A second copy of the [`LASTING`] patterns, with reference counts.
    lasting: BTreeMap<Box<[u8]>, u8>,
}

/// Which sessions may have a queue for a subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takers {
    None,
    /// Clean sessions, or the session stores of other JetStreams.
    Transient,
    /// Persistent sessions. Also returned while the filters are unknown.
    Lasting,
}

impl Filters {
    fn read(mut all: &[u8]) -> Filters {
        let mut filters = Filters::default();
        while let Some(filter) = QueuedFilter::read(&mut all) {
            filters.add(filter);
        }
        filters
    }

    fn add(&mut self, filter: QueuedFilter<'_>) {
        self.patterns
            .insert(filter.pattern, filter.is_lasting.into());
        if filter.is_lasting {
            let count = self.lasting.entry(filter.pattern.into()).or_default();
            *count = count.saturating_add(1);
        }
    }

    fn remove(&mut self, filter: QueuedFilter<'_>) {
        self.patterns
            .remove(filter.pattern, filter.is_lasting.into());
        if filter.is_lasting
            && let Some(count) = self.lasting.remove(filter.pattern).filter(|it| *it > 1)
        {
            self.lasting.insert(filter.pattern.into(), count - 1);
        }
    }
}

impl Lease {
    pub fn handle_briefing(&mut self, briefing: AgentUpdate<'_>) {
        match briefing {
            AgentUpdate::Welcome { store_id, witness } => {
                self.store_id = store_id;
                self.witness = witness_subject(witness);
                self.owes_confirmation = true;
            }
            AgentUpdate::Filters { version, all } => {
                self.filters = Some(Filters::read(all));
                self.version = version;
                self.owes_confirmation = true;
            }
            AgentUpdate::Added { version, filter } => {
                self.filters.iter_mut().for_each(|all| all.add(filter));
                self.version = version;
                self.owes_confirmation = true;
            }
            AgentUpdate::Removed { filter } => {
                self.filters.iter_mut().for_each(|all| all.remove(filter));
            }
            AgentUpdate::Granted { asked_at } => {
                self.until =
                    Now::from_duration(Duration::from_nanos(asked_at)).after(LEASE - MARGIN);
            }
            AgentUpdate::Barrier {} => {}
        }
    }

    /// Ends the lease, because its channel has ended.
    pub fn end(&mut self) {
        self.until = Now::ZERO;
        self.version = 0;
        self.owes_confirmation = false;
        self.witness.clear();
    }

    /// Whether this channel's session store grants leases. Older versions do not.
    pub fn is_offered(&self) -> bool {
        !self.witness.is_empty()
    }

    /// Whether the session store awaits confirmation that the filters have arrived.
    pub fn owes_confirmation(&self) -> bool {
        self.owes_confirmation
    }

    /// Builds the request that confirms the filters. With `now`, it also requests a new lease.
    pub fn renewal(&mut self, now: Option<Now>) -> Request<'static> {
        self.owes_confirmation = false;
        Request::Renew {
            version: self.version,
            asked_at: now.map(Now::nanos),
        }
    }

    /// While the lease is valid, returns the liveness subject. The caller may rely on the lease
    /// only if that subject also has a subscriber. A stopping session store removes its
    /// subscription, so its successor on the same server need not wait for the lease to expire.
    #[inline]
    pub fn witness_at(&self, now: Now) -> Option<&[u8]> {
        (now < self.until).then_some(self.witness.as_bytes())
    }

    /// Matches a subject against the last known filters.
    #[inline]
    pub fn takers_of(&mut self, subject: &[u8]) -> Takers {
        let Some(Filters { patterns, .. }) = &self.filters else {
            return Takers::Lasting;
        };
        match patterns.search(subject, &mut self.search, &self.meter) {
            [] => Takers::None,
            [.., LASTING] => Takers::Lasting,
            _ => Takers::Transient,
        }
    }

    pub fn knows_filters(&self) -> bool {
        self.filters.is_some()
    }

    /// Serializes the filters of persistent sessions, for another agent's [`Lease::adopt`].
    pub fn lasting_filters(&self) -> Option<Vec<u8>> {
        let mut all = Vec::new();
        for pattern in self.filters.as_ref()?.lasting.keys() {
            let is_lasting = true;
            QueuedFilter {
                pattern,
                is_lasting,
            }
            .write(&mut all);
        }
        Some(all)
    }

    /// Adopts another agent's filters if this one has none. This grants no lease.
    pub fn adopt(&mut self, store_id: u64, all: &[u8]) {
        if self.filters.is_none() {
            self.store_id = store_id;
            self.filters = Some(Filters::read(all));
        }
    }
}
