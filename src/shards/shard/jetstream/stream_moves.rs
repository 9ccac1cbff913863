//! Moves streams to other shards, and reports the work statistics by which a driver chooses them.
//! *Per move.*

use crate::message::{ShardMessage, Switch};
use crate::shard::Shard;
use crate::shard::sessions::Sessions;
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
        let sessions = &mut self.sessions;
        let mut stats = Vec::new();
        for slot in std::mem::take(&mut sessions.members.jetstream_accounts.active) {
            let report = |account, id, steps| stats.push((HostedStream { account, id }, steps));
            sessions.with_jetstream_session(sessions.slots.id_of(slot), |jetstream, _| {
                jetstream.drain_work_stats(report)
            });
        }
        stats
    }

    /// Starts moving a stream to another shard. Returns whether the move started; the stream may
    /// still end up staying.
    pub fn move_stream(&mut self, stream: HostedStream, to: ShardId) -> bool {
        let sessions = &mut self.sessions;
        let mut has_started = false;
        let jetstream = sessions
            .members
            .jetstream_accounts
            .by_account
            .get(&stream.account);
        let is_peer = sessions.router.lanes.peers().any(|peer| peer == to);
        if let Some(id) = jetstream.copied().filter(|_| is_peer) {
            sessions.with_jetstream_session(id, |jetstream, context| {
                has_started = jetstream.move_stream(stream.id, to, context);
            });
            sessions.settle();
        }
        has_started
    }

    /// Whether a stream is about to leave this shard, or is on its way here.
    pub fn has_moving_streams(&self) -> bool {
        let jetstream_accounts = &self.sessions.members.jetstream_accounts;
        let slots = &self.sessions.slots;
        let mut jetstream_accounts = jetstream_accounts.iter_from(AccountId::default(), slots);
        jetstream_accounts.any(|(_, jetstream)| jetstream.has_moving_streams())
    }
}

impl Sessions {
    /// Handles another shard's `Switch`, a notice that it now sends a moving stream's messages to
    /// the new shard. If the notice comes from the new shard itself, this shard switches too, and
    /// notifies the old and the new shard.
    pub(super) fn handle_switch(&mut self, account: AccountId, switch: Switch) {
        let this_shard = self.router.lanes.shard();
        let local_switch = (switch.sender == switch.to).then_some(Switch {
            sender: this_shard,
            ..switch
        });
        if let Some(local_switch) = local_switch {
            for shard in [local_switch.from, local_switch.to]
                .into_iter()
                .filter(|shard| *shard != this_shard)
            {
                ShardMessage::Switch(local_switch).send(&mut self.router.lanes, shard, account);
            }
        }
        if this_shard == switch.from || this_shard == switch.to {
            let id = self.members.jetstream_accounts.by_account[&account];
            self.with_jetstream_session(id, |jetstream, context| {
                for switch in local_switch.into_iter().chain([switch]) {
                    jetstream.handle_switch(switch, context);
                }
            });
        }
    }
}
