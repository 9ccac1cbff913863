//! One session in several session stores: the first store stamps a claim, and the connection joins
//! the others with that stamp. *Per connection.*
//!
//! Invariants
//! - The turns of the first store rise, also across restarts and changes of its leader.
//! - A store never gives a session to an earlier turn, and resumes it only with the same birth.
//! - A store sends nothing to a connection until that has asked it to resume.

use super::layout::ids_of;
use super::records::{Addition, Claim, Grant, Join, Lag, News, Record, Stamp};
use super::session::Session;
use super::{Io, Key, SessionStore};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_protocols::protocol::mqtt::Reason;

/// A turn has the number of the first store's run above so many bits.
const TURN_BITS: u32 = 40;
/// Other members may empty the queue of a shared subscription, which wakes no session that lags.
const LAG_REVIEWED_EVERY: Duration = Duration::from_millis(250);

impl SessionStore {
    /// The answer to a join that this store cannot grant. `known` has its client id.
    pub(super) fn refuse_join(
        &self,
        known: Option<Key>,
        claim: &Claim<'_>,
        join: &Join<'_>,
    ) -> Option<News<'static>> {
        let (handle, session) = (claim.handle, known.map(|key| &self.sessions[key]));
        let can_resume = |it: &Session| {
            let lasts = it.kept.is_some() && it.terms.expiry_seconds > 0;
            it.stamp.birth == join.stamp.birth && (lasts || it.token == claim.token)
        };
        if session.is_some_and(|it| it.token != claim.token && it.stamp.turn > join.stamp.turn) {
            let Reason(reason) = Reason::TAKEN_OVER;
            Some(News::Dismissed { handle, reason })
        } else {
            let is_missing = !claim.is_clean_start && !session.is_some_and(can_resume);
            is_missing.then_some(News::Missing { handle })
        }
    }

    /// The stamp for a connection that gets the session `known`, or a new one.
    pub(super) fn new_stamp(
        &mut self,
        known: Option<Key>,
        claimed_at: u64,
        io: &mut Io<'_>,
    ) -> Stamp {
        let mut turn = 0;
        if self.place.index == 0 && self.place.layout().is_spread() {
            if self.last_turn == 0 {
                self.place.standing.runs += 1;
                self.place.save(&mut io.log);
                self.last_turn = u64::from(self.place.standing.runs) << TURN_BITS;
            }
            self.last_turn += 1;
            turn = self.last_turn;
        }
        Stamp {
            birth: known.map_or(turn, |key| self.sessions[key].stamp.birth),
            turn,
            claimed_at,
        }
    }

    pub(super) fn note_stamp(&mut self, key: Key, stamp: Stamp) {
        self.note_addition(key, &Addition::Stamped { stamp });
    }

    /// Pauses a session that a connection has just got, if there are several stores. Returns what
    /// the connection must know of it. `accepted` is a buffer.
    pub(super) fn pause<'a>(
        &mut self,
        key: Key,
        accepted: &'a mut Vec<u8>,
        now: Now,
    ) -> Option<Grant<'a>> {
        let store = self.place.layout().is_spread().then_some(self.place.index);
        let session = &mut self.sessions[key];
        (session.store, session.is_paused) = (store, store.is_some());
        store?;
        let ids = session.kept.iter().flat_map(|kept| &kept.accepted);
        ids.for_each(|id| id.write(accepted));
        let (stamp, lag) = (session.stamp, self.lag_of(key));
        if lag != Lag::None {
            self.lagging.insert(key);
            self.review_lag_at = self.review_lag_at.min(now.after(LAG_REVIEWED_EVERY));
        }
        Some(Grant {
            stamp,
            lag,
            accepted,
        })
    }

    pub(super) fn resume(&mut self, key: Key) {
        self.sessions[key].is_paused = false;
        self.wake_with_groups(key);
    }

    fn lag_of(&self, key: Key) -> Lag {
        let (session, since) = (&self.sessions[key], self.place.standing.since);
        let has_old_queue = |key: Key| {
            let kept = self.sessions[key].kept.iter();
            let mut firsts = kept.flat_map(|kept| [kept.returned.front(), kept.queue.front()]);
            firsts.any(|first| first.is_some_and(|it| *it < since))
        };
        if since == 0 {
            Lag::None
        } else if (session.in_flight()).any(|it| !ids_of(session.store).contains(&it.id)) {
            Lag::Identifiers
        } else if has_old_queue(key)
            || self.partners(key).any(has_old_queue)
            || (session.in_flight()).any(|it| it.sequence < since && !it.is_released)
        {
            Lag::Messages
        } else {
            Lag::None
        }
    }

    /// Tells a connection when it has taken all messages from before the last spreading.
    #[inline]
    pub(super) fn review_lag(&mut self, key: Key, io: &Io<'_>) {
        if !self.lagging.contains(&key) {
            return;
        }
        (io.log.meter).count(price::LOOK_UP + self.sessions[key].in_flight().count());
        if self.lag_of(key) == Lag::None {
            self.lagging.remove(&key);
            self.tell(key, |handle| News::CaughtUp { handle });
        }
    }

    #[inline]
    pub(super) fn wake_lagging(&mut self, io: &Io<'_>) {
        if self.review_lag_at > io.time.now {
            return;
        }
        io.log.meter.count(self.lagging.len() * price::NODE);
        for key in self.lagging.iter().copied().collect::<Vec<_>>() {
            self.wake(key);
        }
        self.review_lag_at = match self.lagging.is_empty() {
            true => Now::NEVER,
            false => io.time.now.after(LAG_REVIEWED_EVERY),
        };
    }
}
