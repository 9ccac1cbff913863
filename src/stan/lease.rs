//! A leader lease that keeps a deposed leader from acting. *Hot path.*
//!
//! When a frozen server resumes, it reads the requests that queued up on its routes. Only later
//! does it learn that another server has served them. The NATS Streaming adapter therefore releases
//! no effects (its outgoing messages and other output) unless its stream's Raft group has recently
//! confirmed its leadership.

use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::stream::service::ServiceLog;
use trunkline_log::Position;

/// The lease duration: a third of the time after which a silent leader is replaced.
const LEASE_DURATION: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When the lease expires, or [`MonoTime::NEVER`] if the stream is not replicated.
    expires_at: MonoTime,
    /// Number of effects released. The first `confirmed` effects may be released even after the
    /// lease has expired.
    released: usize,
    confirmed: usize,
    pending: Option<PendingConfirmation>,
}

#[derive(Debug)]
struct PendingConfirmation {
    position: Position,
    requested_at: MonoTime,
    /// Number of effects produced before this confirmation was requested.
    effect_count: usize,
}

impl Lease {
    /// Extends the lease if a confirmation has arrived. Requests the next confirmation if effects
    /// are waiting and at most half of the lease remains. `pending_effects` is the number of
    /// unreleased effects.
    #[inline]
    pub(super) fn update(
        &mut self,
        log: &mut ServiceLog<'_>,
        now: MonoTime,
        pending_effects: usize,
    ) {
        if !log.is_replicated() {
            self.expires_at = MonoTime::NEVER;
            self.pending = None;
            return;
        }

        if self.expires_at == MonoTime::NEVER {
            self.expires_at = MonoTime::ZERO;
        }

        if let Some(confirmation) = self
            .pending
            .take_if(|pending| pending.position <= log.durable())
        {
            self.expires_at = confirmation.requested_at.after(LEASE_DURATION);
            self.confirmed = confirmation.effect_count;
        }

        if pending_effects > 0
            && self.pending.is_none()
            && self.expires_at <= now.after(LEASE_DURATION / 2)
        {
            log.confirm_leadership();
            self.pending = Some(PendingConfirmation {
                position: log.end(),
                requested_at: now,
                effect_count: self.released + pending_effects,
            });
        }
    }

    /// Whether the next effect may be released. If so, it is counted, and the caller must release
    /// it.
    #[inline]
    pub(super) fn try_release(&mut self, now: MonoTime) -> bool {
        let may_release = now < self.expires_at || self.released < self.confirmed;
        self.released += usize::from(may_release);
        may_release
    }

    pub(super) fn awaits_log(&self) -> bool {
        self.pending.is_some()
    }
}
