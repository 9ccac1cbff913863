//! `trunkline --help` and `trunkline help COMMAND`.
//!
//! The general help shows the first steps, then the commands, and then the server flags in
//! nats-server's layout.

use super::{descriptions, find, suggestion};
use crate::description::{Example, examples};
use crate::output::{show, show_error};
use std::fmt::Write;
use trunkline_configuration::config::Identity;
use trunkline_configuration::config::help::flags_help_text;

pub(super) const SUMMARY: &str = "Show the help of a command, with examples";

const FIRST_STEPS: &[Example] = &[
    (
        "Try it: a server on port 4222, with streams in ./data and a console at http://127.0.0.1:8280",
        "-js -sd data -a 127.0.0.1 --console 8280 -m 8222",
    ),
    ("Watch in a terminal what that server does", "top"),
    (
        "Run a server with a configuration file of nats-server or your own; -t only checks the file",
        "-c nats.conf",
    ),
];

/// Shows the help of the command named by the first word of `topic`. As in nats-server, an unknown
/// topic shows the general help and is not an error.
pub fn show_help(identity: &Identity, topic: &[String]) {
    let program = &identity.program;
    let Some((name, args)) = topic.split_first() else {
        return show(general_help(program));
    };
    if let Some((description, _)) = find(name) {
        return show(description.help(program, args));
    }
    show(general_help(program));
    if let Some(command) = suggestion::similar_command(name).filter(|command| command != "help") {
        show_error(format_args!(
            "\n{program}: did you mean `{program} help {command}`?"
        ));
    }
}

fn general_help(program: &str) -> String {
    let mut text = format!(
        "Trunkline is a message broker that speaks the NATS protocol.\n\n\
         First steps:\n{}\n\
         Usage: {program} [options]\n       {program} COMMAND [arguments]\n\n\
         Commands:\n",
        examples(program, FIRST_STEPS)
    );
    let commands = descriptions().map(|command| (command.name, command.summary));
    for (name, summary) in commands.chain([("help", SUMMARY)]) {
        let _ = writeln!(text, "  {name:13}{summary}");
    }
    let _ = write!(
        text,
        "\nWithout a command, {program} runs a server with the options below.\n{}\n\
         This help begins with the first steps and the commands. `{program} help COMMAND` explains \
         one.\n",
        flags_help_text()
    );
    text
}
