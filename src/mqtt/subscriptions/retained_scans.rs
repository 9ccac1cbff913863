//! Begins and ends the scans for the retained messages of new subscriptions. *Per subscription.*

use crate::core::Core;
use crate::io::Io;
use crate::sessions::retained_scan::Walk;
use crate::sessions::{Key, Subscribed};
use crate::wire::records::{Addition, News, Subscription};

/// Begins a walk. It replaces those for the same pattern that an earlier connection has left.
pub(super) fn begin_walk(core: &mut Core, key: Key, subscription: Subscription<'_>, io: &Io<'_>) {
    let (session, since) = (&mut core.sessions[key], io.log.next_sequence());
    let is_persistent = session.kept.is_some() && session.terms.expiry_seconds > 0;
    let walks = &mut session.flow.get_or_insert_default().walks;
    let inherited = walks.iter().take_while(|walk| walk.is_inherited);
    let inherited = inherited.inspect(|_| io.log.meter.count(1));
    let pattern = subscription.pattern;
    let replaced = inherited.filter(|walk| *walk.pattern == *pattern).count();
    if is_persistent && Subscribed::of(&subscription, since).options.qos() > 0 {
        let begun = Addition::WalkBegun {
            subscription,
            since,
            next: 0,
        };
        core.sessions.note_addition(key, &begun);
    } else {
        walks.push_back(Walk::new(&subscription, since, None));
    }
    for _ in 0..replaced {
        core.sessions
            .note_addition(key, &Addition::WalkEnded { pattern });
        core.notify(key, |handle| News::Walked { handle });
    }
    core.sessions.wake(key);
}

/// Ends the first walk of a session.
pub(crate) fn end_walk(core: &mut Core, key: Key) {
    let walks = &mut core.sessions[key].flow.get_or_insert_default().walks;
    match walks.front().filter(|walk| walk.next.is_some()) {
        Some(walk) => {
            let pattern = walk.pattern.clone();
            core.sessions
                .note_addition(key, &Addition::WalkEnded { pattern: &pattern });
        }
        None => drop(walks.pop_front()),
    }
    core.notify(key, |handle| News::Walked { handle });
}
