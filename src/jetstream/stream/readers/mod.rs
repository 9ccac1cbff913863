//! Read-only requests to a stream: gets, direct gets, digests and stream info.

mod digest;
mod direct;
mod expiry;
mod get;
mod info;

use super::SliceStatus;
use super::core::Core;
use super::replies::Replies;
use expiry::Expiry;
use std::fmt::Debug;
use trunkline_log::Log;

pub(super) use digest::Digest;
pub(super) use direct::DirectGet;
pub(super) use get::{MessageGet, filter_or_all};
pub(super) use info::{StreamInfoJob, stream_info};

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
    waits_for_all_changes: bool,
}

impl<'a> Reader<'a> {
    #[inline]
    pub(super) fn new(core: &'a mut Core) -> Reader<'a> {
        Reader {
            expiry: Expiry::for_stream(core),
            waits_for_all_changes: core.has_consistent_reads && core.log.is_leading(),
            name: &core.config.name,
            log: &mut core.log,
            replies: &mut core.replies,
        }
    }

    /// Returns the status of an unfinished search: more work, or waiting for a read. Returns `None`
    /// if the index reads are failing. The caller then notifies the client, which may retry.
    fn search_status(&self) -> Option<SliceStatus> {
        match SliceStatus::from_search(self.log) {
            SliceStatus::Reading if self.log.files().has_unreadable_index() => None,
            state => Some(state),
        }
    }

    fn respond(&mut self, reply: &[u8], headers: &[u8], payload: &[u8]) {
        if let Some(failure) = crate::failures::from_response(reply, headers, payload) {
            self.replies.failures.add(failure);
        }
        self.replies.respond(self.log, reply, headers, payload);
    }

    fn respond_informational(&mut self, reply: &[u8], headers: &[u8], payload: &[u8]) {
        self.replies
            .respond_informational(self.log, reply, headers, payload);
    }
}
