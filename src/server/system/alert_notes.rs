//! The message in which the servers of a cluster exchange planned restarts, silences and the
//! history of streams, so that all show the same alerts. Only Trunkline has this message.

use super::envelope::json;
use super::{history, silences};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::rc::Rc;
use trunkline_monitor::MonitorContext;
use trunkline_monitor::alerts::silences::Silence;
use trunkline_net::conversation::LocalClient;

pub(super) const SUBJECT: &str = "$SYS._CONSOLE.NOTES";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AlertNotes {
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
    repair: Option<history::Repair>,
}

impl AlertNotes {
    pub(super) fn from_silences(silences: Vec<Silence>) -> AlertNotes {
        AlertNotes {
            silences,
            ..AlertNotes::default()
        }
    }

    pub(super) fn from_events(events: Vec<Value>) -> AlertNotes {
        AlertNotes {
            events,
            ..AlertNotes::default()
        }
    }

    pub(super) fn from_repair(repair: history::Repair) -> AlertNotes {
        AlertNotes {
            repair: Some(repair),
            ..AlertNotes::default()
        }
    }

    pub(super) fn send(mut self, context: &MonitorContext, client: &mut LocalClient) {
        let state = context.server_state();
        if state.options.cluster.is_some() {
            self.cluster.clone_from(&state.info.topology.cluster);
            client.queue_publish(SUBJECT, b"", &json(&self));
        }
    }
}

/// Announces that this server is starting a planned stop.
pub(super) fn announce_planned_stop(context: &MonitorContext, client: &mut LocalClient) {
    let state = context.server_state();
    if state.options.cluster.is_none() {
        return;
    }

    let info = &state.info;
    let mut restarts = context.alert_state.restarts.borrow_mut();
    restarts.record_stop(&info.server_name, &info.server_id, context.clock());
    let notes = AlertNotes {
        stopping: Some([info.server_name.clone(), info.server_id.clone()]),
        ..AlertNotes::default()
    };
    notes.send(context, client);
}

/// Sends a newly joined server the state that it has missed.
pub(super) fn send_initial_state(context: &MonitorContext, client: &mut LocalClient) {
    history::offer(context, client);

    let restarts = &context.alert_state.restarts;
    let returned = restarts.borrow().returned(context.clock());
    if !returned.is_empty() {
        let notes = AlertNotes {
            returned,
            ..AlertNotes::default()
        };
        notes.send(context, client);
    }

    let silences = context.alert_state.silences.borrow().all();
    for batch in history::batches(silences, history::event_bytes_max(context)) {
        AlertNotes::from_silences(batch).send(context, client);
    }
}

/// Handles the notes of another server. Invalid messages are ignored.
pub(super) fn handle_notes(body: &[u8], context: &Rc<MonitorContext>, client: &mut LocalClient) {
    let info = &context.server_state().info;
    let notes = serde_json::from_slice::<AlertNotes>(body).ok();
    let Some(notes) = notes.filter(|received| received.cluster == info.topology.cluster) else {
        return;
    };

    let events = notes.events.into_iter();
    context.merge_events(events.filter_map(|received| serde_json::from_value(received).ok()));
    // While the connection is backed up, skip the response. The next offer starts a new exchange.
    if let Some(repair) = notes.repair
        && client.unwritten_len() < super::MAX_UNWRITTEN_BYTES
    {
        history::handle_repair(repair, context, client);
    }

    let mut restarts = context.alert_state.restarts.borrow_mut();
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
