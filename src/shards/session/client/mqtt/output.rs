//! Writes packets to the outbox of an MQTT client, and pauses and resumes its deliveries. *Hot
//! path.*

use crate::session::connected_user::ConnectedUser;
use crate::session::role::Context;

#[inline]
pub(super) fn send_packet(
    user: &ConnectedUser,
    context: &mut Context<'_>,
    write: impl FnOnce(&mut Vec<u8>),
) {
    context.router.outboxes.write(user.endpoint.id.slot, write);
}

/// Ends the pause of both stored and live messages that lasts until `SUBACK` is sent.
pub(super) fn resume_after_suback(user: &ConnectedUser, context: &mut Context<'_>) {
    let slot = user.endpoint.id.slot;
    context.router.outboxes.with_window(slot, |window, _, _| {
        window.stored_pauses = window.stored_pauses.saturating_sub(1);
    });
    resume_live_deliveries(user, context);
}

/// Queues live messages (those from the router) until `resume_live_deliveries` is called.
pub(super) fn pause_live_deliveries(user: &ConnectedUser, context: &mut Context<'_>) {
    let slot = user.endpoint.id.slot;
    let outboxes = &mut context.router.outboxes;
    outboxes.with_window(slot, |window, _, _| window.live_pauses += 1);
}

pub(super) fn resume_live_deliveries(user: &ConnectedUser, context: &mut Context<'_>) {
    let slot = user.endpoint.id.slot;
    context.router.outboxes.with_window(slot, |window, _, out| {
        window.live_pauses = window.live_pauses.saturating_sub(1);
        window.send_queued(out);
    });
}
