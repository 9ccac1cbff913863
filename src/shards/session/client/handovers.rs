//! Holds a client's message back during a planned leadership transfer of its stream. The old leader
//! announces the transfer by subscribing to a subject in the system account. The message and all
//! later input stay buffered, which preserves their order. *Off the hot path.*

use super::Client;
use crate::session::role::Context;
use trunkline_base::subject::handovers::{self, IN_PROGRESS, WAIT_MAX};
use trunkline_routing::interest::{CacheHint, Scope};
use trunkline_routing::lanes::Pause;

const HANDOVER_POLL_MILLIS: u8 = 5;

impl Client {
    /// Whether [`Client::waits_for_leader`] must see each message.
    #[inline]
    pub(super) fn is_handover_possible(&self, context: &Context<'_>) -> bool {
        context.settings.options.cluster.is_some()
            && (self.awaits_leader_since.is_some() || is_handover_in_progress(context))
    }

    /// Returns `true` if the message to `subject` must wait for a new leader. The client is then
    /// paused, and retries the same message later.
    pub(super) fn waits_for_leader(&mut self, subject: &[u8], context: &mut Context<'_>) -> bool {
        let waiting_since = self.awaits_leader_since;
        if waiting_since.is_some_and(|waiting_since| context.now.since(waiting_since) >= WAIT_MAX) {
            // Stop waiting. Otherwise a hung server would block the client for as long as its
            // route, and so its announcement, lasts.
            if !is_handover_in_progress(context) {
                self.awaits_leader_since = None;
            }
            return false;
        }

        let accounts = &context.settings.accounts;
        let account = self.user.account();
        let prefix = handovers::prefix(accounts.name(account));
        let announcement_subject = [prefix.as_bytes(), subject].concat();
        let interest = &mut context.router.interest;
        let mut has_subscriber = |account, subject: &[u8]| {
            interest.has_recipients(
                Scope::published(account),
                subject,
                &mut CacheHint::default(),
            )
        };

        // The announcement may end before the new leader's subscription arrives on another route.
        let must_wait = has_subscriber(accounts.system(), &announcement_subject)
            || waiting_since.is_some() && !has_subscriber(account, subject);
        self.awaits_leader_since = must_wait.then(|| waiting_since.unwrap_or(context.now));
        if must_wait {
            self.pause_self(Pause::Stall(HANDOVER_POLL_MILLIS), context);
        }
        must_wait
    }
}

fn is_handover_in_progress(context: &Context<'_>) -> bool {
    let system = context.settings.accounts.system();
    let interest = &context.router.interest;
    interest.has_subscription(system, IN_PROGRESS.as_bytes(), true)
}
