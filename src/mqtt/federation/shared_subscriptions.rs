//! Shared subscriptions with members in several JetStreams, each of which has its own session
//! store.
//!
//! The session store that first receives a message queues it for its shared subscriptions, and
//! names them in the copy that it sends. Other session stores skip the named subscriptions. While
//! the first store has no member to deliver to, it hands the message over
//! (`shared_queue_transfer`). Session stores announce their queues to each other in
//! [`PeerMessage`]s, so that members that receive their messages without a queue start using one
//! too.
//!
//! Invariant: a copy names only shared subscriptions whose queues hold the message. A peer message
//! that is lost, or that an older session store does not receive, can therefore duplicate a message
//! but never lose it.

use crate::call_context::{Io, SECOND, fits};
use crate::core::Core;
use crate::sessions::Key;
use crate::store_protocol::records::{PeerMessage, packed};
use crate::store_protocol::share_header::{GROUPS, mark_of};
use trunkline_protocols::protocol::headers;

/// Every session store subscribes to this subject, and to its own [`peer_subject`].
pub const PEERS: &str = "$MQTT.TL.peers";
/// The broadcast address, used in place of a session store id.
pub(crate) const ALL: u64 = 0;
/// Maximum number of shared subscriptions named in a copy.
const NAMED_MAX: usize = 256;
/// Fragment size for peer messages. It is small because the `max_payload` of intermediate servers
/// is unknown.
const PART_BYTES_MAX: usize = 4 << 10;
/// Interval at which a queue is re-announced while copies arrive for it, in case a link was down.
const REMINDER_PAUSE: u64 = 10 * SECOND;

pub fn peer_subject(store_id: u64) -> String {
    format!("{PEERS}.{store_id}")
}

/// Returns the headers for a copy of the last stored message, if they must name shared
/// subscriptions.
pub(super) fn name_groups(
    core: &Core,
    block: &[u8],
    payload: &[u8],
    io: &Io<'_>,
) -> Option<Vec<u8>> {
    if core.matched_groups.is_empty() {
        return None;
    }
    // The leading minus sign tells the other stores to skip the listed subscriptions.
    let mut value = String::from("-");
    let named = core.matched_groups.iter().take(NAMED_MAX);
    value.extend(named.map(|key| mark_of(&core.sessions[*key].id)));
    let block = headers::with(block, GROUPS, value.trim_end().as_bytes());
    fits(&block, payload, io).then_some(block)
}

/// Called when a member connects. If it is the only connected member, peers may have messages for
/// it.
pub(crate) fn greet_peers(core: &mut Core, shared: Key, io: &Io<'_>) {
    if core.partition.has_peers() && core.sessions.connected_members(shared).take(2).count() == 1 {
        core.sessions.handover(shared).questions = 0;
        announce_queue(core, ALL, shared, true, io);
    }
}

/// Announces the queues that the last incoming copy matched, unless they were announced recently.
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
    let (group, pattern) = core.sessions[shared].as_group().expect("`group_key` is a shared subscription");
    let message = packed(&PeerMessage::Queue {
        group,
        pattern,
        // Offers stay in order only if a single store of the account accepts them all.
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
    core.output
        .send_parts(core.partition.peer_id(), &subject, message, part_bytes, io);
}
