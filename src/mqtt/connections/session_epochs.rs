//! Orders the claims (requests of connections for a client id) of a session that spans several
//! session stores. The first store stamps each claim with an epoch (`Stamp::epoch`), and the
//! connection joins the other stores with that stamp. *Per connection.*
//!
//! Invariants
//! - The first store's epochs increase monotonically, even across restarts and leader changes.
//! - A store never grants a session to an earlier epoch, and resumes it only if
//!   `Stamp::birth_epoch`, the epoch that created the session, matches.

use crate::call_context::Io;
use crate::core::Core;
use crate::sessions::SessionKey;
use crate::store_protocol::records::{Claim, ConnectionEvent, Join, Stamp};
use trunkline_protocols::protocol::mqtt::Reason;

/// Width of the counter in an epoch. The bits above it hold the first store's run number, which
/// increases when the store stamps its first claim after a start.
const EPOCH_COUNTER_BITS: u32 = 40;

#[derive(Debug, Default)]
pub(super) struct Stamps {
    /// The epoch of the last claim that this run stamped, or 0.
    last_epoch: u64,
}

impl Stamps {
    /// Creates the stamp for a connection that acquires the session `existing`, or a new session.
    pub(super) fn new_stamp(
        &mut self,
        core: &mut Core,
        existing: Option<SessionKey>,
        claimed_at: u64,
        io: &mut Io<'_>,
    ) -> Stamp {
        let mut epoch = 0;
        if core.partition.index == 0 && core.partition.layout().is_spread() {
            if self.last_epoch == 0 {
                core.partition.state.runs += 1;
                core.partition.save(&mut io.log);
                self.last_epoch = u64::from(core.partition.state.runs) << EPOCH_COUNTER_BITS;
            }
            self.last_epoch += 1;
            epoch = self.last_epoch;
        }

        Stamp {
            birth_epoch: existing.map_or(epoch, |key| core.sessions[key].stamp.birth_epoch),
            epoch,
            claimed_at,
        }
    }
}

/// Returns the rejection for a join that this store cannot grant. `existing` is the session with
/// the claim's client id.
pub(super) fn reject_join(
    core: &Core,
    existing: Option<SessionKey>,
    claim: &Claim<'_>,
    join: &Join<'_>,
) -> Option<ConnectionEvent<'static>> {
    let handle = claim.handle;
    let session = existing.map(|key| &core.sessions[key]);
    if let Some(session) = session
        && session.token != claim.token
        && session.stamp.epoch > join.stamp.epoch
    {
        let Reason(reason) = Reason::TAKEN_OVER;
        return Some(ConnectionEvent::Dismissed { handle, reason });
    }

    let can_resume = session.is_some_and(|session| {
        let is_persistent = session.durable.is_some() && session.settings.expiry_seconds > 0;
        session.stamp.birth_epoch == join.stamp.birth_epoch
            && (is_persistent || session.token == claim.token)
    });
    (!claim.is_clean_start && !can_resume).then_some(ConnectionEvent::Missing { handle })
}
