//! Drives the snapshots, the restore and the filling of a stream. *Off the hot path.*

use super::backup::{FillTarget, RestoreProgress};
use super::follower::Follower;
use super::{Quota, Rest, Stream};
use crate::consumer::{Interest, Moment};
use crate::errors::ApiError;
use trunkline_base::clock::Now;

impl Stream {
    /// Whether a snapshot, its restore or its filling is under way.
    #[inline]
    pub fn has_transfers(&self) -> bool {
        self.backups.is_some()
    }

    /// Does one slice of these. `is_serving`: the stream is known to clients, or would be if it
    /// were whole.
    pub fn run_transfers(
        &mut self,
        quota: &Quota,
        is_serving: bool,
        time: Moment,
        clients: &mut dyn Interest,
    ) -> Rest {
        self.core.time = time;
        let Some(own) = &mut self.backups else {
            return Rest::Idle;
        };
        let rest = own.run_snapshots(&mut self.core, quota, clients);
        let target = &mut FillTarget {
            follower: Follower::new(&mut self.core, &mut self.admission),
            watch: &mut self.watch,
            sourcing: &mut self.sourcing,
        };
        let rest = rest.or(own.run_fill(target, quota));
        match own.run_restore(&mut target.follower, quota, is_serving) {
            RestoreProgress::Slice(of_restore) => return rest.or(of_restore),
            RestoreProgress::Whole(positions) => {
                self.feeds().begin_feeds_at(positions);
                self.core.open_ledger(None, time.wall);
                self.resume_leading();
            }
            RestoreProgress::Concluded(show) => self.begin_showing(*show),
        }
        rest.or(Rest::More)
    }

    /// When [`Stream::run_transfers`] has something to do, if no event comes first.
    #[inline]
    pub fn transfers_next_time(&self) -> Now {
        self.backups
            .as_ref()
            .map_or(Now::NEVER, |own| own.next_time())
    }

    /// Whether it is not whole yet.
    #[inline]
    pub fn is_restoring(&self) -> bool {
        self.core.is_restoring
    }

    /// Lets a new stream wait for its snapshot, and tells the client where to send that.
    pub fn begin_restore(&mut self, reply: &[u8], time: Moment) {
        self.sourcing = None;
        self.transfers().begin_restore(reply, time);
    }

    /// Why its restore has failed.
    pub fn restore_failure(&self) -> Option<&ApiError> {
        self.backups.as_ref()?.restore_failure()
    }

    /// The reply subject of the client of a restore that has failed, and its answer. It gets that
    /// when the name of the stream is free again.
    pub fn restore_failure_reply(&self) -> Option<(&[u8], Vec<u8>)> {
        self.backups.as_ref()?.restore_failure_reply()
    }
}
