//! Why a stream's files could not be opened, and when to retry. *Control path.*

use crate::errors::{ApiError, STREAM_OFFLINE};
use crate::restored::Outage;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::Log;

/// The retry state of an offline stream.
#[derive(Debug)]
pub(super) struct OpenFailure {
    pub(super) outage: Outage,
    pub(super) attempts: u32,
    pub(super) failed_at: MonoTime,
    /// The time of the next attempt.
    pub(super) retry_at: MonoTime,
    pub(super) salvage: Salvage,
}

/// The messages that a replica without a configuration can still supply to other replicas.
#[derive(Debug)]
pub(super) enum Salvage {
    /// Not known yet, because startup did not keep the log. The next attempt to open the files
    /// decides.
    Unknown,
    Nothing,
    /// The replica's log, which is only read. It is dropped at the next attempt to open the files.
    Messages(Box<Log>),
}

/// Backoff after the first failure. It doubles with each further failure.
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(250);

/// Maximum backoff for a small stream.
const MAX_BACKOFF: Duration = Duration::from_secs(4);

/// The size up to which a client waits for a stream to open. Reading this much takes a few
/// milliseconds. For a larger stream, each multiple of this size adds one second to the maximum
/// backoff.
pub(super) const SMALL_STREAM_BYTES: u64 = 4 << 20;

/// Number of attempts after which a failure counts as permanent. That many attempts take about
/// eight seconds.
const MAX_TRANSIENT_ATTEMPTS: u32 = 6;

impl OpenFailure {
    /// Whether further attempts are unlikely to open the files.
    pub(super) fn is_permanent(&self) -> bool {
        self.outage != Outage::Unreadable || self.attempts >= MAX_TRANSIENT_ATTEMPTS
    }

    /// Records a failed attempt that follows `prior_attempts` others, for a stream of size `bytes`.
    pub(super) fn new(
        outage: Outage,
        prior_attempts: u32,
        bytes: u64,
        now: MonoTime,
    ) -> OpenFailure {
        let max_backoff = MAX_BACKOFF + Duration::from_secs(bytes / SMALL_STREAM_BYTES);
        let backoff = MIN_BACKOFF.saturating_mul(2_u32.saturating_pow(prior_attempts));
        OpenFailure {
            outage,
            attempts: prior_attempts.saturating_add(1),
            failed_at: now,
            retry_at: now.after(backoff.min(max_backoff)),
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
