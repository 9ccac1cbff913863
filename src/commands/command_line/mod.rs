//! The list of the program's commands, and the way from a name to its command. *Control path*, in
//! a process that is no broker.
//!
//! A new command needs an entry in `COMMANDS`. The help, the suggestions and the completions then
//! have it, and a test asks for its paragraph in the manual page.
//!
//! | file | what it does |
//! |---|---|
//! | `help` | the general help, and the choice of a command's help |
//! | `suggestion` | what a word that is no command may have meant |
//! | `completions` | `trunkline completions`: the scripts for bash, zsh and fish |

mod completions;
mod help;
mod suggestion;

use crate::description::Description;
use crate::output::{show, show_error, show_line};
use crate::{archive, doctor, explain, health, jwt, migrate, store, top};
use trunkline_configuration::config::{CommandLineError, Identity};
use trunkline_server::supervisor::config_file::ProcessSurroundings;

pub use help::show_help;

/// Runs a command with the words behind its name, and returns the exit code.
type Run = fn(&Identity, &[String]) -> u8;

/// All commands, in the order of the help.
const COMMANDS: &[(&Description, Option<Run>)] = &[
    // It takes the server's flags, so `parse_command_line` reads it as an action of its own.
    (&doctor::DESCRIPTION, None),
    (&health::DESCRIPTION, Some(health::run)),
    (&top::DESCRIPTION, Some(|_, words| top::run(words))),
    (&explain::DESCRIPTION, Some(explain::run)),
    (&jwt::DESCRIPTION, Some(jwt::run)),
    (&store::DESCRIPTION, Some(run_store)),
    (&archive::DESCRIPTION, Some(archive::run)),
    (&migrate::DESCRIPTION, Some(migrate::run)),
    (&completions::DESCRIPTION, Some(completions::run)),
    (&VERSION, Some(show_version)),
];

const VERSION: Description = Description {
    name: "version",
    summary: "Show the version",
    details: "It also names the release of nats-server whose behaviour this one matches.",
    forms: &[""],
    examples: &[("Show both versions", "version")],
    arguments: Vec::new,
    commands: &[],
};

/// Runs the command `name`, or shows its help if `words` ask for that. Returns the exit code.
pub fn run(identity: &Identity, name: &str, words: &[String]) -> u8 {
    let Some((description, Some(run))) = find(name) else {
        show_error(format_args!("{}", suggestion::refusal(identity, name)));
        return CommandLineError::EXIT_CODE;
    };
    if asks_for_help(description, words) {
        show(description.help(&identity.program, words));
        return 0;
    }
    run(identity, words)
}

/// As in nats-server, the case of a name does not matter.
fn find(name: &str) -> Option<(&'static Description, Option<Run>)> {
    let mut all = COMMANDS.iter().copied();
    all.find(|(it, _)| it.name.eq_ignore_ascii_case(name))
}

fn descriptions() -> impl Iterator<Item = &'static Description> {
    COMMANDS.iter().map(|(description, _)| *description)
}

/// The word `help` counts only in the place of a command. Elsewhere it may name a file or a host.
fn asks_for_help(description: &Description, words: &[String]) -> bool {
    let is_flag = |word: &String| matches!(word.as_str(), "-h" | "--h" | "-help" | "--help");
    let has_commands = !description.commands.is_empty();
    words.iter().any(is_flag) || (has_commands && words.first().is_some_and(|it| it == "help"))
}

fn run_store(identity: &Identity, words: &[String]) -> u8 {
    let configure = &|flags: &[String]| migrate::configure(identity, flags);
    let say = &mut |line: &str| show_line(line);
    store::run(
        &identity.program,
        words,
        &ProcessSurroundings,
        configure,
        say,
    )
}

fn show_version(identity: &Identity, _: &[String]) -> u8 {
    show_line(identity.version_line());
    0
}
