//! Handles a client's `PUBACK`, `PUBREC` and `PUBCOMP` (MQTT 5 §4.3). *Hot path.*

use crate::call_context::Io;
use crate::core::Core;
use crate::sessions::Key;
use crate::store_protocol::records::{ConnectionEvent, Note, Sent};
use trunkline_base::clock::Now;

pub(crate) fn handle_pubrec(core: &mut Core, key: Key, id: u16, io: &mut Io<'_>) {
    if let Some(sent) = in_flight(core, key, id, io).filter(|sent| !sent.is_released) {
        core.sessions.note(key, Note::Released { id });
        finish(core, key, &sent, io.time.now);
    }
    core.notify(key, |handle| ConnectionEvent::Release { handle, id });
}

/// Handles a `PUBACK` or `PUBCOMP`, which ends a delivery.
pub(crate) fn note_done(core: &mut Core, key: Key, id: u16, io: &mut Io<'_>) {
    if let Some(sent) = in_flight(core, key, id, io) {
        core.sessions.note(key, Note::Done { id });
        finish(core, key, &sent, io.time.now);
    }
}

fn finish(core: &mut Core, key: Key, sent: &Sent, now: Now) {
    core.messages.release_delivered(sent);
    // A responsive client needs no resend yet. The resend timer is pushed back only once half of it
    // has elapsed, which is precise enough.
    let session = &core.sessions[key];
    // Half of the resend interval, in nanoseconds.
    let half = u64::from(session.terms.resend_millis) * 500_000;
    if session.due < now.nanos() + half || session.in_flight().next().is_none() {
        core.sessions.set_due(key, None);
        core.sessions.schedule_resend(key, now);
    }
    core.sessions.wake(key);
}

fn in_flight(core: &Core, key: Key, id: u16, io: &Io<'_>) -> Option<Sent> {
    let outgoing = core.sessions[key]
        .outgoing
        .as_ref()
        .filter(|it| it.sizes.contains_key(&id))?;
    let place = outgoing.in_flight.iter().position(|sent| sent.id == id)?;
    io.log.meter.count(place / 2);
    Some(outgoing.in_flight[place])
}
