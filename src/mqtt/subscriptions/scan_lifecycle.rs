//! Starts and ends the scans for the retained messages of new subscriptions. *Per subscription.*

use crate::call_context::Io;
use crate::core::Core;
use crate::sessions::retained_scan::RetainedScan;
use crate::sessions::{SessionKey, Subscribed};
use crate::store_protocol::records::{Addition, ConnectionEvent, Subscription};

/// Starts a scan, replacing any scans for the same pattern that an earlier connection left.
pub(super) fn start_scan(
    core: &mut Core,
    key: SessionKey,
    subscription: Subscription<'_>,
    io: &Io<'_>,
) {
    let session = &mut core.sessions[key];
    let since = io.log.next_sequence();
    let is_persistent = session.durable.is_some() && session.settings.expiry_seconds > 0;
    let qos = Subscribed::from_subscription(&subscription, since)
        .options
        .qos();
    let pattern = subscription.pattern;

    // The inherited scans come first.
    let scans = &mut session.outgoing.get_or_insert_default().scans;
    let mut replaced_count = 0;
    for scan in scans.iter().take_while(|scan| scan.is_inherited) {
        io.log.meter.count(1);
        replaced_count += usize::from(*scan.pattern == *pattern);
    }

    if is_persistent && qos > 0 {
        let record = Addition::ScanStarted {
            subscription,
            since,
            next: 0,
        };
        core.sessions.record_addition(key, &record);
    } else {
        scans.push_back(RetainedScan::new(&subscription, since, None));
    }

    for _ in 0..replaced_count {
        core.sessions
            .record_addition(key, &Addition::ScanEnded { pattern });
        core.notify(key, |handle| ConnectionEvent::Scanned { handle });
    }
    core.sessions.wake(key);
}

/// Ends the oldest scan of a session.
pub(crate) fn end_scan(core: &mut Core, key: SessionKey) {
    let scans = &mut core.sessions[key].outgoing.get_or_insert_default().scans;
    // Only a scan that is recorded in the log has a `next`.
    match scans.front().filter(|scan| scan.next.is_some()) {
        Some(scan) => {
            let pattern = scan.pattern.clone();
            core.sessions
                .record_addition(key, &Addition::ScanEnded { pattern: &pattern });
        }
        None => drop(scans.pop_front()),
    }

    core.notify(key, |handle| ConnectionEvent::Scanned { handle });
}
