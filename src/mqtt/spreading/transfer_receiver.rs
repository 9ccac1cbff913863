//! A new session store receives its sessions, wills and retained messages. This happens when the
//! account's topics are spread (repartitioned) over more stores. *Once for each spreading.*
//!
//! Invariant: once a sender has finished, the store accepts nothing more from it.

use crate::call_context::Io;
use crate::core::Core;
use crate::publish::is_valid_topic;
use crate::sessions::{Session, SessionKey};
use crate::store_protocol::layout::StoreSet;
use crate::store_protocol::records::{
    Addition, Content, Note, Record, Report, Sibling, TransferredSession, to_bytes,
};
use crate::subscriptions::Subscriptions;
use trunkline_base::budget::cost;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// Merges a session that the store with index `from` has sent into this store's sessions.
pub(crate) fn receive_session(
    core: &mut Core,
    subscriptions: &mut Subscriptions,
    from: u8,
    transferred: &TransferredSession<'_>,
    io: &mut Io<'_>,
) {
    if !core.partition.accepts_transfer_from(from)
        || transferred.id.is_empty()
        || transferred.id.contains(&0)
    {
        return;
    }

    io.log.meter.count(cost::SESSION);
    // The stamp identifies a session's incarnation. Also match by the connection's token, because a
    // store other than the first has no stamp for a clean session that connected to it directly.
    let is_same_session = |local: &Session| {
        local.stamp.birth_epoch == transferred.stamp.birth_epoch || local.token == transferred.token
    };
    // After a crash, a later connection may have been granted by the first store only. That
    // connection never got a `CONNACK`, and the sender has yet to publish the will of the previous
    // connection. If the later session was clean, the first store has no session at all.
    let owes_will = transferred.will.is_some() && transferred.left_at.is_some();
    let owes_earlier_will = |local: &Session| {
        owes_will && transferred.token != local.token && transferred.stamp.epoch < local.stamp.epoch
    };

    // `from` is the sender's index. Sessions come from the first store (0). The other senders add
    // only wills and scans.
    let key = match core.sessions.find_by_id(transferred.id) {
        Some(key) if from > 0 && owes_earlier_will(&core.sessions[key]) => {
            set_owner(&mut core.sessions[key], transferred);
            key
        }
        Some(key) if is_same_session(&core.sessions[key]) => key,
        None if from == 0 || owes_will => create_transferred(core, subscriptions, transferred, io),
        _ => return,
    };

    let session = &mut core.sessions[key];
    if from > 0 && session.token == transferred.token && transferred.will.is_some() {
        session.will = transferred.will.as_ref().map(to_bytes);
        // The store that held the will knows whether the leave request arrived.
        if let (Some(durable), Some(at)) = (&mut session.durable, transferred.left_at) {
            durable.left_at = at;
        }
        core.sessions.save(key, &mut io.log);
    }

    // Restart each unfinished scan for retained messages, unless this store already has it.
    let mut scans = transferred.scans;
    while let Some(Addition::ScanStarted { subscription, .. }) = Addition::read(&mut scans) {
        let is_known = core.sessions[key]
            .scans()
            .any(|scan| *scan.pattern == *subscription.pattern);
        if !is_known {
            let started = Addition::ScanStarted {
                subscription,
                since: io.log.next_sequence(),
                next: 0,
            };
            core.sessions.record_addition(key, &started);
        }
    }
}

fn create_transferred(
    core: &mut Core,
    subscriptions: &mut Subscriptions,
    transferred: &TransferredSession<'_>,
    io: &mut Io<'_>,
) -> SessionKey {
    let key = core
        .sessions
        .create(transferred.id, transferred.left_at.is_some(), io);
    set_owner(&mut core.sessions[key], transferred);
    core.sessions.save(key, &mut io.log);
    subscriptions.set_subscriptions(core, key, transferred.subscriptions, io);
    key
}

/// Copies the session's current or last owning connection from the sender's state.
fn set_owner(session: &mut Session, transferred: &TransferredSession<'_>) {
    session.apply(&Note::Held {
        id: transferred.id,
        token: transferred.token,
        settings: transferred.settings,
        left_at: transferred.left_at.unwrap_or(0),
        will: transferred.will,
    });
    session.stamp = transferred.stamp;
}

/// Stores a transferred retained message regardless of limits: the spreading cannot be cancelled,
/// and the sender frees the same space.
pub(crate) fn receive_retained(core: &mut Core, from: u8, content: Content<'_>, io: &mut Io<'_>) {
    if core.partition.accepts_transfer_from(from) && is_valid_topic(content.subject) {
        core.retain(content, Envelope::read(content.headers).expiry, io);
        core.retained.transferred_until = io.log.next_sequence();
    }
}

pub(crate) fn finish_transfer(core: &mut Core, from: u8, io: &mut Io<'_>) {
    if core.partition.accepts_transfer_from(from) {
        core.partition.state.received |= 1 << from;
        core.partition.save(&mut io.log);
        send_report(core, false, io);
    }
}

pub(super) fn send_report(core: &mut Core, wants_plan: bool, io: &Io<'_>) {
    let index = core.partition.index;
    let state = core.partition.state;
    let report = Report {
        index,
        family: state.family,
        target: state.target,
        received: if index < state.count {
            StoreSet::MAX
        } else {
            state.received
        },
        wants_plan,
    };
    core.send_to_sibling(0, &Sibling::Report { report }, io);
}
