//! Serves the history of streams (a log of events about them) to clients, and exchanges it with the
//! other servers.
//!
//! A server broadcasts each new event. To repair lost messages, it also offers a checksum of its
//! events, periodically and when a server joins. `monitor::events::repair` describes the exchange
//! that follows if they differ.

use super::alert_notes::AlertNotes;
use super::envelope::Content;
use super::handler::{Publication, RequestHandler, requester};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::ClientNumber;
use trunkline_jetstream::history::Event;
use trunkline_monitor::MonitorContext;
use trunkline_monitor::events::{EventRange, public_json};
use trunkline_net::conversation::{LocalClient, ReceivedMessage};
use trunkline_routing::auth::Operation;
use trunkline_shards::shard::command::{Command, CommandResponse};

pub(super) const OFFER_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum size of the events in one message, unless `max_payload` is lower.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Space for the fields around the events.
const ENVELOPE_BYTES: usize = 1024;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Request {
    /// Only the system account may name an account other than its own.
    account: String,
    /// Empty for all streams of the account.
    stream: String,
    /// Empty for all events of the streams.
    consumer: String,
    offset: usize,
}

/// One step of the exchange in which two servers find the events that one of them lacks.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Repair {
    /// The sender's id.
    from: String,
    /// The recipient's id, or `None` for all servers.
    to: Option<String>,
    step: RepairStep,
    ranges: Vec<EventRange>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum RepairStep {
    Offer,
    Request,
}

/// Responds to `$TRUNKLINE.HISTORY`.
pub(super) async fn respond(handler: &RequestHandler, message: &ReceivedMessage) -> Publication {
    let context = &handler.context;
    let content = match page(context, message).await {
        Ok(page) => Content::Data(page.to_string().into_bytes()),
        Err(error) => Content::BadRequest(error),
    };
    let response = handler.envelope.build_response(context, &content);
    Publication::plain(&message.reply, response)
}

async fn page(context: &MonitorContext, message: &ReceivedMessage) -> Result<Value, String> {
    let options = &context.server_state().options;
    if options.jetstream.is_none() && options.cluster.is_none() {
        return Err("this server has no JetStream, so it keeps no history".to_owned());
    }

    let mut request = if message.body.trim_ascii().is_empty() {
        Request::default()
    } else {
        serde_json::from_slice(&message.body).map_err(|error| format!("invalid JSON: {error}"))?
    };

    // The server has put the requester's account into the subject.
    let account = message.subject.rsplit('.').next().unwrap_or_default();
    if request.account.is_empty() {
        account.clone_into(&mut request.account);
    }
    if account != context.system_account() {
        check_permission(context, account, message, &request.account, &request.stream).await?;
    }

    let history = context.events();
    let mut events = history.newest_first(&request.account, &request.stream);
    if !request.consumer.is_empty() {
        events.retain(|event| event.consumer == request.consumer);
    }

    let mut remaining_bytes = event_bytes_max(context);
    let rows = events.iter().skip(request.offset).map_while(|event| {
        let row = truncate_to_fit(public_json(event, true), event_bytes_max(context));
        remaining_bytes = remaining_bytes.checked_sub(row.to_string().len() + 1)?;
        Some(row)
    });
    let rows: Vec<Value> = rows.collect();
    if rows.is_empty() && request.offset < events.len() {
        return Err("the server's max_payload is too small for an event".to_owned());
    }
    Ok(json!({"total": events.len(), "offset": request.offset, "events": rows}))
}

