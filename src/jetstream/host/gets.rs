//! Passes direct gets to a stream, in batches. *Hot path.*

use super::stream_host::StreamHost;
use super::view::StreamView;
use crate::consumer::Interest;
use crate::stream::{MessageBatch, Publication};
use trunkline_base::budget::cost;

impl StreamHost {
    /// Passes the get `first` to the stream, along with as many gets from `rest` as the stream
    /// accepts. Rejects `first` if the stream is offline.
    #[inline]
    pub(super) fn handle_direct_gets<'a>(
        &mut self,
        key: u32,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        clients: &mut dyn Interest,
    ) {
        let mut view = self.streams.view(key, &mut self.context);
        // A replica may have to apply more Raft entries before it serves a get. If the first get
        // need not wait for that, neither do the others.
        if let Some(replicas) = &mut self.replicas
            && replicas[key].defer_direct_get(&mut view, first)
        {
            return;
        }
        view.serve_gets(first, rest, clients);
    }
}

impl StreamView<'_> {
    /// Serves gets that need not wait for Raft entries to be applied.
    #[inline]
    pub(super) fn serve_gets<'a>(
        &mut self,
        first: &Publication<'a>,
        rest: &mut impl MessageBatch<'a>,
        clients: &mut dyn Interest,
    ) {
        let time = self.context.responder.time;
        let outcome = self.slot.as_open_mut().and_then(|open| {
            let batched_count = open.stream.handle_get_batch(first, rest, time)?;
            Some((batched_count, open.stream.has_open_requests()))
        });
        // The stream is not open, or the get cannot take the fast path, so handle it as a general
        // request.
        let Some((batched_count, must_run)) = outcome else {
            return self.handle_request(first, None, clients);
        };

        self.slot.steps += (batched_count * cost::BATCHED_MESSAGE) as u64;
        if must_run {
            self.touch()
        } else {
            self.account_work()
        }
    }
}
