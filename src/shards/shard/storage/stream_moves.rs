//! Moves streams to other shards, and reports the work statistics by which a driver chooses them.
//! *Per move.*

use super::Storage;
use crate::message::{ShardMessage, Switch};
use crate::shard::Shard;
use crate::shard::common::Common;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_jetstream::ids::StreamId;

/// A stream on this shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostedStream {
    pub account: AccountId,
    pub id: StreamId,
}

impl Shard {
    /// The streams that did work since the last call, each with the work budget that it used, in
    /// steps.
    pub fn take_stream_work(&mut self) -> Vec<(HostedStream, u64)> {
        let mut stats = Vec::new();
        for key in std::mem::take(&mut self.storage.active).into_values() {
            self.storage.with_host(&mut self.common, key, |host, _| {
                host.drain_work_stats(|stream, steps| stats.push((stream, steps)));
            });
        }
        stats
    }

    /// Starts moving a stream to another shard. Returns whether the move started; the stream may
    /// still end up staying.
    pub fn move_stream(&mut self, stream: HostedStream, to: ShardId) -> bool {
        let common = &mut self.common;
        let Some(key) = self.storage.find_host(stream.account) else {
            return false;
        };
        if !common.router.lanes.peers().any(|peer| peer == to) {
            return false;
        }

        let has_started = self.storage.with_host(common, key, |host, context| {
            host.move_stream(stream.id, to, context)
        });
        self.settle();
        has_started
    }

    /// Whether a stream is about to leave this shard, or is on its way here.
    pub fn has_moving_streams(&self) -> bool {
        let mut accounts = self.storage.accounts_from(AccountId::default());
        accounts.any(|(_, jetstream)| jetstream.has_moving_streams())
    }
}

impl Storage {
    /// Handles another shard's `Switch`, a notice that it sends a moving stream's messages to the
    /// new shard from here on.
    pub(in crate::shard) fn handle_switch(
        &mut self,
        common: &mut Common,
        account: AccountId,
        switch: Switch,
    ) {
        let lanes = &mut common.router.lanes;
        let this_shard = lanes.shard();

        // The new shard's notice makes this shard switch too, and notify the old and the new shard.
        let is_from_new_shard = switch.sender == switch.to;
        let own_switch = Switch {
            sender: this_shard,
            ..switch
        };
        for shard in [switch.from, switch.to] {
            if is_from_new_shard && shard != this_shard {
                ShardMessage::Switch(own_switch).send(lanes, shard, account);
            }
        }

        if this_shard == switch.from || this_shard == switch.to {
            let key = self.by_account[&account];
            self.with_host(common, key, |host, context| {
                if is_from_new_shard {
                    host.handle_switch(own_switch, context);
                }
                host.handle_switch(switch, context);
            });
        }
    }
}
