//! Describes history events in words. No I/O.

use serde_json::{Value, json};
use trunkline_jetstream::history::{Action, Actor, Event};
use trunkline_jetstream::ledger::Cause;

/// What happened, as in "Stream deleted, discarding 500 unfinished messages".
pub fn summary(event: &Event) -> String {
    let messages = pluralize(event.messages, "message");
    let requests = match event.count {
        1 => String::new(),
        count => format!(" in {count} requests"),
    };
    let description = match event.action {
        Action::StreamCreated => "Stream created".to_owned(),
        Action::StreamRestored => "Restore from a backup started".to_owned(),
        Action::StreamUpdated => "Stream updated".to_owned(),
        Action::Trimmed => format!("Removed {messages} to apply the new configuration"),
        Action::StreamDeleted if event.uncounted => {
            "Stream deleted while offline, with an unknown number of messages".to_owned()
        }
        Action::StreamDeleted if event.messages > event.discarded => {
            format!("Stream deleted with {messages}")
        }
        Action::StreamDeleted => "Stream deleted".to_owned(),
        Action::Purged => format!("Purged {messages}{requests}"),
        Action::MessageDeleted => format!("Deleted {messages}"),
        Action::ConsumerCreated => "Consumer created".to_owned(),
        Action::ConsumerUpdated => "Consumer updated".to_owned(),
        Action::ConsumerReset => "Consumer reset".to_owned(),
        Action::ConsumerDeleted => "Consumer deleted".to_owned(),
        Action::ConsumerExpired => "Consumer expired after its inactive_threshold".to_owned(),
        Action::StepdownRequested => format!("Leader {} asked to step down", event.server),
        Action::LeaderElected => format!("Server {} became the leader", event.server),
        Action::Discarded => return describe_discard(event),
        Action::MessagesLost => "Acknowledged messages were lost, or may have been".to_owned(),
    };

    if event.discarded > 0 {
        let discarded = unfinished_messages(event.discarded);
        format!("{description}, discarding {discarded}")
    } else if event.unfinished > 0 {
        let unfinished = unfinished_messages(event.unfinished);
        format!("{description}, with {unfinished}")
    } else {
        description
    }
}

fn describe_discard(event: &Event) -> String {
    let messages = unfinished_messages(event.discarded);
    match event.cause {
        Some(Cause::MaxDeliver) => format!("Gave up on {messages} after max_deliver attempts"),
        Some(Cause::Origin) => format!("Skipped up to {messages} that the origin no longer had"),
        Some(Cause::Ttl) => format!("Discarded {messages} whose TTL expired"),
        Some(Cause::Rollup) => format!("Discarded {messages} in a rollup"),
        Some(Cause::Abandoned) => format!("Discarded {messages} with an ephemeral consumer"),
        cause => {
            let limit = json!(cause);
            let limit = limit.as_str().unwrap_or("a limit");
            format!("Discarded {messages} because of {limit}")
        }
    }
}

fn unfinished_messages(count: u64) -> String {
    pluralize(count, "unfinished message")
}

/// Formats a count with its noun, pluralized as needed.
pub(crate) fn pluralize(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// An event as JSON, with its summary added. The requester is included only if `with_client` is
/// set.
pub fn public_json(event: &Event, with_client: bool) -> Value {
    let mut row = json!(event);
    row["summary"] = summary(event).into();
    if !with_client && let Some(fields) = row.as_object_mut() {
        fields.remove("by");
    }
    row
}

/// The log line for an event that has lost `count` more messages. Names are quoted, so that a
/// client cannot forge a line.
pub(super) fn log_line(event: &Event, count: u64) -> String {
    let mut line = format!("Stream {:?} of account {:?}", event.stream, event.account);
    if !event.consumer.is_empty() {
        line += &format!(", consumer {:?}", event.consumer);
    }
    line += &format!(": {}", summary(event));
    if count < event.lost_work() {
        line += &format!(" ({count} since the last report)");
    }
    if let Some(actor) = &event.by {
        line += &format!(", requested by {}", describe_actor(actor));
    }
    line
}

fn describe_actor(actor: &Actor) -> String {
    // There is no connection id if the client is not known to this server.
    if actor.cid == 0 {
        return format!("a remote client of account {:?}", actor.account);
    }
    let client = format!(
        "client {:?} at {:?}, connection {} on {:?}",
        actor.name, actor.host, actor.cid, actor.server
    );
    if actor.user.is_empty() {
        client
    } else {
        format!("user {:?}, {client}", actor.user)
    }
}
