//! The storage that the tokens of all loaded accounts promise together.
//!
//! Invariant: on a single server, no token adds to a sum that is then more than the server has.

use trunkline_configuration::config::Jetstream;
use trunkline_configuration::model::JetstreamLimits;

/// Bytes of memory, and bytes of files.
#[derive(Debug, Default)]
pub(super) struct Promised([u128; 2]);

/// An account without a limit is promised nothing.
fn bytes(limits: Option<JetstreamLimits>) -> [u128; 2] {
    let both = limits.map_or([0; 2], |limits| [limits.max_memory, limits.max_storage]);
    both.map(|limit| u128::try_from(limit).unwrap_or(0))
}

impl Promised {
    /// The limits of an account change.
    ///
    /// # Errors
    /// If the server does not have as much, with the numbers. Then the limits `before` still count.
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
            [has.promisable_memory(), has.file_store()]
        });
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
