//! Passes tap requests to the streams of this shard. With them, the archive (the continuous copy in
//! a bucket) reads the streams. *Control path, between the steps of a turn.*

use crate::shard::Shard;
use trunkline_base::ids::AccountId;
use trunkline_coordinator::Coordinator;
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
    pub fn list_for_archive(&mut self, (from, after): TapCursor) -> Option<TapPage> {
        let accounts = &self.sessions.members.jetstream_accounts.by_account;
        let (account, id) = accounts
            .range(from..)
            .next()
            .map(|(account, id)| (*account, *id))?;
        let mut streams = Vec::new();
        let mut last = None;
        self.sessions.with_jetstream_session(id, |session, _| {
            last = session.list_for_archive(after, &mut streams);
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
        let mut response = Err(TapError::NotServedHere);
        if let Some(id) = self
            .sessions
            .members
            .jetstream_accounts
            .by_account
            .get(&account)
        {
            self.sessions
                .with_jetstream_session(*id, |session, context| {
                    response = session.handle_tap_request(stream, request, context);
                });
            self.sessions.settle();
        }
        response
    }

    /// The coordinator, which only the first shard of a clustered server has.
    pub fn coordinator(&self) -> Option<&Coordinator> {
        self.sessions.running_coordinator()
    }
}
