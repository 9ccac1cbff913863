//! The total storage reserved by the JWTs of all loaded accounts.
//!
//! Invariant: on a single server, no JWT may raise a total above the server's capacity.

use trunkline_configuration::config::Jetstream;
use trunkline_configuration::model::JetstreamLimits;

/// Reserved bytes of memory and of file storage.
#[derive(Debug, Default)]
pub(super) struct ReservedStorage([u128; 2]);

/// An account without a limit reserves nothing.
fn bytes(limits: Option<JetstreamLimits>) -> [u128; 2] {
    let both = limits.map_or([0; 2], |limits| [limits.max_memory, limits.max_storage]);
    both.map(|limit| u128::try_from(limit).unwrap_or(0))
}

impl ReservedStorage {
    /// Updates the totals for a change in an account's limits.
    ///
    /// # Errors
    /// If the server lacks the capacity. The message states the sizes, and the `old` limits stay in
    /// effect.
    pub(super) fn change(
        &mut self,
        before: Option<JetstreamLimits>,
        now: Option<JetstreamLimits>,
        server: Option<&Jetstream>,
    ) -> Result<(), String> {
        let before = bytes(before);
        let now = bytes(now);
        let sums = [0, 1].map(|kind| self.0[kind].saturating_sub(before[kind]) + now[kind]);
        let has = server.map_or([u64::MAX; 2], |has| {
            [has.reservable_memory(), has.file_store()]
        });
        // The numbers are JetStream's error codes for insufficient memory and storage.
        for (kind, (what, code)) in [("memory", 10028), ("storage", 10047)].iter().enumerate() {
            if server.is_some() && now[kind] > before[kind] && sums[kind] > u128::from(has[kind]) {
                return Err(format!(
                    "insufficient {what} resources available ({code}): its token has {} bytes. \
                     With it the accounts have {} bytes, and the server has {}",
                    now[kind], sums[kind], has[kind]
                ));
            }
        }
        self.0 = sums;
        Ok(())
    }
}
