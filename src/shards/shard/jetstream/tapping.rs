//! Passes the archive's questions to the streams of this shard. *Control path, between the steps of
//! a turn.*

use crate::shard::Shard;
use trunkline_base::ids::AccountId;
use trunkline_coordinator::Coordinator;
use trunkline_jetstream::ids::StreamId;
use trunkline_log::tap::{Chunk, TapRefusal, TapRequest, TappedStream};

/// Where a list of streams goes on: the account, and the last of its streams so far.
pub type TapCursor = (AccountId, Option<StreamId>);

/// Some streams of one account.
#[derive(Debug)]
pub struct TapPage {
    pub account: AccountId,
    pub streams: Vec<TappedStream>,
    pub next: TapCursor,
}

impl Shard {
    /// `None` behind the last account.
    pub fn list_for_archive(&mut self, (from, after): TapCursor) -> Option<TapPage> {
        let all = &self.sessions.members.jetstream_accounts.by_account;
        let (account, id) = all
            .range(from..)
            .next()
            .map(|(account, id)| (*account, *id))?;
        let mut streams = Vec::new();
        let mut last = None;
        self.sessions.with_jetstream_session(id, |session, _| {
            last = session.list_for_archive(after, &mut streams);
        });
        let next = (AccountId(account.0 + u32::from(last.is_none())), last);
        Some(TapPage {
            account,
            streams,
            next,
        })
    }

    /// # Errors
    /// If there is no answer now.
    pub fn answer_tap(
        &mut self,
        account: AccountId,
        stream: StreamId,
        request: TapRequest,
    ) -> Result<Chunk, TapRefusal> {
        let mut answer = Err(TapRefusal::Elsewhere);
        if let Some(id) = self
            .sessions
            .members
            .jetstream_accounts
            .by_account
            .get(&account)
        {
            self.sessions
                .with_jetstream_session(*id, |session, context| {
                    answer = session.answer_tap(stream, request, context);
                });
            self.sessions.settle();
        }
        answer
    }

    /// Only the first shard of a server in a cluster has one.
    pub fn coordinator(&self) -> Option<&Coordinator> {
        self.sessions.running_coordinator()
    }
}
