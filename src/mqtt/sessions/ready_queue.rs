//! The sessions that may be able to send, and the timer of each session. *Hot path.*

use super::SessionKey;
use super::table::SessionTable;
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
        if let Some(session) = self.get_mut(key)
            && (session.address.is_some() || session.id.starts_with(b"\0"))
            && !session.is_ready
        {
            session.is_ready = true;
            self.ready.push_back(key);
        }
    }

    pub(crate) fn wake_with_groups(&mut self, key: SessionKey) {
        self.wake(key);
        self.wake_groups(key);
    }

    /// Wakes the shared subscriptions of which a session is a member.
    fn wake_groups(&mut self, key: SessionKey) {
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
        if session.durable.is_none() {
            session
                .outgoing
                .take_if(|outgoing| outgoing.in_flight.is_empty() && outgoing.scans.is_empty());
        } else if let Some(outgoing) = &mut session.outgoing
            && outgoing.in_flight.is_empty()
        {
            outgoing.in_flight.shrink_to(4);
        }

        if session.has_window() {
            self.wake_groups(key);
        }
    }

    pub(crate) fn set_timer(&mut self, key: SessionKey, at: Option<u64>) {
        let previous = std::mem::replace(&mut self[key].timer_at, at.unwrap_or(0));
        if previous != 0 {
            self.timers.remove(&(previous, key));
        }
        if let Some(at) = at {
            self.timers.insert((at, key));
        }
    }

    pub(crate) fn schedule_expiry(&mut self, key: SessionKey, time: Moment) {
        let deadlines = [self[key].will_due_at(), self[key].expires_at()];
        let first = deadlines.into_iter().flatten().min();
        // A deadline is at least 1, because 0 means that there is no timer.
        let at = first.map(|wall_time| time.to_monotonic(wall_time).nanos().max(1));
        self.set_timer(key, at);
    }

    pub(crate) fn schedule_resend(&mut self, key: SessionKey, now: MonoTime) {
        let session = &self[key];
        let delay = u64::from(session.settings.resend_millis) * 1_000_000;
        if session.timer_at == 0 && delay > 0 && session.in_flight().next().is_some() {
            self.set_timer(key, Some(now.nanos() + delay));
        }
    }

    pub(crate) fn start_resend(&mut self, key: SessionKey) {
        if let Some(outgoing) = &mut self[key].outgoing
            && outgoing.resend_count == 0
        {
            outgoing.resend_count = outgoing.in_flight.len();
            outgoing.is_timed_resend = true;
            self.wake(key);
        }
    }

    pub(crate) fn handle_drained(&mut self, key: SessionKey) {
        if let Some(outgoing) = &mut self[key].outgoing {
            outgoing.awaits_drain = false;
        }
        self.wake(key);
    }
}
