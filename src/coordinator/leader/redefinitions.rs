//! Stores the consumer definitions that stream leaders send in the catalog (the meta group's
//! state). *Control path.*
//!
//! Invariant: `bytes` is the total size of the pending messages.

use crate::catalog::{Catalog, CatalogChangeSet};
use crate::definitions;
use crate::outbox::Outbox;
use std::collections::BTreeMap;
use trunkline_consensus::Peer;
use trunkline_jetstream::cluster::messages::DefinitionChanges;

/// The latest message from each stream, which the meta leader holds until it commits the changes.
#[derive(Debug, Default)]
pub(crate) struct Redefinitions {
    waiting: BTreeMap<u64, (Peer, DefinitionChanges)>,
    bytes: usize,
}

/// Maximum size of the pending messages. Further ones are dropped, and the stream leaders resend
/// them.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// Once the catalog's states reach this size, no more definitions are accepted.
const CATALOG_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of definitions of deleted streams that one round (a batch of catalog changes)
/// removes.
const REMOVALS_A_ROUND: usize = 1024;

impl Redefinitions {
    pub(crate) fn handle_changes(&mut self, from: Peer, redefined: DefinitionChanges) {
        if self.bytes < WAITING_BYTES_MAX {
            self.bytes += redefined.bytes();
            let earlier = self.waiting.insert(redefined.number, (from, redefined));
            self.bytes -= earlier.map_or(0, |(_, it)| it.bytes());
        }
    }

    /// Adds the pending changes to a round, and removes the definitions of deleted streams.
    pub(super) fn draft(
        &mut self,
        catalog: &Catalog,
        draft: &mut CatalogChangeSet,
        outbox: &mut Outbox,
    ) {
        let Redefinitions { waiting, bytes } = std::mem::take(self);
        debug_assert_eq!(
            bytes,
            waiting.values().map(|(_, it)| it.bytes()).sum::<usize>()
        );
        let log = &catalog.log;
        let mut has_refused = false;
        let is_full = log.files().states_bytes() > CATALOG_BYTES_MAX;
        for (number, (from, redefined)) in waiting {
            let stream = catalog.streams.get(&number);
            if !stream.is_some_and(|it| it.group == redefined.group && it.is_active_on(from)) {
                continue;
            }
            for (name, new) in redefined.consumers {
                let old = definitions::get(log, number, &name);
                let new = new.map(|it| it.0);
                // A full catalog still accepts removals, and definitions that do not grow. `None`
                // is less than any length.
                if is_full && new.as_ref().map(Vec::len) > old.map(<[u8]>::len) {
                    has_refused = true;
                } else if new.as_deref() != old {
                    let state = definitions::state_of(number, &name);
                    draft.definitions.insert(state, new);
                }
            }
        }
        let orphans = catalog.definitions.orphaned.iter().flat_map(|number| {
            definitions::of_stream(log, *number).map(|(it, _)| definitions::state_of(*number, it))
        });
        let removals = orphans.take(REMOVALS_A_ROUND).map(|state| (state, None));
        draft.definitions.extend(removals);
        if has_refused {
            outbox.log_once(
                "The cluster metadata has no space for more consumer definitions. These consumers \
                 are not restored if all replicas of their stream lose their data",
            );
        }
    }
}
