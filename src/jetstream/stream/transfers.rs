//! Drives a stream's transfers: its backups, its restore, and its fill session (in which a live
//! migration copies messages into it). *Off the hot path.*

use super::backup::{FillTarget, RestoreProgress};
use super::follower::Follower;
use super::{Quota, SliceStatus, Stream};
use crate::consumer::{Interest, Moment};
use crate::errors::ApiError;
use trunkline_base::clock::MonoTime;

impl Stream {
    /// Whether a backup, restore or fill session is in progress.
    #[inline]
    pub fn has_transfers(&self) -> bool {
        self.backups.is_some()
    }

    /// Does one slice (a bounded amount) of the transfers' work. `is_serving` means that the stream
    /// is visible to clients, or would be if it were complete.
    pub fn run_transfers(
        &mut self,
        quota: &Quota,
        is_serving: bool,
        time: Moment,
        clients: &mut dyn Interest,
    ) -> SliceStatus {
        self.core.time = time;
        let Some(transfers) = &mut self.backups else {
            return SliceStatus::Idle;
        };

        let status = transfers.run_backups(&mut self.core, quota, clients);
        let target = &mut FillTarget {
            follower: Follower::new(&mut self.core, &mut self.admission),
            watch: &mut self.definition_watch,
            sourcing: &mut self.sourcing,
        };
        let status = status.or(transfers.run_fill(target, quota));

        match transfers.run_restore(&mut target.follower, quota, is_serving) {
            RestoreProgress::Slice(restore_status) => return status.or(restore_status),
            RestoreProgress::Complete(positions) => {
                self.feeds().start_feeds_at(positions);
                self.core.open_ledger(None, time.wall);
                self.resume_leading();
            }
            RestoreProgress::Serving(info_request) => self.start_info_response(*info_request),
        }
        status.or(SliceStatus::More)
    }

    /// Returns when [`Stream::run_transfers`] next has work to do, unless an event arrives first.
    #[inline]
    pub fn transfers_deadline(&self) -> MonoTime {
        self.backups
            .as_ref()
            .map_or(MonoTime::NEVER, |transfers| transfers.next_deadline())
    }

    /// Whether the stream is being restored, and is still incomplete.
    #[inline]
    pub fn is_restoring(&self) -> bool {
        self.core.is_restoring
    }

    /// Puts a new stream into the restoring state, and responds with the subject for the backup's
    /// chunks.
    pub fn begin_restore(&mut self, reply: &[u8], time: Moment) {
        self.sourcing = None;
        self.transfers().start_restore(reply, time);
    }

    /// Returns why the restore failed, if it did.
    pub fn restore_failure(&self) -> Option<&ApiError> {
        self.backups.as_ref()?.restore_failure()
    }

    /// Returns the reply subject and the response for the client of a failed restore. The response
    /// is sent once the stream's name is free again.
    pub fn restore_failure_reply(&self) -> Option<(&[u8], Vec<u8>)> {
        self.backups.as_ref()?.restore_failure_reply()
    }
}
