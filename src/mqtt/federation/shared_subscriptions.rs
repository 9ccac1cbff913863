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
//! A connected local member is always preferred, even if the members elsewhere are idle. Peer
//! messages travel in fragments of up to 4 KiB, or the sender's `max_payload` if that is less.
//! Every server on the path must accept that size.
//!
//! A message can reach one member on each of several sides if:
//!
//! - the publisher's side has no member or runs nats-server, and two other sides have members;
//! - the link denies `$MQTT.>`, and all members on the publisher's side are offline. The message
//!   then goes to a member on the other side, and is also queued for the offline members;
//! - a side with only clean members has not yet learned of another side's queue. This lasts for a
//!   moment after they subscribe, and for up to 10 s after the link is restored;
//! - the message is within about 40 bytes of `max_payload`, or matches more than 256 shared
//!   subscriptions.
//!
//! Invariant: a copy names only shared subscriptions whose queues hold the message. A peer message
//! that is lost, or that an older session store does not receive, can therefore duplicate a message
//! but never lose it.

use crate::call_context::{Io, SECOND, fits_max_payload};
use crate::core::Core;
use crate::sessions::SessionKey;
use crate::store_protocol::records::{PeerMessage, to_bytes};
use crate::store_protocol::share_header::{GROUPS_HEADER, group_hash};
use trunkline_protocols::protocol::headers;

/// Every session store subscribes to this subject, and to its own [`peer_subject`].
pub const PEERS: &str = "$MQTT.TL.peers";
/// The broadcast address, used in place of a session store id.
pub(crate) const BROADCAST: u64 = 0;
/// Maximum number of shared subscriptions named in a copy.
const NAMED_GROUPS_MAX: usize = 256;
/// Fragment size for peer messages. It is small because the `max_payload` of intermediate servers
/// is unknown.
const PART_BYTES_MAX: usize = 4 << 10;
/// Interval at which a queue is re-announced while copies arrive for it, in case a link was down.
const REANNOUNCE_INTERVAL: u64 = 10 * SECOND;

pub fn peer_subject(store_id: u64) -> String {
    format!("{PEERS}.{store_id}")
}

/// Returns the headers for a copy of the last stored message, if they must name shared
/// subscriptions.
pub(super) fn headers_with_groups(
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
    let groups = core.matched_groups.iter().take(NAMED_GROUPS_MAX);
    value.extend(groups.map(|key| group_hash(&core.sessions[*key].id)));
    let block = headers::with(block, GROUPS_HEADER, value.trim_end().as_bytes());
    fits_max_payload(&block, payload, io).then_some(block)
}

/// Called when a member connects. If it is the only connected member, peers may have messages for
/// it.
pub(crate) fn announce_first_member(core: &mut Core, group_key: SessionKey, io: &Io<'_>) {
    if core.partition.has_peers() && core.sessions.connected_members(group_key).take(2).count() == 1
    {
        core.sessions.handover_mut(group_key).query_count = 0;
        announce_queue(core, BROADCAST, group_key, true, io);
    }
}

/// Announces the queues that the last incoming copy matched, unless they were announced recently.
pub(crate) fn reannounce_queues(core: &mut Core, io: &Io<'_>) {
    for group_key in std::mem::take(&mut core.matched_groups) {
        let reannounce_at = &mut core.sessions.handover_mut(group_key).reannounce_at;
        if *reannounce_at <= io.time.now.nanos() {
            *reannounce_at = io.time.now.nanos() + REANNOUNCE_INTERVAL;
            announce_queue(core, BROADCAST, group_key, false, io);
        }
    }
}

pub(crate) fn announce_queue(
    core: &mut Core,
    to: u64,
    group_key: SessionKey,
    wants_reply: bool,
    io: &Io<'_>,
) {
    let (group, pattern) = core.sessions[group_key]
        .as_group()
        .expect("`group_key` is a shared subscription");
    let message = to_bytes(&PeerMessage::Queue {
        group,
        pattern,
        // Offers stay in order only if a single store of the account accepts them all.
        is_served: core.partition.index == 0 && core.sessions.has_connected_member(group_key),
        wants_reply,
    });
    send_to_peer(core, to, &message, io);
}

pub(crate) fn send_to_peer(core: &mut Core, to: u64, message: &[u8], io: &Io<'_>) {
    let subject = match to {
        BROADCAST => PEERS.to_owned(),
        _ => peer_subject(to),
    };
    let part_bytes = io.payload_max.min(PART_BYTES_MAX);
    let from = core.partition.peer_id();
    core.output
        .send_parts(from, &subject, message, part_bytes, io);
}
