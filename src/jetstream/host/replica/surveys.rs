//! Responds to the meta leader's queries, which gather stream info for a list request. *Control
//! path.*
//!
//! Invariant: a response names a group's leader only if a majority has confirmed that leader after
//! the query arrived.

use super::StreamReplica;
use crate::cluster::messages::{self, ControlMessage};
use crate::cluster::subjects;
use crate::host::view::StreamView;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::Peer;
use trunkline_log::Position;

/// A query that is waiting at a leader.
#[derive(Debug)]
pub(super) struct Survey {
    number: u64,
    from: Peer,
    /// Leadership is confirmed once the stream's log is committed up to this position.
    position: Position,
    until: Now,
}

/// After this time, the stream is reported without a leader. A list request waits 2 s for its
/// streams.
const CONFIRM_WITHIN: Duration = Duration::from_millis(1500);
/// Maximum number of waiting queries. The meta leader gathers no more lists than this at once.
const WAITING_MAX: usize = 256;

impl StreamReplica {
    pub(super) fn handle_survey(
        &mut self,
        view: &mut StreamView<'_>,
        number: u64,
        from: Peer,
        with_info: bool,
    ) {
        let slot = &mut *view.slot;
        let now = view.context.responder.time.now;
        let is_serving = slot.is_serving;
        let has_room = self.surveys.len() < WAITING_MAX;
        let log = slot.recovered_stream().map(|stream| stream.log_mut());
        let Some(log) = log.filter(|log| with_info && is_serving && log.is_replicated()) else {
            return self.send_survey_response(view, number, from, with_info.then_some(is_serving));
        };
        if !has_room {
            // Too many queries are waiting, so respond without naming a leader.
            return self.send_survey_response(view, number, from, Some(false));
        }
        log.confirm_lead();
        let survey = Survey {
            number,
            from,
            position: log.end(),
            until: now.after(CONFIRM_WITHIN),
        };
        self.surveys.push_back(survey);
        view.context.scheduler.busy.add(view.key);
    }

    /// Responds to the queries that are confirmed or have timed out. Returns the next deadline.
    #[inline]
    pub(super) fn run_surveys(&mut self, view: &mut StreamView<'_>) -> Now {
        loop {
            let slot = &mut *view.slot;
            let now = view.context.responder.time.now;
            let oldest = self.surveys.front();
            let Some(&Survey {
                number,
                from,
                position,
                until,
            }) = oldest
            else {
                return Now::NEVER;
            };
            let open = slot.as_open().filter(|_| slot.is_serving);
            let is_confirmed = open.is_some_and(|it| it.stream.log().durable() >= position);
            if open.is_some() && !is_confirmed && until > now {
                return until;
            }
            self.surveys.pop_front();
            self.send_survey_response(view, number, from, Some(is_confirmed));
        }
    }

    /// Sends the response to a query. `include_leader` is `None` if only the stream's usage was
    /// requested.
    fn send_survey_response(
        &self,
        view: &mut StreamView<'_>,
        number: u64,
        from: Peer,
        names_leader: Option<bool>,
    ) {
        let info = names_leader.and_then(|names_leader| self.shown(view, names_leader));
        let is_strict = view.context.responder.server.is_strict;
        let info = info.and_then(|info| serde_json::to_value(info.for_client(is_strict)).ok());
        let answer = ControlMessage::Surveyed(number, self.usage(view.slot), info);
        let subject = subjects::coordinator(view.context.known_peers().cluster, from);
        view.context
            .cluster_mut()
            .messages
            .push_back((subject, messages::write(&answer)));
    }
}
