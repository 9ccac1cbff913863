//! Finds the TTLs and schedules of messages that were stored before the stream allowed them.
//! *Control path.*
//!
//! A mirror or source keeps a copied message's TTL and schedule headers, even if its own
//! configuration does not allow those features. When an update enables those features, the leader
//! scans the headers of all messages while the stream is serving. A follower does so when it
//! becomes leader, and a checkpoint records whether the scan is still outstanding.
//!
//! A promoted mirror thus runs the schedules that it has copied, except those that have already
//! published their last message.

use super::{Lifetime, Timers};
use crate::config::StreamConfig;
use crate::stream::SliceStatus;
use crate::stream::headers::{HeaderName, PublishHeaders};
use crate::stream::scan::next_with_headers_from;
use std::fmt::Debug;
use trunkline_log::{Log, Sequence};

/// For each kind of timer, the next message to scan. `None` if no scan is needed.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::stream) struct ScanCursors {
    lifetimes: Option<Sequence>,
    schedules: Option<Sequence>,
}

/// For each kind of timer, whether stored messages may have one that the stream does not know.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) struct MissingTimers {
    pub(in crate::stream) lifetimes: bool,
    pub(in crate::stream) schedules: bool,
}

fn schedules_enabled(config: &StreamConfig) -> bool {
    config.allow_msg_schedules && !config.is_filling()
}

impl Timers {
    /// Handles a configuration update.
    pub(in crate::stream) fn handle_config_update(
        &mut self,
        old: &StreamConfig,
        new: &StreamConfig,
    ) {
        let missing = MissingTimers {
            lifetimes: !old.allow_msg_ttl,
            schedules: !schedules_enabled(old),
        };
        self.request_scan(missing, new);
    }

    pub(in crate::stream) fn missing(&self, config: &StreamConfig) -> MissingTimers {
        MissingTimers {
            lifetimes: !config.allow_msg_ttl || self.scan_cursors.lifetimes.is_some(),
            schedules: !schedules_enabled(config) || self.scan_cursors.schedules.is_some(),
        }
    }

    /// Requests a scan for the kinds of timer that were missing under an earlier configuration.
    pub(in crate::stream) fn request_scan(
        &mut self,
        missing: MissingTimers,
        config: &StreamConfig,
    ) {
        if missing.lifetimes && config.allow_msg_ttl {
            self.scan_cursors.lifetimes = Some(0);
        }
        if missing.schedules && config.allow_msg_schedules {
            self.scan_cursors.schedules = Some(0);
        }
    }

    /// Whether the scan for schedules is unfinished. An unscanned message may have ended a known
    /// schedule.
    #[inline]
    pub(in crate::stream) fn has_unscanned_schedules(&self) -> bool {
        self.scan_cursors.schedules.is_some()
    }

    /// Runs one slice (a bounded amount) of the scan.
    #[inline]
    pub(in crate::stream) fn scan_slice(&mut self, log: &mut Log, now: u64) -> SliceStatus {
        let cursors = self.scan_cursors;
        match cursors.lifetimes.into_iter().chain(cursors.schedules).min() {
            Some(from) => self.scan_from(from, log, now),
            None => SliceStatus::Idle,
        }
    }

    #[cold]
    fn scan_from(&mut self, mut from: Sequence, log: &mut Log, now: u64) -> SliceStatus {
        let slice_end = log.slice_end();
        let status = loop {
            if log.meter.has_reached(slice_end) {
                break SliceStatus::More;
            }
            let message = match next_with_headers_from(log, &mut from) {
                Ok(Some(message)) => message,
                Ok(None) => {
                    self.scan_cursors = ScanCursors::default();
                    return SliceStatus::More;
                }
                Err(status) => break status,
            };

            let headers = PublishHeaders::parse(&message.headers);
            if self.scan_cursors.lifetimes.is_some()
                && let Some(lifetime) = headers.get(HeaderName::Ttl).and_then(Lifetime::parse)
            {
                self.lifetimes
                    .insert(message.sequence, message.time, lifetime);
            }
            if self.has_unscanned_schedules() {
                self.schedules.adopt(log, &message, &headers, now);
            }
        };

        let cursors = &mut self.scan_cursors;
        cursors.lifetimes = cursors.lifetimes.map(|_| from);
        cursors.schedules = cursors.schedules.map(|_| from);
        status
    }
}
