//! Requests that read a stream and change nothing: gets, direct gets, and its state.

mod direct;
mod expiry;
mod get;
mod info;

use super::Rest;
use super::replies::Replies;
use trunkline_log::Log;

pub(super) use direct::DirectGet;
pub(super) use expiry::Expiry;
pub(super) use get::{Get, Search, filter};
pub(super) use info::Show;

/// All that a get needs of its stream.
#[derive(Debug)]
pub(super) struct Reader<'a> {
    /// The name of the stream.
    pub(super) name: &'a str,
    pub(super) log: &'a mut Log,
    pub(super) replies: &'a mut Replies,
    pub(super) expiry: Expiry,
}

impl Reader<'_> {
    /// Why a search has ended without a result. `None` if it waits for reads that fail: the client
    /// is told, and may ask again.
    fn rest_of_search(&self) -> Option<Rest> {
        match Rest::of_search(self.log) {
            Rest::Reading if self.log.files().index_has_failed() => None,
            rest => Some(rest),
        }
    }

    fn answer(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        self.replies.answer(self.log, to, headers, payload);
    }

    fn inform(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        self.replies.inform(self.log, to, headers, payload);
    }
}
