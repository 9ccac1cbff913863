//! An agent's copy of the filters that have queues, and its right to rely on it. *Hot path.*
//!
//! With a lease, a shard itself acknowledges a message that no filter matches. `agents::leases` has
//! the session store's side.
//!
//! Invariant: a lease counts from the moment at which the agent has asked for it, so it ends here
//! before it ends at the session store.

use super::channel::witness_subject;
use super::records::{Briefing, QueuedFilter, Record, Request};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::Meter;
use trunkline_base::clock::Now;
use trunkline_jetstream::patterns::{Patterns, Search};

/// An agent renews its lease each second.
pub(crate) const LEASE: Duration = Duration::from_secs(3);
/// An agent counts as cut off after this silence at the earliest. It speaks each second.
pub const CUT_OFF_SILENCE_MIN: Duration = Duration::from_secs(2);
/// An agent's lease is so much shorter, for clocks that run at different speeds.
const MARGIN: Duration = Duration::from_millis(250);

/// The owner of the patterns of persistent sessions. That of the others is 0.
const LASTING: u32 = 1;

#[derive(Debug, Default)]
pub struct Lease {
    /// The id of the session store, or 0 while none has told it.
    pub store_id: u64,
    /// Counts the work of the searches.
    pub meter: Meter,
    /// The subject to which this run of the session store listens. Empty unless that grants leases
    /// on the present channel.
    witness: String,
    until: Now,
    version: u64,
    owes_confirmation: bool,
    /// `None` until the filters have come. They outlast the channel.
    filters: Option<Filters>,
    search: Search,
}

#[derive(Debug, Default)]
struct Filters {
    patterns: Patterns,
    /// The patterns of [`LASTING`] again, each with its count.
    lasting: BTreeMap<Box<[u8]>, u8>,
}

/// Which sessions may have a queue for a subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takers {
    None,
    /// Clean sessions, or the session stores of other JetStreams.
    Transient,
    /// Persistent sessions, or the filters are unknown.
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
    pub fn handle_briefing(&mut self, briefing: Briefing<'_>) {
        match briefing {
            Briefing::Welcome { store_id, witness } => {
                self.store_id = store_id;
                self.witness = witness_subject(witness);
                self.owes_confirmation = true;
            }
            Briefing::Filters { version, all } => {
                self.filters = Some(Filters::read(all));
                self.version = version;
                self.owes_confirmation = true;
            }
            Briefing::Added { version, filter } => {
                self.filters.iter_mut().for_each(|all| all.add(filter));
                self.version = version;
                self.owes_confirmation = true;
            }
            Briefing::Removed { filter } => {
                self.filters.iter_mut().for_each(|all| all.remove(filter));
            }
            Briefing::Granted { asked_at } => {
                self.until =
                    Now::from_duration(Duration::from_nanos(asked_at)).after(LEASE - MARGIN);
            }
            Briefing::Barrier {} => {}
        }
    }

    /// Ends the lease with its channel.
    pub fn end(&mut self) {
        self.until = Now::ZERO;
        self.version = 0;
        self.owes_confirmation = false;
        self.witness.clear();
    }

    /// Whether the session store of this channel grants leases. An older one does not.
    pub fn is_offered(&self) -> bool {
        !self.witness.is_empty()
    }

    /// Whether the session store waits to hear that the filters have come.
    pub fn owes_confirmation(&self) -> bool {
        self.owes_confirmation
    }

    /// Confirms the filters. With the time, it also asks for a further lease.
    pub fn renewal(&mut self, now: Option<Now>) -> Request<'static> {
        self.owes_confirmation = false;
        Request::Renew {
            version: self.version,
            asked_at: now.map(Now::nanos),
        }
    }

    /// While the lease runs, the subject that must have a subscriber too. A session store that
    /// stops takes that subscription along, so its successor on the same server need not wait.
    #[inline]
    pub fn witness_at(&self, now: Now) -> Option<&[u8]> {
        (now < self.until).then_some(self.witness.as_bytes())
    }

    /// Looks a subject up in the last known filters.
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

    /// The filters of persistent sessions, for [`Lease::adopt`] of another agent.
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

    /// Takes the filters of another agent, if it has none. They give no lease.
    pub fn adopt(&mut self, store_id: u64, all: &[u8]) {
        if self.filters.is_none() {
            self.store_id = store_id;
            self.filters = Some(Filters::read(all));
        }
    }
}
