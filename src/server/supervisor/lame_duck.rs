//! The state machine of lame duck mode.
//!
//! ```text
//! Serving ── start ──► ClosingListeners ── listeners_closed ──► Draining ── all drained ──► (stop)
//! ```
//!
//! Invariant: the shards enter lame duck mode only after shard 0 has accepted its last connection.
//! A shard without clients reports that it is drained, and must not be given a client afterwards.

use trunkline_base::ids::{ShardId, ShardSet};

#[derive(Debug, Default)]
pub(super) enum LameDuckState {
    #[default]
    Serving,
    /// Shard 0 is closing the listening sockets.
    ClosingListeners,
    /// The shards are disconnecting their clients. Those in `drained` have none left.
    Draining { drained: ShardSet },
}

impl LameDuckState {
    pub(super) fn has_started(&self) -> bool {
        !matches!(self, LameDuckState::Serving)
    }

    /// Records that shard 0 was told to stop accepting connections.
    pub(super) fn start(&mut self) {
        *self = LameDuckState::ClosingListeners;
    }

    /// Records that shard 0 has handed out its last connection. Returns whether the shards must
    /// enter lame duck mode now.
    pub(super) fn listeners_closed(&mut self) -> bool {
        let was_closing = matches!(self, LameDuckState::ClosingListeners);
        if was_closing {
            let drained = ShardSet::EMPTY;
            *self = LameDuckState::Draining { drained };
        }
        was_closing
    }

    /// Records that a shard has no clients, which it may report repeatedly. Returns whether all
    /// `shards` are now drained.
    pub(super) fn record_drained(
        &mut self,
        shard: ShardId,
        mut shards: impl Iterator<Item = ShardId>,
    ) -> bool {
        let LameDuckState::Draining { drained } = self else {
            return false;
        };
        drained.insert(shard);
        shards.all(|shard| drained.contains(shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_enter_lame_duck_mode_once_and_after_the_last_accept() {
        let shards = || [ShardId(0), ShardId(1)].into_iter();
        let mut duck = LameDuckState::default();
        assert!(!duck.has_started() && !duck.listeners_closed());
        duck.start();
        assert!(duck.has_started());
        assert!(!duck.record_drained(ShardId(1), shards()));
        assert!(duck.listeners_closed());
        assert!(!duck.listeners_closed());
        // Shard 1 may have adopted a client since its first report.
        assert!(!duck.record_drained(ShardId(0), shards()));
        assert!(!duck.record_drained(ShardId(0), shards()));
        assert!(duck.record_drained(ShardId(1), shards()));
    }
}
