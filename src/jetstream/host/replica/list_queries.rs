//! Responds to the meta leader's queries, which gather stream info for a list request. *Control
//! path.*
//!
//! Invariant: a response names a group's leader only if a majority has confirmed that leader after
//! the query arrived.

use super::StreamReplica;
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
        let slot = &mut *view.slot;
        let now = view.context.responder.time.now;
        let is_serving = slot.is_serving;
        let has_capacity = self.list_requests.len() < MAX_WAITING_QUERIES;
        let log = slot.recovered_stream().map(|stream| stream.log_mut());
        let Some(log) = log.filter(|log| with_info && is_serving && log.is_replicated()) else {
            return self.send_query_response(view, query_id, from, with_info.then_some(is_serving));
        };
        if !has_capacity {
            // Too many queries are waiting, so respond without naming a leader.
            return self.send_query_response(view, query_id, from, Some(false));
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

            self.send_query_response(view, query.query_id, query.from, Some(is_confirmed));
            self.list_requests.pop_front();
        }
    }

    /// Sends the response to a query. `include_leader` is `None` if only the stream's usage was
    /// requested.
    fn send_query_response(
        &self,
        view: &mut StreamView<'_>,
        query_id: u64,
        from: Peer,
        include_leader: Option<bool>,
    ) {
        let info = include_leader.and_then(|include_leader| self.list_info(view, include_leader));
        let info = info.and_then(|info| serde_json::to_value(info.for_client()).ok());
        let response = ControlMessage::Surveyed(query_id, self.usage(view.slot), info);
        view.context.send_control(from, &response);
    }
}
