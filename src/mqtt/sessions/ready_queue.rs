//! The sessions that may be able to send, and the timer of each session. *Hot path.*

use super::table::SessionTable;
use super::{Outgoing, Session, SessionKey};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::consumer::Moment;

impl SessionTable {
    pub(crate) fn next_deadline(&self) -> Option<MonoTime> {
        let (at, _) = self.timers.first()?;
        Some(MonoTime::from_duration(Duration::from_nanos(*at)))
    }

    pub(crate) fn first_due(&self, now: MonoTime) -> Option<SessionKey> {
        let (at, key) = self.timers.first()?;
        (*at <= now.nanos()).then_some(*key)
    }

    /// Adds a session to the ready queue, if it can send.
    #[inline]
    pub(crate) fn wake(&mut self, key: SessionKey) {
        // A connected session, or a shared subscription, whose id starts with a null byte.
        let can_send = |it: &&mut Session| it.address.is_some() || it.id.starts_with(b"\0");
        if let Some(session) = self.get_mut(key).filter(can_send)
            && !std::mem::replace(&mut session.is_ready, true)
        {
            self.ready.push_back(key);
        }
    }

    pub(crate) fn wake_with_groups(&mut self, key: SessionKey) {
        self.wake(key);
        for group_key in self.partners(key).collect::<Vec<_>>() {
            self.wake(group_key);
        }
    }

    pub(crate) fn resume(&mut self, key: SessionKey) {
        self[key].is_paused = false;
        self.wake_with_groups(key);
    }

    /// Parks a session that has nothing more to send for now: frees its buffers, and wakes its
    /// shared subscriptions.
    pub(crate) fn park(&mut self, key: SessionKey) {
        let session = &mut self[key];
        let is_empty = |outgoing: &mut Box<Outgoing>| {
            outgoing.in_flight.is_empty() && outgoing.scans.is_empty()
        };
        if session.durable.is_none() {
            session.outgoing.take_if(is_empty);
        } else if let Some(outgoing) = session
            .outgoing
            .as_mut()
            .filter(|outgoing| outgoing.in_flight.is_empty())
        {
            outgoing.in_flight.shrink_to(4);
        }
        if session.has_window() {
            for group_key in self.partners(key).collect::<Vec<_>>() {
                self.wake(group_key);
            }
        }
    }

    pub(crate) fn set_timer(&mut self, key: SessionKey, at: Option<u64>) {
        let previous = std::mem::replace(&mut self[key].timer_at, at.unwrap_or(0));
        if previous != 0 {
            self.timers.remove(&(previous, key));
        }
        self.timers.extend(at.map(|at| (at, key)));
    }

    pub(crate) fn schedule_expiry(&mut self, key: SessionKey, time: Moment) {
        let wall_time = self[key].deadlines().into_iter().flatten().min();
        // A deadline is at least 1, because 0 means that there is no timer.
        self.set_timer(
            key,
            wall_time.map(|wall_time| time.to_monotonic(wall_time).nanos().max(1)),
        );
    }

    pub(crate) fn schedule_resend(&mut self, key: SessionKey, now: MonoTime) {
        let session = &self[key];
        let delay = u64::from(session.settings.resend_millis) * 1_000_000;
        if session.timer_at == 0 && delay > 0 && session.in_flight().next().is_some() {
            self.set_timer(key, Some(now.nanos() + delay));
        }
    }

    pub(crate) fn start_resend(&mut self, key: SessionKey) {
        if let Some(outgoing) = self[key]
            .outgoing
            .as_mut()
            .filter(|outgoing| outgoing.resend_count == 0)
        {
            outgoing.resend_count = outgoing.in_flight.len();
            outgoing.is_timed_resend = true;
            self.wake(key);
        }
    }

    pub(crate) fn handle_drained(&mut self, key: SessionKey) {
        self[key]
            .outgoing
            .iter_mut()
            .for_each(|outgoing| outgoing.awaits_drain = false);
        self.wake(key);
    }
}
