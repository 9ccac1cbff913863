//! Moves streams to other shards, and reports the work statistics by which a driver chooses them.
//! *Per move.*

use crate::session::jetstream::Switch;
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
        let mut all = Vec::new();
        for slot in std::mem::take(&mut sessions.members.jetstream_accounts.active) {
            let report = |account, id, steps| all.push((HostedStream { account, id }, steps));
            sessions.with_jetstream_session(sessions.slots.id_of(slot), |jetstream, _| {
                jetstream.take_work(report)
            });
        }
        all
    }

    /// Starts moving a stream to another shard. Returns whether the move started; the stream may
    /// still end up staying.
    pub fn move_stream(&mut self, stream: HostedStream, to: ShardId) -> bool {
        let sessions = &mut self.sessions;
        let mut has_begun = false;
        let jetstream = sessions
            .members
            .jetstream_accounts
            .by_account
            .get(&stream.account);
        let is_peer = sessions.router.lanes.peers().any(|peer| peer == to);
        if let Some(id) = jetstream.copied().filter(|_| is_peer) {
            sessions.with_jetstream_session(id, |jetstream, context| {
                has_begun = jetstream.move_stream(stream.id, to, context);
            });
            sessions.settle();
        }
        has_begun
    }

    /// Whether a stream is about to leave this shard, or is on its way here.
    pub fn has_moving_streams(&self) -> bool {
        let jetstream_accounts = &self.sessions.members.jetstream_accounts;
        let slots = &self.sessions.slots;
        let mut jetstream_accounts = jetstream_accounts.all_from(AccountId::default(), slots);
        jetstream_accounts.any(|(_, jetstream)| jetstream.has_moving_streams())
    }
}

impl Sessions {
    /// Handles another shard's `Switch`, a notice that it now sends a moving stream's messages to
    /// the new shard. If the notice comes from the new shard itself, this shard switches too, and
    /// notifies the old and the new shard.
    pub(super) fn take_switch(&mut self, account: AccountId, switch: Switch) {
        let by = self.router.lanes.shard();
        let own = (switch.by == switch.to).then_some(Switch { by, ..switch });
        if let Some(own) = own {
            for shard in [own.from, own.to].into_iter().filter(|shard| *shard != by) {
                self.router
                    .lanes
                    .send_host_message(shard, account, Box::new(own));
            }
        }
        if by == switch.from || by == switch.to {
            let id = self.members.jetstream_accounts.by_account[&account];
            self.with_jetstream_session(id, |jetstream, context| {
                for switch in own.into_iter().chain([switch]) {
                    jetstream.take_switch(switch, context);
                }
            });
        }
    }
}
