//! Whether a session takes in what its peer sends, and if not, what it waits for.
//!
//! A session that is not open keeps the bytes that still come, and handles them when it is resumed
//! ([`Role::resume`]).
//!
//! [`Role::resume`]: super::role::Role::resume

use super::close::CloseReason;
use trunkline_base::clock::Now;

#[derive(Debug, Default)]
pub struct Intake {
    state: State,
    /// It is in the shard's queue of sessions that are behind.
    is_queued: bool,
    /// The peer has hung up while the session was not open. What it had sent before still counts.
    hung_up: Option<CloseReason>,
    /// A stream has asked for the present pause.
    is_held: bool,
    pauses: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    /// A consumer of its messages has asked for a pause.
    Paused { until: Now },
    /// It has more to do than the budget of a turn allowed.
    Behind,
    /// Its credentials are being checked.
    Checking,
    /// JetStream is being asked what the grants need to know for the next message.
    Inquiring,
}

impl Intake {
    #[inline]
    pub fn is_open(&self) -> bool {
        matches!(self.state, State::Open)
    }

    /// Whether the session could go on if it had a budget.
    pub fn is_behind(&self) -> bool {
        self.state == State::Behind
    }

    /// Whether it waits for a check of its credentials.
    pub fn is_checking(&self) -> bool {
        self.state == State::Checking
    }

    /// When the pause ends that a consumer has asked for.
    pub fn paused_until(&self) -> Option<Now> {
        match self.state {
            State::Paused { until } => Some(until),
            State::Open | State::Behind | State::Checking | State::Inquiring => None,
        }
    }

    /// How often a consumer has paused it.
    pub fn pauses(&self) -> u64 {
        self.pauses
    }

    /// Begins a pause, unless one has begun already or a check has to end first. Says whether.
    pub fn pause(&mut self, until: Now) -> bool {
        let may_pause = matches!(self.state, State::Open | State::Behind);
        if may_pause {
            self.state = State::Paused { until };
            self.pauses += 1;
        }
        may_pause
    }

    /// Moves the end of a pause to a later time. Says whether there was one that ends earlier.
    pub fn prolong_pause(&mut self, until: Now) -> bool {
        let ends_earlier = self.paused_until().is_some_and(|end| end < until);
        if ends_earlier {
            self.state = State::Paused { until };
        }
        ends_earlier
    }

    /// Makes the present pause a hold, which consumers cannot end.
    pub fn hold(&mut self) {
        self.is_held = self.paused_until().is_some();
    }

    /// Whether a stream has asked for the present pause.
    pub fn is_held(&self) -> bool {
        self.is_held
    }

    /// The budget was not enough: the rest waits.
    pub fn fall_behind(&mut self) {
        if self.is_open() {
            self.state = State::Behind;
        }
    }

    /// A check of the credentials begins.
    pub fn begin_check(&mut self) {
        self.state = State::Checking;
    }

    /// The check is over; the bytes that came meanwhile still wait.
    pub fn end_check(&mut self) {
        self.state = State::Behind;
    }

    /// The next message waits for an answer of JetStream.
    pub fn begin_inquiry(&mut self) {
        self.state = State::Inquiring;
    }

    pub fn is_inquiring(&self) -> bool {
        self.state == State::Inquiring
    }

    /// Ends a pause. Says whether the session was not open, and can go on now.
    pub fn resume(&mut self) -> bool {
        let can_go_on = matches!(self.state, State::Paused { .. } | State::Behind);
        if can_go_on {
            self.state = State::Open;
            self.is_held = false;
        }
        can_go_on
    }

    /// The peer has hung up. Says whether the session has to handle earlier bytes before it ends.
    pub fn hang_up(&mut self, reason: CloseReason) -> bool {
        if !self.is_open() {
            self.hung_up = Some(reason);
        }
        !self.is_open()
    }

    /// Why the session has to end now that it has handled everything.
    pub fn hung_up(&self) -> Option<CloseReason> {
        self.hung_up.filter(|_| self.is_open())
    }

    /// Notes that the shard has queued the session; says whether it was not queued yet.
    pub fn enqueue(&mut self) -> bool {
        !std::mem::replace(&mut self.is_queued, true)
    }

    /// It is the session's turn.
    pub fn dequeue(&mut self) {
        self.is_queued = false;
    }
}
