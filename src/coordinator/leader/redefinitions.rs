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
    pending: BTreeMap<u64, (Peer, DefinitionChanges)>,
    bytes: usize,
}

/// Maximum size of the pending messages. Further ones are dropped, and the stream leaders resend
/// them.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// Once the catalog's states reach this size, no more definitions are accepted.
const CATALOG_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of definitions of deleted streams that one round (a batch of catalog changes)
/// removes.
const REMOVALS_PER_ROUND_MAX: usize = 1024;

impl Redefinitions {
    pub(crate) fn handle_changes(&mut self, from: Peer, update: DefinitionChanges) {
        if self.bytes < PENDING_BYTES_MAX {
            self.bytes += update.bytes();
            let earlier = self.pending.insert(update.number, (from, update));
            self.bytes -= earlier.map_or(0, |(_, earlier)| earlier.bytes());
        }
    }

    /// Adds the pending changes to a round, and removes the definitions of deleted streams.
    pub(super) fn add_to_round(
        &mut self,
        catalog: &Catalog,
        changes: &mut CatalogChangeSet,
        outbox: &mut Outbox,
    ) {
        let Redefinitions { pending, bytes } = std::mem::take(self);
        debug_assert_eq!(
            bytes,
            pending
                .values()
                .map(|(_, update)| update.bytes())
                .sum::<usize>()
        );

        let log = &catalog.log;
        let mut has_rejected = false;
        let is_full = log.files().states_bytes() > CATALOG_BYTES_MAX;
        for (number, (from, update)) in pending {
            let stream = catalog.streams.get(&number);
            if !stream
                .is_some_and(|stream| stream.group == update.group && stream.is_active_on(from))
            {
                continue;
            }
            for (name, new) in update.consumers {
                let old = definitions::get(log, number, &name);
                let new = new.map(|definition| definition.0);
                // A full catalog still accepts removals, and definitions that do not grow. `None`
                // is less than any length.
                if is_full && new.as_ref().map(Vec::len) > old.map(<[u8]>::len) {
                    has_rejected = true;
                } else if new.as_deref() != old {
                    let state_name = definitions::state_name(number, &name);
                    changes.definitions.insert(state_name, new);
                }
            }
        }

        let removals = catalog.definitions.orphaned.iter().flat_map(|number| {
            definitions::for_stream(log, *number)
                .map(|(name, _)| (definitions::state_name(*number, name), None))
        });
        changes
            .definitions
            .extend(removals.take(REMOVALS_PER_ROUND_MAX));

        if has_rejected {
            outbox.log_once(
                "The cluster metadata has no space for more consumer definitions. These consumers \
                 are not restored if all replicas of their stream lose their data",
            );
        }
    }
}
