//! Passes tap requests to the streams of this shard. With them, the archive (the continuous copy in
//! a bucket) reads the streams. *Control path, between the steps of a turn.*

use crate::shard::Shard;
use trunkline_base::ids::AccountId;
use trunkline_jetstream::ids::StreamId;
use trunkline_log::tap::{TapChunk, TapError, TapRequest, TappedStream};

/// A cursor in the list of streams: the account, and the last of its streams listed so far.
pub type TapCursor = (AccountId, Option<StreamId>);

/// One page of an account's streams.
#[derive(Debug)]
pub struct TapPage {
    pub account: AccountId,
    pub streams: Vec<TappedStream>,
    pub next: TapCursor,
}

impl Shard {
    /// Lists the next page of streams. Returns `None` after the last account.
    pub fn list_for_archive(&mut self, cursor: TapCursor) -> Option<TapPage> {
        let (from, after) = cursor;
        let (&account, &key) = self.storage.by_account.range(from..).next()?;
        let mut streams = Vec::new();
        let last = self.storage.with_host(&mut self.common, key, |host, _| {
            host.list_for_archive(after, &mut streams)
        });

        // Continue within this account, or move on to the next once all its streams are listed.
        let next = (AccountId(account.0 + u32::from(last.is_none())), last);
        Some(TapPage {
            account,
            streams,
            next,
        })
    }

    /// Serves one request of the archive.
    ///
    /// # Errors
    /// If the request cannot be served now.
    pub fn handle_tap_request(
        &mut self,
        account: AccountId,
        stream: StreamId,
        request: TapRequest,
    ) -> Result<TapChunk, TapError> {
        let storage = &mut self.storage;
        let key = storage.find_host(account).ok_or(TapError::NotServedHere)?;
        let response = storage.with_host(&mut self.common, key, |host, context| {
            host.handle_tap_request(stream, request, context)
        });
        self.settle();
        response
    }
}
