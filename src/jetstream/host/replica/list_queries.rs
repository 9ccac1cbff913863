//! Responds to the meta leader's queries, which gather stream info for a list request. *Control
//! path.*
//!
//! Invariant: a response names a group's leader only if a majority has confirmed that leader after
//! the query arrived.

use super::StreamReplica;
use crate::api::StreamInfo;
use crate::cluster::messages::ControlMessage;
use crate::host::view::StreamView;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::Peer;
use trunkline_log::Position;

/// A query that is waiting at a leader.
#[derive(Debug)]
pub(super) struct ListQuery {
    query_id: u64,
    from: Peer,
    /// Leadership is confirmed once the stream's log is committed up to this position.
    position: Position,
    deadline: MonoTime,
}

/// After this time, the stream is reported without a leader. A list request waits 2 s for its
/// streams.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of waiting queries. The meta leader gathers no more lists than this at once.
const MAX_WAITING_QUERIES: usize = 256;

impl StreamReplica {
    pub(super) fn handle_list_query(
        &mut self,
        view: &mut StreamView<'_>,
        query_id: u64,
        from: Peer,
        with_info: bool,
    ) {
        if !with_info {
            return self.send_query_response(view, query_id, from, None);
        }

        // Only the leader of a group needs a confirmation.
        let now = view.context.responder.time.now;
        let is_serving = view.slot.is_serving;
        let log = view.slot.recovered_stream().map(|stream| stream.log_mut());
        let Some(log) = log.filter(|log| is_serving && log.is_replicated()) else {
            let info = self.list_info(view, is_serving);
            return self.send_query_response(view, query_id, from, info);
        };
        if self.list_requests.len() >= MAX_WAITING_QUERIES {
            // Too many queries are waiting, so respond without naming a leader.
            let info = self.list_info(view, false);
            return self.send_query_response(view, query_id, from, info);
        }

        log.confirm_leadership();
        let query = ListQuery {
            query_id,
            from,
            position: log.end(),
            deadline: now.after(CONFIRM_TIMEOUT),
        };
        self.list_requests.push_back(query);
        view.context.scheduler.busy.push(view.key);
    }

    /// Responds to the queries that are confirmed or have timed out. Returns the next deadline.
    #[inline]
    pub(super) fn run_list_queries(&mut self, view: &mut StreamView<'_>) -> MonoTime {
        loop {
            let now = view.context.responder.time.now;
            let Some(query) = self.list_requests.front() else {
                return MonoTime::NEVER;
            };

            let mut is_confirmed = false;
            if view.slot.is_serving
                && let Some(open) = view.slot.as_open()
            {
                is_confirmed = open.stream.log().durable() >= query.position;
                if !is_confirmed && query.deadline > now {
                    return query.deadline;
                }
            }

            let info = self.list_info(view, is_confirmed);
            self.send_query_response(view, query.query_id, query.from, info);
            self.list_requests.pop_front();
        }
    }

    /// Responds with the stream's usage, and with `info` if there is one.
    fn send_query_response(
        &self,
        view: &mut StreamView<'_>,
        query_id: u64,
        from: Peer,
        info: Option<StreamInfo>,
    ) {
        let info = info.and_then(|info| serde_json::to_value(info.for_client()).ok());
        let response = ControlMessage::Surveyed(query_id, self.usage(view.slot), info);
        view.context.send_control(from, &response);
    }
}
