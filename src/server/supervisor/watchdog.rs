//! Checks that every shard is still running, so that a service manager can restart a hung broker.
//!
//! *Control path.* Twice per watchdog timeout, the main thread pings every shard, which responds
//! from its event loop. That costs one message each way per shard: a few microseconds every ten
//! seconds.
//!
//! Invariant: the service manager gets a keep-alive only after every shard has responded since the
//! previous keep-alive. If a shard hangs, the main thread stops pinging, and the timeout expires.
//! It also expires if the main thread hangs.

use std::io;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use trunkline_base::ids::{ShardId, ShardSet};

/// Tracks the shards that were pinged and have not responded yet.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    awaiting: ShardSet,
    /// Triggers the pings. `None` if the service manager has no watchdog for the broker.
    _ticker: Option<Ticker>,
}

impl Watchdog {
    pub(super) fn new(ticker: Option<Ticker>) -> Watchdog {
        Watchdog {
            awaiting: ShardSet::default(),
            _ticker: ticker,
        }
    }

    /// Whether all shards have responded to the last ping.
    pub(super) fn may_ping(&self) -> bool {
        self.awaiting.is_empty()
    }

    pub(super) fn record_ping(&mut self, shard: ShardId) {
        self.awaiting.insert(shard);
    }

    /// Records a shard's response. Returns whether it was the last one outstanding.
    pub(super) fn record_response(&mut self, shard: ShardId) -> bool {
        if !self.awaiting.contains(shard) {
            return false;
        }
        self.awaiting.remove(shard);
        self.awaiting.is_empty()
    }
}

/// Calls a function periodically on its own thread, so that the main thread only has to wait for
/// messages. No call happens after the ticker is dropped.
#[derive(Debug)]
pub(super) struct Ticker {
    stop_tx: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Ticker {
    fn drop(&mut self) {
        // Both fail only if the thread has already exited.
        let _ = self.stop_tx.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Ticker {
    /// Calls `callback` once per `interval`, until it returns `false`.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(super) fn start(
        interval: Duration,
        mut callback: impl FnMut() -> bool + Send + 'static,
    ) -> io::Result<Ticker> {
        let (stop_tx, stop_rx) = channel();
        let builder = std::thread::Builder::new().name("watchdog".to_owned());
        let thread = builder.spawn(move || {
            while stop_rx.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                if !callback() {
                    break;
                }
            }
        })?;
        Ok(Ticker {
            stop_tx,
            thread: Some(thread),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_shards_must_answer() {
        let mut watchdog = Watchdog::default();
        for _ in 0..3 {
            assert!(watchdog.may_ping());
            for shard in 0..3 {
                watchdog.record_ping(ShardId(shard));
            }
            assert!(!watchdog.record_response(ShardId(2)));
            assert!(
                !watchdog.record_response(ShardId(2)),
                "one shard answers for itself"
            );
            assert!(!watchdog.record_response(ShardId(0)));
            assert!(!watchdog.may_ping());
            assert!(watchdog.record_response(ShardId(1)));
        }
    }

    #[test]
    fn a_hanging_shard_is_missed() {
        let mut watchdog = Watchdog::default();
        for shard in 0..4 {
            watchdog.record_ping(ShardId(shard));
        }
        for _ in 0..100 {
            for shard in [0, 1, 3] {
                assert!(!watchdog.record_response(ShardId(shard)));
            }
            assert!(!watchdog.may_ping());
        }
        // The shard was merely slow.
        assert!(watchdog.record_response(ShardId(2)));
    }

    #[test]
    fn an_unexpected_answer_is_ignored() {
        let mut watchdog = Watchdog::default();
        assert!(!watchdog.record_response(ShardId(0)));
    }

    #[test]
    fn a_ticker_ends_when_it_is_dropped() {
        let (ticks, ticked) = channel();
        let ticker = Ticker::start(Duration::from_millis(1), move || ticks.send(()).is_ok());
        let ticker = ticker.unwrap();
        assert!(ticked.recv().is_ok() && ticked.recv().is_ok());
        drop(ticker);
        // This loop ends once the thread has exited.
        while ticked.recv().is_ok() {}
    }
}
