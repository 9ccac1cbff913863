//! Coordinates moving streams between the shards of this server. *Control path.*
//!
//! A host (the part that runs an account's streams on one shard) requests a move, and receives
//! [`HostCommand::Move`]. From the time that command is sent until a host reports where the stream
//! is, all further commands about the account's streams are held here. The coordinator thus does
//! for its hosts what the account's frontend does on a standalone server.
//!
//! Invariants
//! - Only one stream per account moves at a time, and other accounts do not wait for it.
//! - The commands about an account's streams are sent in FIFO order, each to the shard that has its
//!   stream at that time.

use super::assignments::LocalAssignments;
use super::outbox::{HostId, Outbox, Output};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_jetstream::cluster::FromCoordinator;
use trunkline_jetstream::cluster::messages::HostCommand;

#[derive(Debug, Default)]
pub(super) struct StreamMoves {
    /// The accounts with a move in progress.
    moving: BTreeSet<AccountId>,
    /// The held commands, each with its shard. No queue is empty.
    held_commands: BTreeMap<AccountId, VecDeque<(ShardId, HostCommand)>>,
    /// The streams whose [`HostCommand::Move`] has not been sent yet.
    requested: BTreeSet<u64>,
}

/// Maximum number of queued moves. Further requests are dropped, and their hosts soon give up on
/// them.
const QUEUED_MOVES_MAX: usize = 256;

impl StreamMoves {
    /// Handles a host's request to move a stream to the shard `to`.
    pub(super) fn request(&mut self, host: HostId, number: u64, to: ShardId, outbox: &mut Outbox) {
        if self.requested.len() < QUEUED_MOVES_MAX && self.requested.insert(number) {
            outbox.send_to_host(host, HostCommand::Move(number, to));
        }
    }

    /// Ends the account's move, whether the stream has arrived or stayed.
    pub(super) fn finish(&mut self, account: AccountId) {
        let was_moving = self.moving.remove(&account);
        assert!(was_moving, "a host answers only the move that it has got");
    }

    /// Returns the next output that is not held back.
    pub(super) fn poll(
        &mut self,
        outbox: &mut Outbox,
        assignments: &LocalAssignments,
    ) -> Option<Output> {
        let (account, shard, command) = loop {
            if let Some(released) = self.pop_released() {
                break released;
            }
            let (account, shard, command) = match outbox.poll()? {
                Output::Command((account, Some(shard)), command) => (account, shard, command.0),
                other => return Some(other),
            };
            if !self.moving.contains(&account) {
                break (account, shard, command);
            }

            // Drop a usage update, because the moving stream would be counted twice. All hosts get
            // new totals after the move.
            if matches!(command, HostCommand::RemoteUsage(_)) {
                continue;
            }
            if stream_number(&command).is_none() {
                break (account, shard, command);
            }
            let held = self.held_commands.entry(account).or_default();
            held.push_back((shard, command));
        };

        if let HostCommand::Move(number, _) = command {
            self.requested.remove(&number);
            self.moving.insert(account);
        }

        // The stream may have moved since the command was issued.
        let host = stream_number(&command).and_then(|number| assignments.host_and_account(number));
        let shard = host.map_or(shard, |(host, _)| host.shard);
        let command = FromCoordinator(command);
        Some(Output::Command((account, Some(shard)), command))
    }

    /// Pops the oldest command that was held for a move that has now finished.
    fn pop_released(&mut self) -> Option<(AccountId, ShardId, HostCommand)> {
        let mut queues = self.held_commands.iter_mut();
        let (&account, queue) = queues.find(|(account, _)| !self.moving.contains(account))?;
        let (shard, command) = queue.pop_front().expect("no queue is empty");
        if queue.is_empty() {
            self.held_commands.remove(&account);
        }
        Some((account, shard, command))
    }
}

/// The number of the stream that a command is about.
fn stream_number(command: &HostCommand) -> Option<u64> {
    match command {
        HostCommand::Assign(stream, ..) => Some(stream.number),
        HostCommand::Definitions(number, _)
        | HostCommand::Definition(number, ..)
        | HostCommand::Remove(number, _)
        | HostCommand::Abandon(number)
        | HostCommand::TransferLeadership(number, _)
        | HostCommand::Move(number, _) => Some(*number),
        HostCommand::Peers(_)
        | HostCommand::RemoteUsage(_)
        | HostCommand::Response(..)
        | HostCommand::Receipts(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: AccountId = AccountId(1);
    const B: AccountId = AccountId(2);

    /// The stream numbers of the commands that are released now.
    fn polled(moves: &mut StreamMoves, outbox: &mut Outbox) -> Vec<u64> {
        let assignments = LocalAssignments::default();
        let queues = std::iter::from_fn(|| moves.poll(outbox, &assignments));
        let number = |output| match output {
            Output::Command(_, command) => stream_number(&command.0),
            _ => None,
        };
        queues.filter_map(number).collect()
    }

    fn host(account: AccountId, shard: ShardId) -> HostId {
        HostId { account, shard }
    }

    #[test]
    fn the_commands_of_an_account_wait_in_order_while_its_stream_moves() {
        let mut moves = StreamMoves::default();
        let mut outbox = Outbox::default();
        let here = ShardId(0);
        let there = ShardId(1);
        outbox.send_to_host(host(A, here), HostCommand::Abandon(1));
        moves.request(host(A, here), 2, there, &mut outbox);
        outbox.send_to_host(host(A, there), HostCommand::Remove(3, true));
        moves.request(host(A, here), 4, there, &mut outbox);
        moves.request(host(A, here), 4, there, &mut outbox);
        outbox.send_to_host(host(B, here), HostCommand::Abandon(5));
        outbox.send_to_host(host(A, here), HostCommand::Abandon(6));
        assert_eq!(polled(&mut moves, &mut outbox), [1, 2, 5]);
        moves.finish(A);
        outbox.send_to_host(host(A, here), HostCommand::Abandon(7));
        assert_eq!(polled(&mut moves, &mut outbox), [3, 4]);
        moves.finish(A);
        assert_eq!(polled(&mut moves, &mut outbox), [6, 7]);
    }
}
