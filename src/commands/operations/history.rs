//! `trunkline history`: lists who changed a stream or a consumer, and what that discarded.

use super::session::{Result, Session, with_common_flags};
use super::table::{Column, resource, text, time};
use crate::description::{Description, operand, option};
use crate::output::show_error;
use clap::{Arg, value_parser};
use serde_json::{Value, json};
use std::collections::HashSet;
use trunkline_configuration::config::Identity;

pub(crate) const DESCRIPTION: Description = Description {
    name: "history",
    summary: "List the changes to streams and consumers, newest first",
    details: "The history also covers streams and consumers that were deleted.",
    usages: &["[STREAM [CONSUMER]] [--account NAME] [--limit N] [--json]"],
    examples: &[("Find who deleted a consumer", "history ORDERS billing")],
    arguments,
    commands: &[],
};

const COLUMNS: &[Column] = &[
    ("time", |event| time(&event["time"])),
    ("resource", resource),
    ("by", actor),
    ("event", description),
];

fn arguments() -> Vec<Arg> {
    with_common_flags(vec![
        operand("stream", "STREAM", "Only this stream"),
        operand("consumer", "CONSUMER", "Only this consumer"),
        option(
            "account",
            "NAME",
            "The account, for a user of the system account",
        ),
        option("limit", "N", "The number of events")
            .value_parser(value_parser!(u32).range(1..))
            .default_value("100"),
    ])
}

pub(crate) fn run(identity: &Identity, args: &[String]) -> u8 {
    Session::run(&DESCRIPTION, identity, args, list)
}

fn list(session: &Session) -> Result<()> {
    let limit: &u32 = session
        .arguments
        .get_one("limit")
        .expect("it has a default");
    let limit = *limit as usize;
    let mut request = json!({});
    for field in ["account", "stream", "consumer"] {
        if !session.argument(field).is_empty() {
            request[field] = json!(session.argument(field));
        }
    }

    // New events shift the pages, which then repeat some.
    let mut ids = HashSet::new();
    let mut events = Vec::new();
    let mut offset = 0;
    let total = loop {
        request["offset"] = json!(offset);
        let page = session.service("HISTORY", &request)?;
        let rows = page["events"].as_array().map_or(&[][..], Vec::as_slice);
        offset += rows.len() as u64;
        events.extend(
            rows.iter()
                .filter(|event| ids.insert(text(&event["id"])))
                .cloned(),
        );

        let total = page["total"].as_u64().unwrap_or(0);
        if rows.is_empty() || offset >= total || events.len() >= limit {
            break total;
        }
    };

    events.truncate(limit);
    let if_empty = if session.argument("account").is_empty() {
        "No events in your own account."
    } else {
        "No events."
    };
    session.show(COLUMNS, &events, if_empty);
    if total > limit as u64 {
        show_error(format_args!(
            "These are {limit} of {total} events; --limit shows more."
        ));
    }
    Ok(())
}

fn actor(event: &Value) -> String {
    let Some(client) = event.get("by") else {
        return format!("server {:.20}", text(&event["server"]));
    };
    let mut names = ["user", "name", "host"]
        .map(|field| text(&client[field]))
        .to_vec();
    names.retain(|name| !name.is_empty());
    if names.is_empty() {
        return "a remote client".to_owned();
    }
    names.join(", ")
}

/// The summary, and what an update has changed.
fn description(event: &Value) -> String {
    let mut parts = vec![text(&event["summary"])];
    if text(&event["action"]).ends_with("_updated") {
        for change in event["changes"].as_array().into_iter().flatten() {
            let field = text(&change["field"]);
            parts.push(format!("{field}: {} -> {}", change["old"], change["new"]));
        }
    }
    parts.join("; ")
}
