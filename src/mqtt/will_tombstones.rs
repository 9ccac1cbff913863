//! The saved record of recently published wills. *Per connection.*
//!
//! An agent resends a leave request until it is confirmed, so a new leader can receive one whose
//! will its predecessor has published. A *tombstone* with the connection's token is therefore
//! written in the same commit batch as the will.
//!
//! A tombstone is stored as a session that has already expired, so release 0.7 simply removes it.
//! Its client id contains a null byte, which no real one does.

use crate::call_context::Io;
use crate::sessions::Session;
use crate::store_protocol::records::{Note, SessionSettings, to_bytes};
use crate::store_protocol::stream_schema::state_name;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::stream::SliceStatus;

const ID_PREFIX: &str = "will\0";
/// The estimated memory of a tombstone's state.
const TOMBSTONE_BYTES: u64 = 192;
/// How long a tombstone is kept. An agent that is silent for longer is presumed lost.
const LIFETIME: Duration = Duration::from_secs(60);

/// The tombstones in the log, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Tombstones(VecDeque<Tombstone>);

#[derive(Debug)]
struct Tombstone {
    state_number: u64,
    expires_at: MonoTime,
}

/// Whether a session that was read from the log is a tombstone.
pub(crate) fn is_tombstone(session: &Session) -> bool {
    session.id.starts_with(ID_PREFIX.as_bytes())
}

impl Tombstones {
    /// Writes the tombstone of a connection's will, under an unused state number.
    pub(crate) fn write(&mut self, state_number: u64, token: u64, io: &mut Io<'_>) {
        let id = format!("{ID_PREFIX}{state_number}");
        let note = Note::Held {
            id: id.as_bytes(),
            token,
            settings: SessionSettings::default(),
            left_at: 1,
            will: None,
        };
        io.log
            .put_state(&state_name(state_number), &to_bytes(&note));
        self.track(state_number, io.time.now);
    }

    /// Schedules the removal of a tombstone that is in the log.
    pub(crate) fn track(&mut self, state_number: u64, now: MonoTime) {
        self.0.push_back(Tombstone {
            state_number,
            expires_at: now.after(LIFETIME),
        });
    }

    pub(crate) fn next_deadline(&self) -> MonoTime {
        self.0
            .front()
            .map_or(MonoTime::NEVER, |oldest| oldest.expires_at)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.len() as u64 * TOMBSTONE_BYTES
    }

    /// Removes one slice (a bounded amount) of the expired tombstones.
    #[inline]
    pub(crate) fn expire_slice(&mut self, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while let Some(oldest) = self.0.front()
            && oldest.expires_at <= io.time.now
        {
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
            io.log.meter.count(cost::STORE_MESSAGE);
            io.log.remove_state(&state_name(oldest.state_number));
            self.0.pop_front();
        }
        SliceStatus::Idle
    }
}
