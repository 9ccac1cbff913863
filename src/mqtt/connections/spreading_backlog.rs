//! Tracks sessions that still have messages from before the last *spreading*, the redistribution of
//! topics over more stores. *Per connection.*
//!
//! Such a session is *lagging*. The topics of its old messages may now belong to another store. To
//! preserve the order within each topic, a connection receives these messages before it lets the
//! other stores send.
//!
//! Invariant: with several stores, a store sends nothing to a connection until the connection asks
//! it to.

use crate::call_context::Io;
use crate::core::Core;
use crate::sessions::SessionKey;
use crate::store_protocol::layout::packet_id_range;
use crate::store_protocol::records::{ConnectionEvent, Grant, Lag, Record, Sent};
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;

/// Polling interval for lagging sessions. Other members may drain a shared subscription's queue
/// without waking the lagging session.
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct LaggingSessions {
    pub(super) keys: BTreeSet<SessionKey>,
    pub(crate) poll_at: MonoTime,
}

impl Default for LaggingSessions {
    fn default() -> LaggingSessions {
        LaggingSessions {
            keys: BTreeSet::new(),
            poll_at: MonoTime::NEVER,
        }
    }
}

impl LaggingSessions {
    /// Pauses a session that a connection has just acquired, if there are several stores. Returns
    /// the grant details for the connection. `accepted` is a scratch buffer.
    pub(super) fn pause<'a>(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        accepted: &'a mut Vec<u8>,
        now: MonoTime,
    ) -> Option<Grant<'a>> {
        let is_spread = core.partition.layout().is_spread();
        let session = &mut core.sessions[key];
        session.store = is_spread.then_some(core.partition.index);
        session.is_paused = is_spread;
        if !is_spread {
            return None;
        }

        for id in session.durable.iter().flat_map(|durable| &durable.accepted) {
            id.write(accepted);
        }
        let stamp = session.stamp;

        let lag = lag_of(core, key);
        if lag != Lag::None {
            self.keys.insert(key);
            self.poll_at = self.poll_at.min(now.after(LAG_POLL_INTERVAL));
        }
        Some(Grant {
            stamp,
            lag,
            accepted,
        })
    }

    /// Notifies the connection once it has received all messages from before the last spreading.
    #[inline]
    pub(crate) fn check_caught_up(&mut self, core: &mut Core, key: SessionKey, io: &Io<'_>) {
        if !self.keys.contains(&key) {
            return;
        }

        (io.log.meter).count(cost::LOOKUP + core.sessions[key].in_flight().count());
        if lag_of(core, key) == Lag::None {
            self.keys.remove(&key);
            core.notify(key, |handle| ConnectionEvent::CaughtUp { handle });
        }
    }

    #[inline]
    pub(crate) fn wake_all(&mut self, core: &mut Core, io: &Io<'_>) {
        if self.poll_at > io.time.now {
            return;
        }

        io.log.meter.count(self.keys.len() * cost::NODE);
        for key in &self.keys {
            core.sessions.wake(*key);
        }
        self.poll_at = if self.keys.is_empty() {
            MonoTime::NEVER
        } else {
            io.time.now.after(LAG_POLL_INTERVAL)
        };
    }
}

/// What a session still has from before the last spreading: packet identifiers outside this store's
/// range, or messages.
fn lag_of(core: &Core, key: SessionKey) -> Lag {
    let session = &core.sessions[key];
    let spread_seq = core.partition.state.since;
    let has_old_queue = |key: SessionKey| {
        let durable = core.sessions[key].durable.iter();
        let mut heads =
            durable.flat_map(|durable| [durable.returned.front(), durable.queue.front()]);
        heads.any(|first| first.is_some_and(|sequence| *sequence < spread_seq))
    };

    let ids = packet_id_range(session.store);
    let is_old = |sent: &Sent| sent.sequence < spread_seq && !sent.is_released;

    if spread_seq == 0 {
        Lag::None
    } else if session.in_flight().any(|sent| !ids.contains(&sent.id)) {
        Lag::Identifiers
    } else if has_old_queue(key)
        || core.sessions.partners(key).any(has_old_queue)
        || session.in_flight().any(is_old)
    {
        Lag::Messages
    } else {
        Lag::None
    }
}
