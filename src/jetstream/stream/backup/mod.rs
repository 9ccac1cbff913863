//! Backup and restore through the API: a stream sends a backup to a client, or is created from one.
//! A *transfer* is a backup, a restore, or a fill session of a live migration. *Off the hot path.*
//!
//! | file | purpose |
//! |---|---|
//! | `sending` | sends a stream's backup in chunks |
//! | `restore` | fills a new stream from the chunks of a backup |
//! | `fill` | applies the records of a live migration |
//! | `legacy` | restores backups from nats-server 2.10 to 2.14 |
//! | `timeout` | computes how long a transfer waits for its client |
//!
//! Invariants
//! - A backup contains the messages and consumers as of its request, and is sent once that state is
//!   durable.
//! - A stream that is being restored accepts and reveals nothing until it is complete. Its saved
//!   configuration marks it as incomplete. A server that finds the mark at startup deletes the
//!   stream.

mod fill;
mod legacy;
mod restore;
mod sending;
mod timeout;

use super::core::Core;
use super::{Publication, StreamEffect, StreamSubscription};
use crate::advisory::Transfer;
use crate::backup::{BackupConsumer, CONSUMER_ENTRY, STATE_ENTRY};
use crate::consumer::Moment;
use crate::errors::{ApiError, CLUSTER_NOT_AVAILABLE};
use fill::Fill;
use restore::Restore;
use sending::OutgoingBackup;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use trunkline_base::clock::Now;

pub(super) use fill::FillTarget;
pub(super) use restore::RestoreProgress;

/// The state of a stream's running backups, restore and fill session.
#[derive(Debug, Default)]
pub(super) struct Backups {
    backups: BTreeMap<u8, OutgoingBackup>,
    restore: Option<Box<Restore>>,
    fill: Option<Box<Fill>>,
    /// The bytes that the restore or the fill session holds while it waits for its client.
    held_bytes: u64,
    pub(super) effects: VecDeque<StreamEffect>,
    events: VecDeque<Transfer>,
}

/// The chunk size, unless the client chooses another.
const CHUNK_BYTES_DEFAULT: usize = 128 << 10;

impl Backups {
    /// Returns the bytes that count towards `max_asset_memory`.
    pub(super) fn asset_bytes(&self) -> u64 {
        self.held_bytes
    }

    /// Charges the input that a transfer cannot process until its client sends more, against
    /// `max_asset_memory`. A client could leave such input behind in any number of streams, so it
    /// must be limited.
    fn hold(held_bytes: &mut u64, bytes: usize, stream: &mut Core) -> Result<(), ApiError> {
        let growth = (bytes as u64).saturating_sub(*held_bytes);
        if growth > stream.allowance {
            return Err(lack_of_memory());
        }
        stream.allowance -= growth;
        *held_bytes = bytes as u64;
        Ok(())
    }

    /// Returns when a transfer next has work to do, unless an event arrives first.
    pub(super) fn next_time(&self) -> Now {
        let restore = self.restore.as_ref().map(|it| it.next_time());
        let all = self.backups.values().map(|it| it.wake).chain(restore);
        let all = all.chain(self.fill.as_ref().map(|it| it.next_time()));
        all.min().unwrap_or(Now::NEVER)
    }
}

fn lack_of_memory() -> ApiError {
    restore::failure("an unfinished record does not fit into max_asset_memory")
}

/// A handle for starting and ending a stream's transfers, and for passing messages to them.
#[derive(Debug)]
pub struct Transfers<'a> {
    core: &'a mut Core,
    backups: &'a mut Option<Box<Backups>>,
}

impl<'a> Transfers<'a> {
    #[inline]
    pub(super) fn new(core: &'a mut Core, backups: &'a mut Option<Box<Backups>>) -> Self {
        Transfers { core, backups }
    }

    /// Handles a message received on a transfer's subscription.
    pub fn handle_transfer_message(
        &mut self,
        subscription: StreamSubscription,
        message: &Publication<'_>,
        time: Moment,
    ) {
        self.core.time = time;
        let Some(own) = self.backups else {
            return;
        };
        match subscription {
            StreamSubscription::Backup(number) => own.take_ack(number, time.now),
            _ if own.restore.is_none() => own.handle_fill_chunk(self.core, message),
            _ => own.take_chunk(self.core, message),
        }
    }

    /// Aborts all transfers, because the stream was deleted or lost leadership, or the server is
    /// stopping.
    pub fn stop_transfers(&mut self) {
        if let Some(own) = self.backups {
            own.stop_snapshots(self.core);
            own.stop_restore(self.core);
            own.end_fill(self.core, &CLUSTER_NOT_AVAILABLE);
        }
    }

    /// Returns the next start or end of a transfer, for an advisory.
    pub fn next_transfer(&mut self) -> Option<Transfer> {
        let event = self.backups.as_mut()?.events.pop_front();
        self.backups.take_if(|own| {
            own.backups.is_empty()
                && own.restore.is_none()
                && own.fill.is_none()
                && own.effects.is_empty()
                && own.events.is_empty()
        });
        event
    }
}
