//! Holds a client's message back during a planned leadership transfer of its stream. The old leader
//! announces the transfer by subscribing to a subject in the system account. The message and all
//! later input stay buffered, which preserves their order. *Off the hot path.*

use super::Client;
use crate::session::role::Context;
use trunkline_base::subject::handovers::{self, UNDER_WAY, WAIT_MAX};
use trunkline_routing::interest::{Memo, Scope};
use trunkline_routing::lanes::Pause;

const HANDOVER_POLL_MILLIS: u8 = 5;

impl Client {
    /// Whether [`Client::waits_for_leader`] must see each message.
    #[inline]
    pub(super) fn may_meet_handover(&self, context: &Context<'_>) -> bool {
        context.settings.options.cluster.is_some()
            && (self.awaits_leader_since.is_some() || is_any_under_way(context))
    }

    /// Returns `true` if the message to `subject` must wait for a new leader. The client is then
    /// paused, and retries the same message later.
    pub(super) fn waits_for_leader(&mut self, subject: &[u8], context: &mut Context<'_>) -> bool {
        let since = self.awaits_leader_since;
        if since.is_some_and(|since| context.now.since(since) >= WAIT_MAX) {
            // Stop waiting. Otherwise a hung server would block the client for as long as its
            // route, and so its announcement, lasts.
            self.awaits_leader_since = since.filter(|_| is_any_under_way(context));
            return false;
        }
        let accounts = &context.settings.accounts;
        let account = self.user.account();
        let announced = [
            handovers::prefix(accounts.name(account)).as_bytes(),
            subject,
        ]
        .concat();
        let mut is_heard = |account, subject: &[u8]| {
            let scope = Scope::published(account);
            context
                .router
                .interest
                .is_heard(scope, subject, &mut Memo::default())
        };
        // The announcement may end before the new leader's subscription arrives on another route.
        let waits = is_heard(accounts.system(), &announced)
            || since.is_some() && !is_heard(account, subject);
        self.awaits_leader_since = waits.then(|| since.unwrap_or(context.now));
        if waits {
            self.pause_self(Pause::Stall(HANDOVER_POLL_MILLIS), context);
        }
        waits
    }
}

fn is_any_under_way(context: &Context<'_>) -> bool {
    let system = context.settings.accounts.system();
    (context.router)
        .interest
        .has_subscription(system, UNDER_WAY.as_bytes(), true)
}
