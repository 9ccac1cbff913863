//! Shared subscriptions that have members in several JetStreams, each with a session store of its
//! own.
//!
//! The session store that takes a message first queues it for its shared subscriptions, and names
//! these in its copy. Other session stores leave them out. While it has no member to give the
//! message to, it hands it over (`shared_queue_transfer`). Session stores tell each other of their
//! queues in [`PeerMessage`]s, so that unqueued members join a queue too.
//!
//! Invariant: a copy names only those shared subscriptions whose queues have the message. So a peer
//! message that is lost, or that an older session store does not hear, can repeat a message but not
//! lose it.

use crate::call_context::{Io, SECOND, fits};
use crate::core::Core;
use crate::sessions::Key;
use crate::store_protocol::records::{PeerMessage, packed};
use crate::store_protocol::share_header::{GROUPS, mark_of};
use trunkline_protocols::protocol::headers;

/// All session stores listen to this subject, and each to its own [`peer_subject`].
pub const PEERS: &str = "$MQTT.TL.peers";
/// In place of the id of a session store.
pub(crate) const ALL: u64 = 0;
/// A copy names at most so many shared subscriptions.
const NAMED_MAX: usize = 256;
/// A session store does not know the `max_payload` of the servers on the way, so its parts are
/// small.
const PART_BYTES_MAX: usize = 4 << 10;
/// While copies come for a queue, the others hear of it this often. A link may have been down.
const REMINDER_PAUSE: u64 = 10 * SECOND;

pub fn peer_subject(store_id: u64) -> String {
    format!("{PEERS}.{store_id}")
}

/// The headers for the copy of the message that was stored last, if they must name anything.
pub(super) fn name_groups(
    core: &Core,
    block: &[u8],
    payload: &[u8],
    io: &Io<'_>,
) -> Option<Vec<u8>> {
    if core.matched_groups.is_empty() {
        return None;
    }
    let mut value = String::from("-");
    let named = core.matched_groups.iter().take(NAMED_MAX);
    value.extend(named.map(|key| mark_of(&core.sessions[*key].id)));
    let block = headers::with(block, GROUPS, value.trim_end().as_bytes());
    fits(&block, payload, io).then_some(block)
}

/// A member has come. If it is the only one that is connected, others may have messages for it.
pub(crate) fn greet_peers(core: &mut Core, shared: Key, io: &Io<'_>) {
    if core.partition.has_peers() && core.sessions.connected_members(shared).take(2).count() == 1 {
        core.sessions.handover(shared).questions = 0;
        announce_queue(core, ALL, shared, true, io);
    }
}

/// Tells of the queues that the last copy has matched, unless that was done lately.
pub(crate) fn remind_peers(core: &mut Core, io: &Io<'_>) {
    for shared in std::mem::take(&mut core.matched_groups) {
        let remind_at = &mut core.sessions.handover(shared).remind_at;
        if *remind_at <= io.time.now.nanos() {
            *remind_at = io.time.now.nanos() + REMINDER_PAUSE;
            announce_queue(core, ALL, shared, false, io);
        }
    }
}

pub(crate) fn announce_queue(
    core: &mut Core,
    to: u64,
    shared: Key,
    wants_answer: bool,
    io: &Io<'_>,
) {
    let (group, pattern) = core.sessions[shared].as_group().expect("it is shared");
    let message = packed(&PeerMessage::Queue {
        group,
        pattern,
        // Offers keep their order if one store of an account takes them all.
        is_served: core.partition.index == 0 && core.sessions.is_served(shared),
        wants_answer,
    });
    send_to_peer(core, to, &message, io);
}

pub(crate) fn send_to_peer(core: &mut Core, to: u64, message: &[u8], io: &Io<'_>) {
    let subject = match to {
        ALL => PEERS.to_owned(),
        _ => peer_subject(to),
    };
    let part_bytes = io.payload_max.min(PART_BYTES_MAX);
    core.output.send_parts(
        (core.partition.peer_id(), &subject),
        message,
        part_bytes,
        io,
    );
}
