//! Declarative command descriptions: what a command does, its arguments, and examples. No I/O.
//!
//! Each command has a description next to its code. Its help, the suggestions after a typo and the
//! shell completions are all generated from it.

use clap::builder::PossibleValuesParser;
use clap::{Arg, Command, ValueHint};
use std::fmt::Write;
use trunkline_base::go_text::go_quote;
use trunkline_configuration::config::SignalCommand;
pub(crate) use trunkline_configuration::config::arguments::{operand, option, switch};
use trunkline_configuration::config::help::{closest_name, with_dashes};
use trunkline_configuration::config::table::{OptionKind, Request, Row};

/// Describes a command or a subcommand.
#[derive(Debug)]
pub(crate) struct Description {
    pub(crate) name: &'static str,
    /// One line without a full stop, for lists of commands.
    pub(crate) summary: &'static str,
    /// Complete sentences, in lines of at most 100 columns.
    pub(crate) details: &'static str,
    /// The usage forms, each given as the arguments after the command's name.
    pub(crate) usages: &'static [&'static str],
    pub(crate) examples: &'static [Example],
    pub(crate) arguments: fn() -> Vec<Arg>,
    pub(crate) commands: &'static [Description],
}

/// An example: its purpose, and the arguments after the program's name.
pub(crate) type Example = (&'static str, &'static str);

impl Description {
    /// Builds the clap command. `parent` is what the user types before this command's name.
    pub(crate) fn to_clap(&self, parent: &str) -> Command {
        let path = format!("{parent} {}", self.name);
        let program = parent.split(' ').next().unwrap_or(parent);
        let examples = examples(program, self.examples);
        Command::new(self.name)
            .bin_name(&path)
            .display_name(&path)
            .no_binary_name(true)
            .version(env!("CARGO_PKG_VERSION"))
            .disable_version_flag(true)
            .disable_help_subcommand(true)
            .about(self.summary)
            .override_usage(self.usage(&path))
            .before_help(format!("{}.\n{}", self.summary, self.details))
            .after_help(format!("Examples:\n{}", examples.trim_end()))
            .help_template("{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}")
            .args((self.arguments)())
            .subcommands(self.commands.iter().map(|command| command.to_clap(&path)))
    }

    /// Renders the help of this command, or of its subcommand if `args` name one.
    pub(crate) fn help(&self, program: &str, args: &[String]) -> String {
        let mut command = match self.find_subcommand(args) {
            Some(command) => command.to_clap(&format!("{program} {}", self.name)),
            None => self.to_clap(program),
        };
        command.render_help().to_string()
    }

    /// Formats the error for rejected arguments: the problem, followed by the usage. An unknown
    /// flag or subcommand is named, with a suggestion if there is one.
    pub(crate) fn usage_error(&self, program: &str, args: &[String]) -> String {
        let (topic, name) = match self.find_subcommand(args) {
            Some(command) => (command, format!("{} {}", self.name, command.name)),
            None => (self, self.name.to_owned()),
        };
        let problem = match topic.commands {
            [] => args.iter().find_map(|arg| topic.unknown_flag_message(arg)),
            _ => Some(topic.missing_command_message(args)),
        };
        let problem = problem
            .as_deref()
            .unwrap_or("has missing or invalid arguments");
        let path = format!("{program} {name}");
        let usage = topic.usage(&path);
        format!("{name} {problem}\nUsage: {usage}\n`{path} --help` says more.")
    }

    /// Returns this command's flag that `arg` resembles, with its dashes.
    pub(crate) fn similar_flag(&self, arg: &str) -> Option<String> {
        let name = flag_name(arg)?.trim_start_matches('-');
        let flags = self.flag_names();
        closest_name(name, flags.iter().map(String::as_str)).map(|name| match name.len() {
            1 => with_dashes(name),
            _ => format!("--{name}"),
        })
    }

