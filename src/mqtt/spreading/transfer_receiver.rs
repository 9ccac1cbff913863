//! A new session store takes its sessions, wills and retained messages. *Once for each spreading.*
//!
//! Invariant: a store takes nothing more from a sender that has finished once.

use crate::core::Core;
use crate::io::Io;
use crate::sessions::{Key, Session};
use crate::subscriptions::Subscriptions;
use crate::wire::layout::Stores;
use crate::wire::records::{Addition, Content, Heir, Note, Record, Report, Sibling, packed};
use trunkline_base::budget::price;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

pub(crate) fn take_session(
    core: &mut Core,
    subscriptions: &mut Subscriptions,
    from: u8,
    heir: &Heir<'_>,
    io: &mut Io<'_>,
) {
    if !core.partition.takes_transfer_from(from) || heir.id.is_empty() || heir.id.contains(&0) {
        return;
    }
    io.log.meter.count(price::SESSION);
    // A further store has no stamp of a clean session that has claimed its id there itself.
    let is_it = |own: &Session| own.stamp.birth == heir.stamp.birth || own.token == heir.token;
    let key = match core.sessions.with_id(heir.id) {
        Some(key) if is_it(&core.sessions[key]) => key,
        None if from == 0 => begin_transferred(core, subscriptions, heir, io),
        _ => return,
    };
    let session = &mut core.sessions[key];
    if from > 0 && session.token == heir.token && heir.will.is_some() {
        session.will = heir.will.as_ref().map(packed);
        // The store of the will knows whether the farewell has come.
        if let (Some(kept), Some(at)) = (&mut session.kept, heir.left_at) {
            kept.left_at = at;
        }
        core.sessions.save(key, &mut io.log);
    }
    let mut walks = heir.walks;
    while let Some(Addition::WalkBegun { subscription, .. }) = Addition::read(&mut walks) {
        let mut begun = core.sessions[key].flow.iter().flat_map(|flow| &flow.walks);
        if !begun.any(|walk| *walk.pattern == *subscription.pattern) {
            let (since, next) = (io.log.next_sequence(), 0);
            core.sessions.note_addition(
                key,
                &Addition::WalkBegun {
                    subscription,
                    since,
                    next,
                },
            );
        }
    }
}

fn begin_transferred(
    core: &mut Core,
    subscriptions: &mut Subscriptions,
    heir: &Heir<'_>,
    io: &mut Io<'_>,
) -> Key {
    let key = core.sessions.begin(heir.id, heir.left_at.is_some(), io);
    let session = &mut core.sessions[key];
    session.apply(&Note::Held {
        id: heir.id,
        token: heir.token,
        terms: heir.terms,
        left_at: heir.left_at.unwrap_or(0),
        will: heir.will,
    });
    session.stamp = heir.stamp;
    core.sessions.save(key, &mut io.log);
    subscriptions.set_subscriptions(core, key, heir.subscriptions, io);
    key
}

/// No limit refuses it: the spreading cannot be called off, and the giver frees the same room.
pub(crate) fn take_retained(core: &mut Core, from: u8, content: Content<'_>, io: &mut Io<'_>) {
    let is_valid = Subject::new(content.subject).is_some() && !has_white_space(content.subject);
    if core.partition.takes_transfer_from(from) && is_valid {
        core.retained.retain(
            &mut core.messages,
            content,
            Envelope::read(content.headers).expiry,
            io,
        );
        core.retained.given_until = io.log.next_sequence();
    }
}

pub(crate) fn finish_transfer(core: &mut Core, from: u8, io: &mut Io<'_>) {
    if core.partition.takes_transfer_from(from) {
        core.partition.standing.received |= 1 << from;
        core.partition.save(&mut io.log);
        send_report(core, false, io);
    }
}

pub(super) fn send_report(core: &mut Core, wants_plan: bool, io: &Io<'_>) {
    let (index, standing) = (core.partition.index, core.partition.standing);
    let report = Report {
        index,
        family: standing.family,
        target: standing.target,
        received: match index < standing.count {
            true => Stores::MAX,
            false => standing.received,
        },
        wants_plan,
    };
    core.send_to_sibling(0, &Sibling::Report { report }, io);
}
