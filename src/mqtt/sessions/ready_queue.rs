//! The sessions that may be able to send, and the timer of each session. *Hot path.*

use super::table::SessionTable;
use super::{Key, Outgoing, Session};
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_jetstream::consumer::Moment;

impl SessionTable {
    pub(crate) fn next_time(&self) -> Option<Now> {
        let (at, _) = self.due.first()?;
        Some(Now::from_duration(Duration::from_nanos(*at)))
    }

    pub(crate) fn first_due(&self, now: Now) -> Option<Key> {
        let (at, key) = self.due.first()?;
        (*at <= now.nanos()).then_some(*key)
    }

    /// Adds a session to the ready queue, if it can send.
    #[inline]
    pub(crate) fn wake(&mut self, key: Key) {
        // A connected session, or a shared subscription, whose id starts with a null byte.
        let can_send = |it: &&mut Session| it.address.is_some() || it.id.starts_with(b"\0");
        if let Some(session) = self.get_mut(key).filter(can_send)
            && !std::mem::replace(&mut session.is_ready, true)
        {
            self.ready.push_back(key);
        }
    }

    pub(crate) fn wake_with_groups(&mut self, key: Key) {
        self.wake(key);
        for shared in self.partners(key).collect::<Vec<_>>() {
            self.wake(shared);
        }
    }

    pub(crate) fn resume(&mut self, key: Key) {
        self[key].is_paused = false;
        self.wake_with_groups(key);
    }

    /// Parks a session that has nothing more to send for now: frees its buffers, and wakes its
    /// shared subscriptions.
    pub(crate) fn park(&mut self, key: Key) {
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
            for shared in self.partners(key).collect::<Vec<_>>() {
                self.wake(shared);
            }
        }
    }

    pub(crate) fn set_due(&mut self, key: Key, at: Option<u64>) {
        let before = std::mem::replace(&mut self[key].due, at.unwrap_or(0));
        if before != 0 {
            self.due.remove(&(before, key));
        }
        self.due.extend(at.map(|at| (at, key)));
    }

    pub(crate) fn schedule_expiry(&mut self, key: Key, time: Moment) {
        let date = self[key].ends().into_iter().flatten().min();
        // A deadline is at least 1, because 0 means that there is no timer.
        self.set_due(key, date.map(|date| time.when(date).nanos().max(1)));
    }

    pub(crate) fn schedule_resend(&mut self, key: Key, now: Now) {
        let session = &self[key];
        let wait = u64::from(session.terms.resend_millis) * 1_000_000;
        if session.due == 0 && wait > 0 && session.in_flight().next().is_some() {
            self.set_due(key, Some(now.nanos() + wait));
        }
    }

    pub(crate) fn remind(&mut self, key: Key) {
        if let Some(outgoing) = self[key]
            .outgoing
            .as_mut()
            .filter(|outgoing| outgoing.unsent == 0)
        {
            outgoing.unsent = outgoing.in_flight.len();
            outgoing.is_reminding = true;
            self.wake(key);
        }
    }

    pub(crate) fn note_drained(&mut self, key: Key) {
        self[key]
            .outgoing
            .iter_mut()
            .for_each(|outgoing| outgoing.awaits_drain = false);
        self.wake(key);
    }
}
