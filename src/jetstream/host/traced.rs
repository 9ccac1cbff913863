//! Handles traced messages, for which the stream reports the outcome. *Off the hot path.*

use super::JetStreamAccount;
use super::interests::SubscriptionRole;
use crate::consumer::{Interest, Moment};
use crate::interest::InterestId;
use crate::stream::Publication;
use trunkline_protocols::events::trace::{DESTINATION, DISABLED, StreamStep};
use trunkline_protocols::protocol::headers;

impl JetStreamAccount {
    /// Like [`JetStreamAccount::handle_message`], for a traced message. Returns its stream's trace
    /// step, if the message is for a stream. A trace-only message changes nothing.
    pub fn handle_traced(
        &mut self,
        id: InterestId,
        message: &Publication<'_>,
        is_trace_only: bool,
        time: Moment,
        clients: &mut dyn Interest,
    ) -> Option<StreamStep> {
        let Some((key, SubscriptionRole::Messages)) = self.host.context.interests.get(id) else {
            if !is_trace_only {
                self.handle_message(id, message, time, clients);
            }
            return None;
        };

        // Store the message with tracing disabled. Otherwise every delivery to a consumer would
        // request a trace from other servers again.
        let headers = headers::with(message.headers, DESTINATION, DISABLED.as_bytes());
        let message = Publication {
            headers: &headers,
            ..*message
        };

        let host = &mut self.host;
        host.context.responder.time = time;
        if host.streams[key].is_open()
            && let Some(open) = host.streams[key].as_open_mut()
        {
            let mut quota = host.context.quota(open, Some(&message));
            quota.is_paced = clients.is_publisher_paced();

            let step = open
                .stream
                .intake()
                .publish_traced(&message, is_trace_only, &quota, time);
            host.view(key).touch();
            return Some(step);
        }

        // The stream is not open. Report the trace step now, without waiting for its files to be
        // read.
        if !is_trace_only {
            host.handle_message(id, &message, clients);
        } else if host.streams[key].failure().is_none() {
            host.view(key).load();
        }

        let slot = &host.streams[key];
        Some(StreamStep {
            stream: slot.name.clone(),
            error: match slot.failure() {
                Some(_) => "stream is offline".to_owned(),
                None => String::new(),
            },
            ..StreamStep::default()
        })
    }
}
