//! The *intake* tracks whether a session handles its peer's input, and if not, what it is waiting
//! for.
//!
//! A session that is not open buffers any further input, and handles it when it is resumed
//! ([`Role::resume`]).
//!
//! ```text
//! Open           ──fall_behind────► Behind
//! Open, Behind   ──pause──────────► Paused
//! Behind, Paused ──resume─────────► Open
//! any state      ──start_check────► Checking  ──end_check──► Behind
//! any state      ──start_lookup───► AwaitingLookup ──end_check──► Behind
//! ```
//!
//! [`Role::resume`]: super::role::Role::resume

use super::close::CloseReason;
use trunkline_base::clock::Now;

#[derive(Debug, Default)]
pub struct Intake {
    state: State,
    /// Whether the session is in the shard's queue of sessions that are behind.
    is_queued: bool,
    /// Set if the peer hung up while the session was not open. Its earlier input is still handled.
    hung_up: Option<CloseReason>,
    /// Whether a stream requested the current pause, rather than a slow subscriber.
    is_held: bool,
    pauses: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    /// A slow receiver of the session's messages requested a pause.
    Paused { until: Now },
    /// The session has more work than the shard's work budget allowed in this pass of its event
    /// loop.
    Behind,
    /// The credentials are being checked.
    Checking,
    /// A JetStream lookup is in flight, to authorize the next message.
    Inquiring,
}

impl Intake {
    #[inline]
    pub fn is_open(&self) -> bool {
        matches!(self.state, State::Open)
    }

    /// Whether the session only lacks budget to continue.
    pub fn is_behind(&self) -> bool {
        self.state == State::Behind
    }

    /// Whether the session is waiting for a credentials check.
    pub fn is_checking(&self) -> bool {
        self.state == State::Checking
    }

    /// When the current pause ends, if the session is paused.
    pub fn paused_until(&self) -> Option<Now> {
        match self.state {
            State::Paused { until } => Some(until),
            State::Open | State::Behind | State::Checking | State::Inquiring => None,
        }
    }

    /// How often the session has been paused.
    pub fn pauses(&self) -> u64 {
        self.pauses
    }

    /// Starts a pause, unless the session is already paused or waiting for a check. Returns whether
    /// it did.
    pub fn pause(&mut self, until: Now) -> bool {
        let may_pause = matches!(self.state, State::Open | State::Behind);
        if may_pause {
            self.state = State::Paused { until };
            self.pauses += 1;
        }
        may_pause
    }

    /// Extends the current pause to `until`. Returns whether there was a pause that would have
    /// ended earlier.
    pub fn prolong_pause(&mut self, until: Now) -> bool {
        let ends_earlier = self.paused_until().is_some_and(|end| end < until);
        if ends_earlier {
            self.state = State::Paused { until };
        }
        ends_earlier
    }

    /// Turns the current pause into a stream's throttle, which other receivers cannot end.
    pub fn hold(&mut self) {
        self.is_held = self.paused_until().is_some();
    }

    /// Whether a stream requested the current pause.
    pub fn is_held(&self) -> bool {
        self.is_held
    }

    /// Records that the session has work left, so that the shard resumes it later.
    pub fn fall_behind(&mut self) {
        if self.is_open() {
            self.state = State::Behind;
        }
    }

    /// Closes the intake for a credentials check.
    pub fn begin_check(&mut self) {
        self.state = State::Checking;
    }

    /// Ends a credentials check or a lookup. The input received in the meantime is still buffered.
    pub fn end_check(&mut self) {
        self.state = State::Behind;
    }

    /// Closes the intake until JetStream has responded to a lookup for the next message.
    pub fn begin_inquiry(&mut self) {
        self.state = State::Inquiring;
    }

    pub fn is_inquiring(&self) -> bool {
        self.state == State::Inquiring
    }

    /// Reopens a session that is paused or behind. Returns whether it did.
    pub fn resume(&mut self) -> bool {
        let can_go_on = matches!(self.state, State::Paused { .. } | State::Behind);
        if can_go_on {
            self.state = State::Open;
            self.is_held = false;
        }
        can_go_on
    }

    /// Records that the peer hung up. Returns whether the session must handle earlier input before
    /// it ends.
    pub fn hang_up(&mut self, reason: CloseReason) -> bool {
        if !self.is_open() {
            self.hung_up = Some(reason);
        }
        !self.is_open()
    }

    /// The close reason, if the peer hung up and the session has now handled all its input.
    pub fn hung_up(&self) -> Option<CloseReason> {
        self.hung_up.filter(|_| self.is_open())
    }

    /// Marks the session as queued by the shard. Returns `false` if it already was.
    pub fn enqueue(&mut self) -> bool {
        !std::mem::replace(&mut self.is_queued, true)
    }

    /// Marks the session as no longer queued.
    pub fn dequeue(&mut self) {
        self.is_queued = false;
    }
}
