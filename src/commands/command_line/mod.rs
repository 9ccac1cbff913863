//! The table of the program's commands, and dispatch by name. *Control path*, outside the broker
//! process.
//!
//! A new command needs an entry in `COMMANDS`. The entry adds the command to the help, the
//! suggestions and the completions. A test then requires the manual page to have a paragraph about
//! it.
//!
//! | file | what it does |
//! |---|---|
//! | `help` | the general help, and the selection of a command's help |
//! | `suggestion` | "did you mean" suggestions for an unknown command |
//! | `completions` | `trunkline completions`: the scripts for bash, zsh and fish |

mod completions;
mod help;
mod suggestion;

use crate::description::Description;
use crate::operations::{alerts, dead_letters, history, rebalance, silence};
use crate::output::{show, show_error, show_line};
use crate::{archive, doctor, explain, health, jwt, migrate, store, top};
use trunkline_configuration::config::{CommandLineError, Identity};
use trunkline_server::supervisor::config_file::ProcessConfigEnv;

pub use help::show_help;

/// A command's entry point. Takes the arguments after the command's name, and returns the exit
/// code.
type CommandFn = fn(&Identity, &[String]) -> u8;

/// All commands, in the order that the help lists them.
const COMMANDS: &[(&Description, Option<CommandFn>)] = &[
    // `doctor` has no entry point here. It takes the server's flags, so `parse_command_line` parses
    // it as a separate action.
    (&doctor::DESCRIPTION, None),
    (&health::DESCRIPTION, Some(health::run)),
    (&top::DESCRIPTION, Some(|_, words| top::run(words))),
    (&alerts::DESCRIPTION, Some(alerts::run)),
    (&silence::DESCRIPTION, Some(silence::run)),
    (&history::DESCRIPTION, Some(history::run)),
    (&dead_letters::DESCRIPTION, Some(dead_letters::run)),
    (&rebalance::DESCRIPTION, Some(rebalance::run)),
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
    details: "Also shows the nats-server release whose behaviour this version matches.",
    usages: &[""],
    examples: &[("Show both versions", "version")],
    arguments: Vec::new,
    commands: &[],
};

/// Runs the command `name`, or shows its help if `args` request it. Returns the exit code.
pub fn run(identity: &Identity, name: &str, args: &[String]) -> u8 {
    let Some((description, Some(run))) = find(name) else {
        show_error(format_args!(
            "{}",
            suggestion::unknown_command_error(identity, name)
        ));
        return CommandLineError::EXIT_CODE;
    };
    if requests_help(description, args) {
        show(description.help(&identity.program, args));
        return 0;
    }
    run(identity, args)
}

/// Looks up a command. As in nats-server, names are case-insensitive.
fn find(name: &str) -> Option<(&'static Description, Option<CommandFn>)> {
    let mut commands = COMMANDS.iter().copied();
    commands.find(|(command, _)| command.name.eq_ignore_ascii_case(name))
}

fn descriptions() -> impl Iterator<Item = &'static Description> {
    COMMANDS.iter().map(|(description, _)| *description)
}

/// Whether `args` request help. The bare word `help` counts only in the position of a subcommand.
/// Elsewhere it may name a file or a host.
fn requests_help(description: &Description, args: &[String]) -> bool {
    let is_flag = |arg: &String| matches!(arg.as_str(), "-h" | "--h" | "-help" | "--help");
    let has_commands = !description.commands.is_empty();
    args.iter().any(is_flag) || (has_commands && args.first().is_some_and(|arg| arg == "help"))
}

fn run_store(identity: &Identity, args: &[String]) -> u8 {
    let configure = &|flags: &[String]| migrate::configure(identity, flags);
    let report = &mut |line: &str| show_line(line);
    store::run(
        &identity.program,
        args,
        &ProcessConfigEnv,
        configure,
        report,
    )
}

fn show_version(identity: &Identity, _: &[String]) -> u8 {
    show_line(identity.version_line());
    0
}
