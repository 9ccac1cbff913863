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
    silent: ShardSet,
    /// Triggers the pings. `None` if the service manager has no watchdog for the broker.
    _ticker: Option<Ticker>,
}

impl Watchdog {
    pub(super) fn new(ticker: Option<Ticker>) -> Watchdog {
        Watchdog {
            silent: ShardSet::default(),
            _ticker: ticker,
        }
    }

    /// Whether all shards have responded to the last ping.
    pub(super) fn may_ask(&self) -> bool {
        self.silent.is_empty()
    }

    pub(super) fn asked(&mut self, shard: ShardId) {
        self.silent.insert(shard);
    }

    /// Records a shard's response. Returns whether it was the last one outstanding.
    pub(super) fn heard(&mut self, shard: ShardId) -> bool {
        if !self.silent.contains(shard) {
            return false;
        }
        self.silent.remove(shard);
        self.silent.is_empty()
    }
}

/// Calls a function periodically on its own thread, so that the main thread only has to wait for
/// messages. No call happens after the ticker is dropped.
#[derive(Debug)]
pub(super) struct Ticker {
    end: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Ticker {
    fn drop(&mut self) {
        // Both fail only if the thread has already exited.
        let _ = self.end.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Ticker {
    /// Calls `callback` once per `interval`, until it returns `false`.
    /// # Errors
    /// If the thread cannot be spawned.
    pub(super) fn start(
        every: Duration,
        mut ring: impl FnMut() -> bool + Send + 'static,
    ) -> io::Result<Ticker> {
        let (end, ended) = channel();
        let tick = move || {
            while ended.recv_timeout(every) == Err(RecvTimeoutError::Timeout) {
                if !ring() {
                    break;
                }
            }
        };
        let thread = std::thread::Builder::new()
            .name("watchdog".to_owned())
            .spawn(tick)?;
        Ok(Ticker {
            end,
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
            assert!(watchdog.may_ask());
            for shard in 0..3 {
                watchdog.asked(ShardId(shard));
            }
            assert!(!watchdog.heard(ShardId(2)));
            assert!(!watchdog.heard(ShardId(2)), "one shard answers for itself");
            assert!(!watchdog.heard(ShardId(0)));
            assert!(!watchdog.may_ask());
            assert!(watchdog.heard(ShardId(1)));
        }
    }

    #[test]
    fn a_hanging_shard_is_missed() {
        let mut watchdog = Watchdog::default();
        for shard in 0..4 {
            watchdog.asked(ShardId(shard));
        }
        for _ in 0..100 {
            for shard in [0, 1, 3] {
                assert!(!watchdog.heard(ShardId(shard)));
            }
            assert!(!watchdog.may_ask());
        }
        // The shard was merely slow.
        assert!(watchdog.heard(ShardId(2)));
    }

    #[test]
    fn an_unexpected_answer_is_ignored() {
        let mut watchdog = Watchdog::default();
        assert!(!watchdog.heard(ShardId(0)));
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
