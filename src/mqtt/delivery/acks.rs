//! Handles a client's `PUBACK`, `PUBREC` and `PUBCOMP` (MQTT 5 §4.3). *Hot path.*

use crate::call_context::Io;
use crate::core::Core;
use crate::sessions::SessionKey;
use crate::store_protocol::records::{ConnectionEvent, Note, Sent};
use trunkline_base::clock::MonoTime;

pub(crate) fn handle_pubrec(core: &mut Core, key: SessionKey, id: u16, io: &mut Io<'_>) {
    if let Some(sent) = find_in_flight(core, key, id, io).filter(|sent| !sent.is_released) {
        core.sessions.record(key, Note::Released { id });
        release_acked(core, key, &sent, io.time.now);
    }
    core.notify(key, |handle| ConnectionEvent::Release { handle, id });
}

/// Handles a `PUBACK` or `PUBCOMP`, which ends a delivery.
pub(crate) fn complete_delivery(core: &mut Core, key: SessionKey, id: u16, io: &mut Io<'_>) {
    if let Some(sent) = find_in_flight(core, key, id, io) {
        core.sessions.record(key, Note::Done { id });
        release_acked(core, key, &sent, io.time.now);
    }
}

fn release_acked(core: &mut Core, key: SessionKey, sent: &Sent, now: MonoTime) {
    core.messages.release_delivered(sent);

    // A responsive client needs no resend yet. The resend timer is pushed back only once half of it
    // has elapsed, which is precise enough.
    let session = &core.sessions[key];
    // Half of the resend interval, in nanoseconds.
    let half_interval = u64::from(session.settings.resend_millis) * 500_000;
    if session.timer_at < now.nanos() + half_interval || session.in_flight().next().is_none() {
        core.sessions.set_timer(key, None);
        core.sessions.schedule_resend(key, now);
    }
    core.sessions.wake(key);
}

fn find_in_flight(core: &Core, key: SessionKey, id: u16, io: &Io<'_>) -> Option<Sent> {
    let outgoing = core.sessions[key].outgoing.as_ref()?;
    if !outgoing.sizes.contains_key(&id) {
        return None;
    }

    let index = outgoing.in_flight.iter().position(|sent| sent.id == id)?;
    io.log.meter.count(index / 2);
    Some(outgoing.in_flight[index])
}
