//! The *intake* tracks whether a session handles its peer's input, and if not, what it is waiting
//! for. A host and the coordinator have one too, for the messages in their sinks.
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
use trunkline_base::clock::MonoTime;

#[derive(Debug, Default)]
pub struct Intake {
    state: IntakeState,
    /// Whether the session is in the shard's queue of sessions that are behind.
    is_queued: bool,
    /// Set if the peer hung up while the session was not open. Its earlier input is still handled.
    hangup_reason: Option<CloseReason>,
    /// Whether a stream requested the current pause, rather than a slow subscriber.
    is_throttled: bool,
    pause_count: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum IntakeState {
    #[default]
    Open,
    /// A slow receiver of the session's messages requested a pause.
    Paused { until: MonoTime },
    /// The session has more work than the shard's work budget allowed in this pass of its event
    /// loop.
    Behind,
    /// The credentials are being checked.
    Checking,
    /// A JetStream lookup is in flight, to authorize the next message.
    AwaitingLookup,
}

impl Intake {
    #[inline]
    pub fn is_open(&self) -> bool {
        matches!(self.state, IntakeState::Open)
    }

    /// Whether the session only lacks budget to continue.
    pub fn is_behind(&self) -> bool {
        self.state == IntakeState::Behind
    }

    /// Whether the session is waiting for a credentials check.
    pub fn is_checking(&self) -> bool {
        self.state == IntakeState::Checking
    }

    /// When the current pause ends, if the session is paused.
    pub fn paused_until(&self) -> Option<MonoTime> {
        match self.state {
            IntakeState::Paused { until } => Some(until),
            IntakeState::Open
            | IntakeState::Behind
            | IntakeState::Checking
            | IntakeState::AwaitingLookup => None,
        }
    }

    /// How often the session has been paused.
    pub fn pause_count(&self) -> u64 {
        self.pause_count
    }

    /// Starts a pause, unless the session is already paused or waiting for a check. Returns whether
    /// it did.
    pub fn pause(&mut self, until: MonoTime) -> bool {
        let may_pause = matches!(self.state, IntakeState::Open | IntakeState::Behind);
        if may_pause {
            self.state = IntakeState::Paused { until };
            self.pause_count += 1;
        }
        may_pause
    }

    /// Extends the current pause to `until`. Returns whether there was a pause that would have
    /// ended earlier.
    pub fn extend_pause(&mut self, until: MonoTime) -> bool {
        let ends_earlier = self.paused_until().is_some_and(|end| end < until);
        if ends_earlier {
            self.state = IntakeState::Paused { until };
        }
        ends_earlier
    }

    /// Turns the current pause into a stream's throttle, which other receivers cannot end.
    pub fn mark_throttled(&mut self) {
        self.is_throttled = self.paused_until().is_some();
    }

    /// Whether a stream requested the current pause.
    pub fn is_throttled(&self) -> bool {
        self.is_throttled
    }

    /// Records that the session has work left, so that the shard resumes it later.
    pub fn fall_behind(&mut self) {
        if self.is_open() {
            self.state = IntakeState::Behind;
        }
    }

    /// Closes the intake for a credentials check.
    pub fn start_check(&mut self) {
        self.state = IntakeState::Checking;
    }

    /// Ends a credentials check or a lookup. The input received in the meantime is still buffered.
    pub fn end_check(&mut self) {
        self.state = IntakeState::Behind;
    }

    /// Closes the intake until JetStream has responded to a lookup for the next message.
    pub fn start_lookup(&mut self) {
        self.state = IntakeState::AwaitingLookup;
    }

    pub fn is_awaiting_lookup(&self) -> bool {
        self.state == IntakeState::AwaitingLookup
    }

    /// Reopens a session that is paused or behind. Returns whether it did.
    pub fn resume(&mut self) -> bool {
        let can_resume = matches!(self.state, IntakeState::Paused { .. } | IntakeState::Behind);
        if can_resume {
            self.state = IntakeState::Open;
            self.is_throttled = false;
        }
        can_resume
    }

    /// Records that the peer hung up. Returns whether the session must handle earlier input before
    /// it ends.
    pub fn hang_up(&mut self, reason: CloseReason) -> bool {
        if !self.is_open() {
            self.hangup_reason = Some(reason);
        }
        !self.is_open()
    }

    /// The close reason, if the peer hung up and the session has now handled all its input.
    pub fn hangup_reason(&self) -> Option<CloseReason> {
        if self.is_open() {
            self.hangup_reason
        } else {
            None
        }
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
