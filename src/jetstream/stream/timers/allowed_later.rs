//! Finds the TTLs and schedules of messages that were stored before the stream allowed them.
//! *Control path.*
//!
//! A mirror or source keeps a copied message's TTL and schedule headers, even if its own
//! configuration does not allow those features. When an update enables those features, the leader
//! scans the headers of all messages while the stream is serving. A follower does so when it
//! becomes leader, and a checkpoint records whether the scan is still outstanding.

use super::{Lifetime, Timers};
use crate::config::StreamConfig;
use crate::stream::Rest;
use crate::stream::headers::{Name, PublishHeaders};
use crate::stream::scan::next_with_headers_from;
use std::fmt::Debug;
use trunkline_log::{Log, Sequence};

/// For each kind of timer, the next message to scan. `None` if no scan is needed.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::stream) struct Unknown {
    lifetimes: Option<Sequence>,
    schedules: Option<Sequence>,
}

fn keeps_schedules(config: &StreamConfig) -> bool {
    config.allow_msg_schedules && !config.is_filling()
}

impl Timers {
    /// Handles a configuration update.
    pub(in crate::stream) fn follow_update(&mut self, old: &StreamConfig, new: &StreamConfig) {
        self.resume([!old.allow_msg_ttl, !keeps_schedules(old)], new);
    }

    /// Returns two flags: whether the TTLs of stored messages may be missing, and whether their
    /// schedules may be.
    pub(in crate::stream) fn lacks(&self, config: &StreamConfig) -> [bool; 2] {
        [
            !config.allow_msg_ttl || self.unknown.lifetimes.is_some(),
            !keeps_schedules(config) || self.unknown.schedules.is_some(),
        ]
    }

    /// Requests a scan for the kinds of timer that [`Timers::needs_scan`] reported under an earlier
    /// configuration.
    pub(in crate::stream) fn resume(&mut self, lacks: [bool; 2], config: &StreamConfig) {
        if lacks[0] && config.allow_msg_ttl {
            self.unknown.lifetimes = Some(0);
        }
        if lacks[1] && config.allow_msg_schedules {
            self.unknown.schedules = Some(0);
        }
    }

    /// Whether the scan for schedules is unfinished. An unscanned message may have ended a known
    /// schedule.
    #[inline]
    pub(in crate::stream) fn doubts_schedules(&self) -> bool {
        self.unknown.schedules.is_some()
    }

    /// Runs one slice (a bounded amount) of the scan.
    #[inline]
    pub(in crate::stream) fn find_unknown(&mut self, log: &mut Log, now: u64) -> Rest {
        let unknown = self.unknown;
        match unknown.lifetimes.into_iter().chain(unknown.schedules).min() {
            Some(from) => self.find_unknown_from(from, log, now),
            None => Rest::Idle,
        }
    }

    #[cold]
    fn find_unknown_from(&mut self, mut from: Sequence, log: &mut Log, now: u64) -> Rest {
        let slice = log.slice();
        let rest = loop {
            if log.meter.has_reached(slice) {
                break Rest::More;
            }
            let message = match next_with_headers_from(log, &mut from) {
                Ok(Some(message)) => message,
                Ok(None) => {
                    self.unknown = Unknown::default();
                    return Rest::More;
                }
                Err(rest) => break rest,
            };
            let headers = PublishHeaders::of(&message.headers);
            if self.unknown.lifetimes.is_some()
                && let Some(lifetime) = headers.get(Name::Ttl).and_then(Lifetime::read)
            {
                self.lifetimes
                    .insert(message.sequence, message.time, lifetime);
            }
            if self.doubts_schedules() {
                self.schedules.adopt(log, &message, &headers, now);
            }
        };
        for next in [&mut self.unknown.lifetimes, &mut self.unknown.schedules] {
            *next = next.map(|_| from);
        }
        rest
    }
}
