//! The message in which the servers of a cluster exchange planned restarts, silences and the
//! history of streams, so that all show the same alerts. Only Trunkline has this message.

use super::envelope::json;
use super::{history, silences};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::rc::Rc;
use trunkline_monitor::MonitorContext;
use trunkline_monitor::events::Digest;
use trunkline_monitor::troubles::silences::Silence;
use trunkline_net::conversation::LocalClient;

pub(super) const SUBJECT: &str = "$SYS._CONSOLE.NOTES";

/// Number of silences per message. That many take under 4 KiB, which fits a small `max_payload`.
const SILENCES_AT_ONCE: usize = 24;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct TroubleNotes {
    /// The sender's cluster. Needed because gateways and leaf nodes carry the system account to
    /// other clusters.
    cluster: String,
    /// The sender's name and id, if it is starting to stop.
    stopping: Option<[String; 2]>,
    /// The names of the servers that have restarted after a planned stop. A restarted server cannot
    /// know that about itself, so the others tell it.
    returned: Vec<String>,
    silences: Vec<Silence>,
    /// History events. Each is parsed on its own, because a later release may have further kinds of
    /// events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    events: Vec<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<Digest>,
}

impl TroubleNotes {
    pub(super) fn of_silences(silences: Vec<Silence>) -> TroubleNotes {
        TroubleNotes {
            silences,
            ..TroubleNotes::default()
        }
    }

    pub(super) fn of_events(events: Vec<Value>) -> TroubleNotes {
        TroubleNotes {
            events,
            ..TroubleNotes::default()
        }
    }

    pub(super) fn of_digest(digest: Digest) -> TroubleNotes {
        TroubleNotes {
            digest: Some(digest),
            ..TroubleNotes::default()
        }
    }

    pub(super) fn send(mut self, context: &MonitorContext, conversation: &mut LocalClient) {
        let state = context.server_state();
        if state.options.cluster.is_some() {
            self.cluster.clone_from(&state.info.topology.cluster);
            conversation.queue_publish(SUBJECT, b"", &json(&self));
        }
    }
}

/// Announces that this server is starting a planned stop.
pub(super) fn announce_planned_stop(context: &MonitorContext, conversation: &mut LocalClient) {
    let state = context.server_state();
    if state.options.cluster.is_none() {
        return;
    }
    let info = &state.info;
    let mut restarts = context.trends.restarts.borrow_mut();
    restarts.record_stop(&info.server_name, &info.server_id, context.clock());
    let notes = TroubleNotes {
        stopping: Some([info.server_name.clone(), info.server_id.clone()]),
        ..TroubleNotes::default()
    };
    notes.send(context, conversation);
}

/// Sends a newly joined server the state that it has missed.
pub(super) fn greet(context: &MonitorContext, conversation: &mut LocalClient) {
    history::send_digest(context, conversation);
    let returned = context.trends.restarts.borrow().returned(context.clock());
    if !returned.is_empty() {
        let notes = TroubleNotes {
            returned,
            ..TroubleNotes::default()
        };
        notes.send(context, conversation);
    }
    for some in context
        .trends
        .silences
        .borrow()
        .all()
        .chunks(SILENCES_AT_ONCE)
    {
        TroubleNotes::of_silences(some.to_vec()).send(context, conversation);
    }
}

/// Handles the notes of another server. Invalid messages are ignored.
pub(super) fn hear(body: &[u8], context: &Rc<MonitorContext>, conversation: &mut LocalClient) {
    let info = &context.server_state().info;
    let notes = serde_json::from_slice::<TroubleNotes>(body).ok();
    let Some(notes) = notes.filter(|it| it.cluster == info.topology.cluster) else {
        return;
    };

    let events = notes.events.into_iter();
    context.merge_events(events.filter_map(|it| serde_json::from_value(it).ok()));
    // While the connection is backed up, skip the response. The sender's next digest will get one.
    if let Some(digest) = &notes.digest
        && conversation.unwritten() < super::UNWRITTEN_MAX
    {
        let missing = context.events().missing_from(digest);
        history::send(&missing, context, conversation);
    }

    let mut restarts = context.trends.restarts.borrow_mut();
    if let Some([name, id]) = &notes.stopping {
        restarts.record_stop(name, id, context.clock());
    }
    if notes.returned.contains(&info.server_name) {
        restarts.record_own_return(&info.server_name, context.clock());
    }
    if silences::merge(context, notes.silences) {
        tokio::task::spawn_local(silences::save(Rc::clone(context)));
    }
}