/// Checks that a requester in `account` may read about `stream` of `wanted_account`. That takes the
/// permission to get the stream's info or, for all streams, to list them. For a user with grants,
/// the session has also checked that they cover the whole stream (`Authorizer::authorize_history`).
pub(super) async fn check_permission(
    context: &MonitorContext,
    account: &str,
    message: &ReceivedMessage,
    wanted_account: &str,
    stream: &str,
) -> Result<(), String> {
    let requester = requester(&message.headers).map_err(|()| "the requester is unknown")?;
    if wanted_account != account || requester.account != account {
        return Err("only a user of the system account may read about another account".into());
    }
    if !context.server_state().info.auth_required {
        return Ok(());
    }

    let subject = match stream {
        "" => "$JS.API.STREAM.LIST".to_owned(),
        stream => format!("$JS.API.STREAM.INFO.{stream}"),
    };
    let operation = Operation::new(&subject, "", "")?;
    let explain = |client| Command::Explain(client, operation.clone());
    match context
        .run_for_client(ClientNumber(requester.id), explain)
        .await?
    {
        CommandResponse::Explained(explanation) if explanation.allowed => Ok(()),
        _ => Err(format!("reading this needs the permission for {subject}")),
    }
}

/// The space for events in one message.
pub(super) fn event_bytes_max(context: &MonitorContext) -> usize {
    let max_payload = context.server_state().options.max_payload;
    let max_payload = usize::try_from(max_payload).unwrap_or(usize::MAX);
    max_payload
        .min(MESSAGE_BYTES_MAX)
        .saturating_sub(ENVELOPE_BYTES)
}

/// Empties an event's list of `changes` if the event would otherwise exceed `bytes_max`.
fn truncate_to_fit(mut event: Value, bytes_max: usize) -> Value {
    if event.to_string().len() >= bytes_max {
        event["changes"] = json!([]);
    }
    event
}

/// Broadcasts events to the other servers of the cluster.
pub(super) fn broadcast_events(
    events: &[Arc<Event>],
    context: &MonitorContext,
    client: &mut LocalClient,
) {
    let bytes_max = event_bytes_max(context);
    let events = events
        .iter()
        .map(|event| truncate_to_fit(json!(**event), bytes_max));
    for batch in batches(events, bytes_max) {
        AlertNotes::from_events(batch).send(context, client);
    }
}

/// Lets the other servers ask for the events that they lack.
pub(super) fn offer(context: &MonitorContext, client: &mut LocalClient) {
    let ranges = vec![context.events().first_offer()];
    send_repair(None, RepairStep::Offer, ranges, context, client);
}

pub(super) fn handle_repair(repair: Repair, context: &MonitorContext, client: &mut LocalClient) {
    let own_id = &context.server_state().info.server_id;
    if repair.from == *own_id || repair.to.is_some_and(|to| to != *own_id) {
        return;
    }

    let (step, ranges) = match repair.step {
        RepairStep::Offer => (
            RepairStep::Request,
            context.history.handle_offers(repair.ranges),
        ),
        RepairStep::Request => (
            RepairStep::Offer,
            context.history.handle_requests(&repair.ranges),
        ),
    };
    send_repair(Some(&repair.from), step, ranges, context, client);
}

fn send_repair(
    to: Option<&str>,
    step: RepairStep,
    ranges: Vec<EventRange>,
    context: &MonitorContext,
    client: &mut LocalClient,
) {
    for ranges in batches(ranges, event_bytes_max(context)) {
        let repair = Repair {
            from: context.server_state().info.server_id.clone(),
            to: to.map(str::to_owned),
            step,
            ranges,
        };
        AlertNotes::from_repair(repair).send(context, client);
    }
}

/// Divides items into lists whose JSON has at most `bytes_max`. Omits an item that is larger.
pub(super) fn batches<T: Serialize>(
    items: impl IntoIterator<Item = T>,
    bytes_max: usize,
) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut free_bytes = 0;
    for item in items {
        let bytes = super::envelope::json(&item).len() + 1;
        if bytes > bytes_max {
            continue;
        }

        match batches.last_mut() {
            Some(batch) if bytes <= free_bytes => batch.push(item),
            _ => {
                batches.push(vec![item]);
                free_bytes = bytes_max;
            }
        }
        free_bytes -= bytes;
    }
    batches
}
