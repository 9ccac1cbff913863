//! `trunkline silence`: lists, sets and ends silences, and dismisses losses.

use super::session::{Result, Session, account_flag, with_common_flags};
use super::table::{Column, account, resource, text, time};
use crate::description::{Description, operand, option, switch};
use crate::output::{sanitize, show_line};
use clap::Arg;
use serde_json::{Value, json};
use trunkline_configuration::config::Identity;
use trunkline_configuration::config::duration::parse_duration;

pub(crate) const DESCRIPTION: Description = Description {
    name: "silence",
    summary: "Silence or dismiss an alert, or list the silences",
    details: "The id is in the list of alerts or of silences. A silence applies to all users and to\n\
              the metrics, and lasts at most 30 days.",
    usages: &["[--json]", "ID --for DURATION | --end | --dismiss"],
    examples: &[
        (
            "List the silences, also those of inactive alerts",
            "silence",
        ),
        (
            "Silence an alert during a repair",
            "silence 4Kq9vTzX --for 8h",
        ),
    ],
    arguments,
    commands: &[],
};

const COLUMNS: &[Column] = &[
    ("id", |row| text(&row["id"])),
    ("until", |row| time(&row["silenced_until"])),
    ("account", account),
    ("resource", resource),
    ("kind", |row| text(&row["kind"])),
    ("failure", |row| text(&row["failure"])),
];

fn arguments() -> Vec<Arg> {
    let actions = [
        option("for", "DURATION", "Silence the alert, as in 30m, 8h or 7d").value_parser(seconds),
        switch("end", "End the silence"),
        switch(
            "dismiss",
            "Clear an alert about a loss, until the next loss",
        ),
    ];
    let mut arguments = vec![operand("id", "ID", "The alert or the silence")];
    arguments.extend(actions.map(|flag| flag.group("action").requires("id")));
    arguments.push(account_flag());
    with_common_flags(arguments)
}

fn seconds(text: &str) -> std::result::Result<u64, &'static str> {
    let seconds = match text.strip_suffix('d') {
        Some(days) => days.parse().ok().map(|days: u32| u64::from(days) * 86_400),
        None => parse_duration(text).map(|duration| duration.as_secs()),
    };
    let positive = seconds.filter(|seconds| *seconds > 0);
    positive.ok_or("expected a duration of at least a second, such as 30m, 8h or 7d")
}

pub(crate) fn run(identity: &Identity, args: &[String]) -> u8 {
    Session::run(&DESCRIPTION, identity, args, |session| {
        if session.argument("id").is_empty() {
            session.show(COLUMNS, &session.list("silences", "")?, "No silences.");
            return Ok(());
        }
        change(session)
    })
}

fn change(session: &Session) -> Result<()> {
    let arguments = &session.arguments;
    let (mut request, outcome) = if let Some(seconds) = arguments.get_one::<u64>("for") {
        let mut target = find(session, &["troubles", "silences"])?;
        // A silenced alert is shown as a notice, so its silence has the level to keep.
        if !target["silenced_until"].is_null() {
            target["level"] = find(session, &["silences", "troubles"])?["level"].take();
        }
        target["seconds"] = json!(seconds);
        (target, "Silenced")
    } else if arguments.get_flag("end") {
        let mut target = find(session, &["silences"])?;
        target["seconds"] = json!(0);
        (target, "Ended the silence of")
    } else if arguments.get_flag("dismiss") {
        let target = find(session, &["troubles"])?;
        if target["last_loss"].is_null() {
            return Err("only an alert about a loss can be dismissed; use --for".to_owned());
        }
        (target, "Dismissed")
    } else {
        return Err("give one of --for, --end and --dismiss".to_owned());
    };

    request["stored"] = session.service("SILENCE", &request)?["stored"].take();
    if session.is_json() {
        show_line(format_args!("{request:#}"));
    } else {
        let name = [
            text(&request["id"]),
            text(&request["kind"]),
            resource(&request),
        ];
        show_line(sanitize(format!("{outcome} {}", name.join(" ").trim_end())));
    }
    Ok(())
}

/// The first row with the given id in these lists.
fn find(session: &Session, lists: &[&str]) -> Result<Value> {
    let id = session.argument("id");
    for list in lists {
        let mut rows = session.list(list, "")?.into_iter();
        if let Some(row) = rows.find(|row| row["id"] == id) {
            return Ok(row);
        }
    }

    let noun = if lists == ["silences"] {
        "silence"
    } else {
        "active alert"
    };
    Err(format!("no {noun} has the id {id:?}"))
}
