//! Checks at every heartbeat whether this server's disk is making progress. *Control path.*
//!
//! | pending work without progress | state | consequence |
//! |---|---|---|
//! | for [`STALL_THRESHOLD`] | stalled | new streams avoid the server |
//! | for twice `peer_timeout` | stuck | the server is unhealthy, and logs that |
//!
//! A stuck disk raises the alert `disk`, and `/healthz` returns 503 until a write completes, which
//! halts a rolling upgrade. With `js-enabled-only` or `js-server-only` it still returns 200, so
//! that a liveness probe does not kill the server. An idle disk is not checked.
//!
//! A new stream that needs a stalled server for a replica gets another leader. Only a server that
//! is down or in lame duck mode ranks lower. A single server has no such check, because a restart
//! would not help: its `/healthz` stays at 200 during a stall.

use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_jetstream::cluster::HEARTBEAT_INTERVAL;

#[derive(Debug, Default)]
pub(super) struct DiskWatch {
    /// The disk's progress counter while it has work, and when that value was first observed.
    last_progress: Option<(u64, MonoTime)>,
    observed_at: MonoTime,
    /// Time without progress. Pauses of this server do not count, because it cannot observe
    /// progress during them.
    stalled_for: Duration,
    is_stuck: bool,
}

const STALL_THRESHOLD: Duration = Duration::from_secs(1);

impl DiskWatch {
    /// Records an observation. `progress` is the count of completed writes, or `None` while the
    /// disk is idle. `peer_timeout` is the longest tolerated pause. Returns a log line if the disk
    /// has become stuck, or has recovered.
    pub(super) fn observe(
        &mut self,
        progress: Option<u64>,
        peer_timeout: Duration,
        now: MonoTime,
    ) -> Option<(Level, String)> {
        let elapsed = now.since(self.observed_at).min(2 * HEARTBEAT_INTERVAL);
        self.observed_at = now;

        if progress.is_none() || progress != self.last_progress.map(|(seen, _)| seen) {
            self.last_progress = progress.map(|progress| (progress, now));
            let seconds = std::mem::take(&mut self.stalled_for).as_secs();
            return std::mem::take(&mut self.is_stuck).then(|| {
                let text = format!("JetStream's disk is completing writes again after {seconds}s");
                (Level::Info, text)
            });
        }

        self.stalled_for += elapsed;
        if self.is_stuck || self.stalled_for < peer_timeout.saturating_mul(2) {
            return None;
        }

        self.is_stuck = true;
        let text = format!(
            "JetStream's disk has not completed a write for {}s: this server cannot store \
             messages, and does not count towards the quorum of any stream",
            self.stalled_for.as_secs()
        );
        Some((Level::Error, text))
    }

    pub(super) fn is_stalled(&self, now: MonoTime) -> bool {
        self.last_progress
            .is_some_and(|(_, since)| now.since(since) >= STALL_THRESHOLD)
    }

    /// If the disk is stuck, how long it has made no progress.
    pub(super) fn stuck_for(&self) -> Option<Duration> {
        self.is_stuck.then_some(self.stalled_for)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(4);

    /// Reports the same progress at every heartbeat for `seconds`. Returns the levels of the logged
    /// lines.
    fn watch(disk: &mut DiskWatch, progress: Option<u64>, seconds: u64) -> Vec<Level> {
        let end = disk.observed_at.after(Duration::from_secs(seconds));
        let mut levels = Vec::new();
        while disk.observed_at < end {
            let line = disk.observe(
                progress,
                PATIENCE,
                disk.observed_at.after(HEARTBEAT_INTERVAL),
            );
            levels.extend(line.map(|(level, _)| level));
        }
        levels
    }

    #[test]
    fn a_disk_is_stuck_after_twice_the_patience_until_it_finishes_a_write() {
        let mut disk = DiskWatch::default();
        for (progress, seconds) in [(None, 20), (Some(1), 7), (Some(2), 7)] {
            assert_eq!(watch(&mut disk, progress, seconds), []);
            assert_eq!(disk.stuck_for(), None);
        }
        assert_eq!(watch(&mut disk, Some(2), 20), [Level::Error]);
        assert_eq!(disk.stuck_for().map(|it| it.as_secs()), Some(26));
        assert_eq!(watch(&mut disk, Some(3), 1), [Level::Info]);
        assert_eq!(disk.stuck_for(), None);
    }

    #[test]
    fn a_pause_of_the_server_is_not_held_against_its_disk() {
        let mut disk = DiskWatch::default();
        watch(&mut disk, Some(1), 1);
        let later = disk.observed_at.after(Duration::from_secs(60));
        assert_eq!(disk.observe(Some(1), PATIENCE, later), None);
    }
}
