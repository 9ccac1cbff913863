//! Read-only requests to a stream: gets, direct gets, digests and stream info.

mod digest;
mod direct;
mod expiry;
mod get;
mod info;

use super::Rest;
use super::core::Core;
use super::replies::Replies;
use expiry::Expiry;
use std::fmt::Debug;
use trunkline_log::Log;

pub(super) use digest::Digest;
pub(super) use direct::DirectGet;
pub(super) use get::{Get, filter};
pub(super) use info::{Show, stream_info};

/// The parts of a stream that a get needs.
#[derive(Debug)]
pub(super) struct Reader<'a> {
    /// The stream's name.
    name: &'a str,
    log: &'a mut Log,
    replies: &'a mut Replies,
    expiry: Expiry,
    /// Whether this is the leader of a stream with consistent reads. A get could otherwise miss a
    /// message because of a removal that is later rolled back, so no direct get is answered until
    /// all earlier changes are committed.
    awaits_all: bool,
}

impl<'a> Reader<'a> {
    #[inline]
    pub(super) fn of(core: &'a mut Core) -> Reader<'a> {
        Reader {
            expiry: Expiry::of(core),
            awaits_all: core.has_consistent_reads && core.log.is_leading(),
            name: &core.config.name,
            log: &mut core.log,
            replies: &mut core.replies,
        }
    }

    /// Returns the status of an unfinished search: more work, or waiting for a read. Returns `None`
    /// if the index reads are failing. The caller then notifies the client, which may retry.
    fn rest_of_search(&self) -> Option<Rest> {
        match Rest::of_search(self.log) {
            Rest::Reading if self.log.files().index_has_failed() => None,
            rest => Some(rest),
        }
    }

    fn answer(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        if let Some(failure) = crate::failures::of_answer(to, headers, payload) {
            self.replies.failures.add(failure);
        }
        self.replies.answer(self.log, to, headers, payload);
    }

    fn inform(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        self.replies.inform(self.log, to, headers, payload);
    }
}
