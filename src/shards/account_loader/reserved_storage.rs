//! The total storage reserved by the JWTs of all loaded accounts.
//!
//! An account whose limits would exceed the server's keeps its previous ones, or stays without
//! JetStream, until its next JWT or a reload.
//!
//! Invariant: on a single server, no JWT may raise a total above the server's capacity.

use trunkline_configuration::config::Jetstream;
use trunkline_configuration::model::JetstreamLimits;

/// Reserved bytes of memory and of file storage.
#[derive(Debug, Default)]
pub(super) struct ReservedStorage([u128; 2]);

/// An account without a limit reserves nothing.
fn reserved_bytes(limits: Option<JetstreamLimits>) -> [u128; 2] {
    let max_bytes = limits.map_or([0; 2], |limits| [limits.max_memory, limits.max_storage]);
    max_bytes.map(|limit| u128::try_from(limit).unwrap_or(0))
}

impl ReservedStorage {
    /// Updates the totals for a change in an account's limits.
    ///
    /// # Errors
    /// If the server lacks the capacity. The message states the sizes, and the `old` limits stay in
    /// effect.
    pub(super) fn update(
        &mut self,
        old: Option<JetstreamLimits>,
        new: Option<JetstreamLimits>,
        server: Option<&Jetstream>,
    ) -> Result<(), String> {
        let old = reserved_bytes(old);
        let new = reserved_bytes(new);
        let totals = [0, 1].map(|kind| self.0[kind].saturating_sub(old[kind]) + new[kind]);
        let capacity = server.map_or([u64::MAX; 2], |capacity| {
            [capacity.reservable_memory(), capacity.file_store_limit()]
        });

        // The numbers are JetStream's error codes for insufficient memory and storage.
        for (kind, (resource, code)) in [("memory", 10028), ("storage", 10047)].iter().enumerate() {
            if server.is_some()
                && new[kind] > old[kind]
                && totals[kind] > u128::from(capacity[kind])
            {
                return Err(format!(
                    "insufficient {resource} resources available ({code}): its token has {} bytes. \
                     With it the accounts have {} bytes, and the server has {}",
                    new[kind], totals[kind], capacity[kind]
                ));
            }
        }

        self.0 = totals;
        Ok(())
    }
}
