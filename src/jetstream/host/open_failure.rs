//! Why the files of a stream could not be opened, and when they are tried again. *Control path.*

use crate::errors::{ApiError, STREAM_OFFLINE};
use crate::restored::Outage;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::Log;

/// The attempts to open the files of an offline stream.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) outage: Outage,
    pub(super) attempts: u32,
    pub(super) failed_at: Now,
    /// The time of the next one.
    pub(super) retry_at: Now,
    pub(super) salvage: Salvage,
}

/// The messages that a replica without its configuration can still give the other replicas.
#[derive(Debug)]
pub(super) enum Salvage {
    /// The start has not kept the log, so the next attempt tells.
    Unknown,
    Nothing,
    /// The log is only read, and goes with the next attempt.
    Messages(Box<Log>),
}

/// The wait after the first failure. It doubles with each further one.
pub(super) const WAIT_MIN: Duration = Duration::from_millis(250);

/// The longest wait for a small stream.
const WAIT_MAX: Duration = Duration::from_secs(4);

/// Reading so much takes some milliseconds. A client waits for a stream up to this size, and
/// each multiple of it makes the longest wait a second longer.
pub(super) const SMALL_BYTES: u64 = 4 << 20;

/// They take some eight seconds.
const PASSING_ATTEMPTS_MAX: u32 = 6;

impl Failure {
    /// Whether further attempts are unlikely to open the files.
    pub(super) fn is_lasting(&self) -> bool {
        self.outage != Outage::Unreadable || self.attempts >= PASSING_ATTEMPTS_MAX
    }

    /// The failure of an attempt, after that of so many earlier ones, for a stream of this size.
    pub(super) fn new(outage: Outage, earlier: u32, bytes: u64, now: Now) -> Failure {
        let longest = WAIT_MAX + Duration::from_secs(bytes / SMALL_BYTES);
        let wait = WAIT_MIN.saturating_mul(2_u32.saturating_pow(earlier));
        Failure {
            outage,
            attempts: earlier.saturating_add(1),
            failed_at: now,
            retry_at: now.after(wait.min(longest)),
            salvage: match outage {
                Outage::LostConfig => Salvage::Unknown,
                Outage::Unreadable | Outage::NameTaken => Salvage::Nothing,
            },
        }
    }

    pub(super) fn error(&self) -> ApiError {
        STREAM_OFFLINE.with(self.outage.text())
    }
}
