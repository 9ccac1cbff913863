//! `trunkline alerts`: lists the alerts of a server or a cluster.

use super::session::{Session, account_flag, with_common_flags};
use super::table::{Column, account, resource, text, time};
use crate::description::{Description, option};
use clap::Arg;
use serde_json::Value;
use trunkline_configuration::config::Identity;

pub(crate) const DESCRIPTION: Description = Description {
    name: "alerts",
    summary: "List the active alerts",
    details: "A user sees the alerts of its account, and one of the system account sees all. Exits\n\
              with 1 if a server has not responded, and with 2 on error.",
    usages: &["[--account NAME] [--search WORDS] [--json]"],
    examples: &[("List the alerts of a cluster", "alerts --context admin")],
    arguments,
    commands: &[],
};

const COLUMNS: &[Column] = &[
    ("id", |row| text(&row["id"])),
    ("severity", severity),
    ("started", started),
    ("account", account),
    ("resource", resource),
    ("kind", |row| text(&row["kind"])),
    ("summary", |row| text(&row["text"])),
];

fn arguments() -> Vec<Arg> {
    let search = option("search", "WORDS", "Only the alerts with all of these words");
    with_common_flags(vec![account_flag(), search])
}

pub(crate) fn run(identity: &Identity, args: &[String]) -> u8 {
    Session::run(&DESCRIPTION, identity, args, |session| {
        let alerts = session.list("troubles", session.argument("search"))?;
        session.show(COLUMNS, &alerts, "No alerts.");
        Ok(())
    })
}

fn severity(alert: &Value) -> String {
    if alert["silenced_until"].is_null() {
        text(&alert["level"])
    } else {
        "silenced".to_owned()
    }
}

fn started(alert: &Value) -> String {
    let at = time(&alert["started_at"]);
    if alert["started_before"] == true {
        format!("before {at}")
    } else {
        at
    }
}
