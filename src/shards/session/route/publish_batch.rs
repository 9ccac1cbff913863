//! Routes a publish batch received on a route: consecutive publishes or acks from the remote
//! server's clients that go the same way. *Hot path* of streams in a cluster.
//!
//! Invariant: a publish batch ends before any message for which the `messages` module would do more
//! than route it.

use super::Route;
use crate::session::connected_user::is_reserved_reply;
use crate::session::role::Context;
use trunkline_base::budget::Budget;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::parser::Limits;
use trunkline_protocols::protocol::publish_batch::{PublishBatchReader, RouteVerbs};
use trunkline_protocols::protocol::route::LINE_BYTES_MAX;
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::ConsumedBatch;
use trunkline_routing::tracing::request::TraceRequest;

/// The size of the verb, two spaces and the line end.
const FRAME_BYTES: usize = 8;

impl Route {
    /// Publishes the batch at the start of `bytes`, if there is one. `account_name` and `subject`
    /// are the account and subject of its first line.
    #[inline(never)]
    pub(super) fn publish_batch(
        &mut self,
        bytes: &[u8],
        account_name: &[u8],
        subject: &[u8],
        payload_max: usize,
        context: &mut Context<'_>,
    ) -> ConsumedBatch {
        let settings = context.settings;
        let Some(account) = self.account_named(account_name, context) else {
            return ConsumedBatch::default();
        };
        if self.kind != LinkKind::Route || settings.system == Some(account) {
            return ConsumedBatch::default();
        }

        let config = settings.accounts.get(account);
        let account_traces = config.is_some_and(|config| config.message_trace.is_some());
        // Deliveries, measured requests and requests from other clusters have reserved reply
        // subjects.
        let is_batchable = |message: &Message<'_>, _: &mut Budget| {
            !is_reserved_reply(message.reply())
                && (message.header_len.is_none()
                    || !TraceRequest::may_be_in(message.headers(), account_traces))
        };

        let limits = Limits {
            control_line: LINE_BYTES_MAX.saturating_sub(account_name.len() + FRAME_BYTES),
            payload: payload_max,
            headers: true,
        };
        let reader = PublishBatchReader::new(bytes, RouteVerbs(account_name), limits);
        let router = &mut *context.router;
        let publisher = self.publisher(account, router);
        let consumed = router.publish_batch(publisher, subject, reader, is_batchable);

        let account_traffic = router.links.traffic_mut(account, self.kind.family());
        account_traffic.received.add(consumed.traffic);
        router.counters.from_links.add(consumed.traffic);
        self.received.add(consumed.traffic);
        consumed
    }
}
