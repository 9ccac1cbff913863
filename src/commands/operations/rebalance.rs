//! `trunkline rebalance`: shows how a cluster would even out its servers, and runs that.

use super::session::{Result, Session, with_common_flags};
use super::table::{Column, account, show_rows, text};
use crate::description::{Description, switch};
use crate::output::{sanitize, show_line};
use clap::Arg;
use serde_json::{Value, json};
use trunkline_configuration::config::Identity;

pub(crate) const DESCRIPTION: Description = Description {
    name: "rebalance",
    summary: "Show, run or stop the plan that evens out a cluster's replicas and leaders",
    details: "Needs a user of the system account. A run continues after the command has ended.",
    usages: &["[--run | --stop] [--json]"],
    examples: &[
        ("Show the plan", "rebalance --context admin"),
        ("Run it", "rebalance --context admin --run"),
    ],
    arguments,
    commands: &[],
};

const SERVER_COLUMNS: &[Column] = &[
    ("server", |server| text(&server["name"])),
    ("file bytes", |server| planned_change(server, "storage")),
    ("memory bytes", |server| planned_change(server, "memory")),
    ("leaders", |server| planned_change(server, "leaders")),
];

const MOVE_COLUMNS: &[Column] = &[
    ("account", account),
    ("stream", |row| text(&row["stream"])),
    ("moves", |row| text(&row["kind"])),
    ("from", |row| text(&row["from"])),
    ("to", |row| text(&row["to"])),
    ("bytes", |row| text(&row["bytes"])),
];

fn arguments() -> Vec<Arg> {
    with_common_flags(vec![
        switch("run", "Start moving replicas and leaders").group("action"),
        switch("stop", "Start no further moves").group("action"),
    ])
}

pub(crate) fn run(identity: &Identity, args: &[String]) -> u8 {
    Session::run(&DESCRIPTION, identity, args, rebalance)
}

fn rebalance(session: &Session) -> Result<()> {
    let should_run = session.arguments.get_flag("run");
    let body = if should_run || session.arguments.get_flag("stop") {
        json!({ "run": should_run })
    } else {
        json!({})
    };
    let plan = session.api("META.REBALANCE", &body).map_err(|reason| {
        format!("{reason}. Rebalancing needs a JetStream cluster and its system account")
    })?;
    if session.is_json() {
        show_line(format_args!("{plan:#}"));
        return Ok(());
    }

    let rows = |field: &str| plan[field].as_array().map_or(&[][..], Vec::as_slice);
    show_rows(SERVER_COLUMNS, rows("servers"));
    if !rows("moves").is_empty() {
        show_line("");
        show_rows(MOVE_COLUMNS, rows("moves"));
    }

    let mut notes = Vec::new();
    if plan["more"] == true {
        notes.push("The plan has further moves.".to_owned());
    } else if !rows("uneven").is_empty() {
        notes.push(format!(
            "These servers stay far from the mean: {}.",
            text(&plan["uneven"])
        ));
    }
    if !text(&plan["paused"]).is_empty() {
        notes.push(format!("Nothing moves while {}.", text(&plan["paused"])));
    }
    for awaited in rows("waiting_for") {
        notes.push(format!("Waiting for {}.", text(&awaited["stream"])));
    }
    if plan["done"] == true {
        notes.push("No further move would help.".to_owned());
    } else if plan["running"] == true && rows("moves").is_empty() {
        notes.push("The run has no moves left to start.".to_owned());
    } else if plan["running"] == true {
        notes.push("The cluster is rebalancing.".to_owned());
    } else if !rows("moves").is_empty() {
        notes.push("The plan is not running; --run starts it.".to_owned());
    }

    show_line("");
    for note in notes {
        show_line(sanitize(note));
    }
    Ok(())
}

fn planned_change(server: &Value, field: &str) -> String {
    format!("{} -> {}", server[field], server["planned"][field])
}