    fn find_subcommand(&self, args: &[String]) -> Option<&'static Description> {
        let commands = self.commands;
        let by_name = |arg: &String| commands.iter().find(|command| command.name == arg);
        args.iter().find_map(by_name)
    }

    fn usage(&self, path: &str) -> String {
        let line = |usage_form: &&str| format!("{path} {usage_form}").trim_end().to_owned();
        let lines: Vec<String> = self.usages.iter().map(line).collect();
        lines.join("\n       ")
    }

    /// Returns the names of this command's flags, without dashes.
    fn flag_names(&self) -> Vec<String> {
        let mut names = vec!["help".to_owned()];
        for argument in (self.arguments)() {
            names.extend(argument.get_short().map(String::from));
            names.extend(argument.get_long().map(String::from));
        }
        names
    }

    fn unknown_flag_message(&self, arg: &str) -> Option<String> {
        let flag = flag_name(arg)?;
        match self.similar_flag(arg) {
            Some(similar) if similar == flag => None,
            Some(similar) => Some(format!("has no flag {flag}; did you mean {similar}?")),
            None => Some(format!("has no flag {flag}")),
        }
    }

    fn missing_command_message(&self, args: &[String]) -> String {
        let names: Vec<&str> = self.commands.iter().map(|command| command.name).collect();
        let similar =
            |arg: &String| Some((go_quote(arg), closest_name(arg, names.iter().copied())?));
        match args.iter().find_map(similar) {
            Some((arg, name)) => format!("has no command {arg}; did you mean {name}?"),
            None => format!("needs one of these commands: {}", names.join(", ")),
        }
    }
}

/// Returns the flag in `arg` without its value, which may be a secret. Returns `None` if `arg` is
/// not a flag.
pub(crate) fn flag_name(arg: &str) -> Option<&str> {
    arg.split('=').next().filter(|name| name.starts_with('-'))
}

/// Formats examples as lines that can be pasted into a shell.
pub(crate) fn examples(program: &str, examples: &[Example]) -> String {
    let mut text = String::new();
    for (purpose, args) in examples {
        let _ = writeln!(text, "  # {purpose}\n  {program} {args}");
    }
    text
}

/// `-c FILE` and `--config FILE`.
pub(crate) fn config(help: &'static str) -> Arg {
    option("config", "FILE", help).short('c')
}

/// Builds the server flag `name` from its row in the option table.
pub(crate) fn server_flag(name: &'static str, row: &Row) -> Arg {
    if row.is_switch() {
        return switch(name, row.help);
    }
    // Use the operand's name as the placeholder only if it consists of letters, because other
    // characters are special in the completion scripts.
    let value = row.operand.trim_matches(['<', '>']).to_uppercase();
    let is_plain = value.bytes().all(|byte| byte.is_ascii_uppercase());
    let flag = option(name, if is_plain { &value } else { "VALUE" }, row.help);
    let choices = match row.kind {
        OptionKind::Request(Request::Signal) => {
            SignalCommand::ALL.map(SignalCommand::name).to_vec()
        }
        _ => match CHOICES.iter().find(|(name, _)| row.flags.contains(name)) {
            Some((_, choices)) => choices.to_vec(),
            None => return flag,
        },
    };
    one_of(flag, choices)
}

/// Restricts a flag's value to one of `choices`. The flag's help text must list them.
pub(crate) fn one_of(flag: Arg, choices: impl IntoIterator<Item = &'static str>) -> Arg {
    flag.value_parser(PossibleValuesParser::new(choices))
        .hide_possible_values(true)
        // With any other hint, bash adds no space after the completed word.
        .value_hint(ValueHint::Unknown)
}

/// The server flags that take one of a fixed set of values.
const CHOICES: &[(&str, &[&str])] = &[
    ("io", &["auto", "io_uring", "epoll"]),
    ("pin", &["auto", "always", "never"]),
    ("placement", &["pack", "spread"]),
    ("log_format", &["text", "json"]),
    ("store", &["memory", "file"]),
];

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_configuration::config::table::{OptionsBuilder, find_flag};

    #[test]
    fn the_server_takes_each_word_that_is_offered_for_its_flags() {
        for (flag, choices) in CHOICES {
            let row = find_flag(flag).unwrap();
            for choice in *choices {
                assert_eq!(
                    row.set(&mut OptionsBuilder::default(), choice),
                    Ok(()),
                    "{flag}"
                );
            }
        }
    }
}
