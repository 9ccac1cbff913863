//! Computes how long a transfer (a backup or a restore) waits for its client. A stream only sees
//! complete chunks, so a client on a slow link appears silent while a chunk is in transit.

use std::time::Duration;

/// The bounds of the timeout. Even a fast client gets the minimum.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_TIMEOUT: Duration = Duration::from_secs(120);
/// The link speed assumed until the client has shown its actual pace.
const SLOW_LINK_BYTES_PER_SECOND: u32 = 16 << 10;
/// The timeout is this multiple of the client's longest pause so far.
const PAUSE_FACTOR: u32 = 3;

/// The adaptive timeout for the client of one transfer.
#[derive(Debug)]
pub(super) struct TransferTimeout {
    /// The timeout for the first chunk.
    initial: Duration,
    longest_pause: Option<Duration>,
}

impl TransferTimeout {
    pub(super) fn for_chunk_size(bytes: usize) -> TransferTimeout {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        TransferTimeout {
            initial: MIN_TIMEOUT + Duration::from_secs(bytes.into()) / SLOW_LINK_BYTES_PER_SECOND,
            longest_pause: None,
        }
    }

    /// Records that the client made progress after being silent for `pause`.
    pub(super) fn record_pause(&mut self, pause: Duration) {
        self.longest_pause = self.longest_pause.max(Some(pause));
    }

    pub(super) fn current(&self) -> Duration {
        self.longest_pause
            .map_or(self.initial, |pause| pause.saturating_mul(PAUSE_FACTOR))
            .clamp(MIN_TIMEOUT, MAX_TIMEOUT)
    }
}
