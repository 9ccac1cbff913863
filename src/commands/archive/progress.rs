//! Reports the progress of a long command on standard error.

use std::io::Write;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_os::clock::Clock;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The clock is read once per this many bytes, instead of for every small item.
const CLOCK_CHECK_BYTES: u64 = 64 << 10;

pub(super) struct Progress {
    unit: &'static str,
    total: Option<u64>,
    pub(super) count: u64,
    bytes: u64,
    clock: Clock,
    last_report: MonoTime,
}

impl Progress {
    pub(super) fn new(unit: &'static str, total: Option<u64>) -> Progress {
        Progress {
            unit,
            total,
            count: 0,
            bytes: 0,
            clock: Clock::start(),
            last_report: MonoTime::ZERO,
        }
    }

    /// Records one finished item of `bytes` bytes.
    pub(super) fn add(&mut self, bytes: usize) {
        self.count += 1;
        self.bytes += bytes as u64;
        // Check whenever the total crosses a multiple of `CLOCK_CHECK_BYTES`, and for empty items,
        // which never cross one.
        let should_check_clock = bytes == 0 || self.bytes % CLOCK_CHECK_BYTES < bytes as u64;
        if should_check_clock && self.clock.now().since(self.last_report) >= REPORT_INTERVAL {
            self.last_report = self.clock.now();
            let total = self
                .total
                .map(|count| format!(" of {count}"))
                .unwrap_or_default();
            let bytes = (self.bytes > 0).then(|| format!(", {} MB", self.bytes / 1_000_000));
            // The command continues even if standard error is closed.
            let _ = writeln!(
                std::io::stderr(),
                "Read {}{total} {}{}",
                self.count,
                self.unit,
                bytes.unwrap_or_default()
            );
        }
    }
}
