//! Parses the command line.
//!
//! *Control path.* No I/O.
//!
//! Flags follow Go's `flag` package, because existing nats-server scripts rely on it:
//! - one dash or two, and `-name value` or `-name=value`;
//! - boolean flags only as `-name` or `-name=value`;
//! - if a flag is repeated, the last one wins;
//! - the first argument that is not a flag ends the flags.
//!
//! clap does not support long flags with one dash, so the arguments are first normalized, and then
//! parsed by clap according to the option table.
//!
//! Subcommands and their help live in the `commands` crate. Only `doctor` is parsed here, because
//! it takes the server's flags.
//!
//! On an invalid flag, nats-server prints its usage and exits with 0. Trunkline exits with 1 on
//! every error.

use super::file::FileRequest;
use super::flags::{Flag, Flags};
use super::help::{closest_name, with_dashes};
use super::identity::Identity;
use super::io::Io;
use super::language::ConfigEnv;
use super::pin::Pin;
use super::table::{
    OptionKind, Options, OptionsBuilder, Request, STREAMING, ValueError, find_flag, parse_go_bool,
    rows,
};
use clap::{Arg, ArgAction, Command};
use std::ffi::OsString;
use std::fmt;
use trunkline_base::cold::SortCold;
use trunkline_base::go_text::go_quote;

/// What the program should do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Run the server.
    Run(Box<Options>),
    /// Load a configuration file, then either run the server or report whether the file is valid.
    Configure(Box<FileRequest>),
    /// Print the help for the named command, or the general help, and exit with 0.
    Help(Vec<String>),
    /// Print the text of `--help_tls` and exit with 0.
    TlsHelp,
    /// Print [`Identity::version_line`] to standard output and exit with 0.
    Version,
    /// Send a signal to a running server.
    Signal(SignalRequest),
    /// Examine the machine, and report whether the server can run on it.
    Doctor {
        /// The server's shard count, if specified.
        shards: Option<u8>,
        memory_limit: Option<u64>,
        pin: Pin,
        io: Io,
        /// A store directory whose disk should be benchmarked.
        store: Option<String>,
        /// A configuration file whose archive should be tested.
        config: Option<String>,
    },
    /// Run a subcommand with the remaining arguments. `name` has not been validated.
    Command { name: String, words: Vec<String> },
}

/// `--signal command[=target]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignalRequest {
    pub command: SignalCommand,
    /// A pid, the path of a pid file, or a pid prefix followed by `*`. `None` means the only server
    /// on this machine.
    pub target: Option<String>,
}

/// The commands that `--signal` accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalCommand {
    Stop,
    Quit,
    Term,
    Reopen,
    Reload,
    LameDuck,
}

impl SignalCommand {
    pub fn name(self) -> &'static str {
        match self {
            SignalCommand::Stop => "stop",
            SignalCommand::Quit => "quit",
            SignalCommand::Term => "term",
            SignalCommand::Reopen => "reopen",
            SignalCommand::Reload => "reload",
            SignalCommand::LameDuck => "ldm",
        }
    }

    pub const ALL: [SignalCommand; 6] = [
        SignalCommand::Stop,
        SignalCommand::Quit,
        SignalCommand::Term,
        SignalCommand::Reopen,
        SignalCommand::Reload,
        SignalCommand::LameDuck,
    ];
}

/// An invalid command line. Holds the complete message for standard error, without a trailing
/// newline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandLineError(String);

impl CommandLineError {
    /// The exit code of the program.
    pub const EXIT_CODE: u8 = 1;
}

impl fmt::Display for CommandLineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CommandLineError {}

/// Parses `arguments`, which exclude the program name.
///
/// As in nats-server, all flags are parsed first. Version, help, a subcommand and a signal then
/// take precedence, in that order.
///
/// # Errors
/// Every message starts with the program name. nats-server omits it in errors about flags.
pub fn parse_command_line(
    identity: &Identity,
    arguments: &[OsString],
    environment: &dyn ConfigEnv,
) -> Result<Action, CommandLineError> {
    let with_program = |text| CommandLineError(format!("{}: {text}", identity.program));
    parse_action(identity, arguments, environment).map_err(with_program)
}

fn parse_action(
    identity: &Identity,
    arguments: &[OsString],
    environment: &dyn ConfigEnv,
) -> Result<Action, String> {
    let (mut flags, mut words) = flags(normalise(arguments)?)?;
    let store = if words
        .first()
        .is_some_and(|word| word.to_lowercase() == "doctor")
    {
        parse_doctor_arguments(&words[1..], &mut flags)?
    } else {
        None
    };

    let is_streaming_flag = |flag: &Flag| STREAMING.iter().any(|row| std::ptr::eq(row, flag.row));
    let has_streaming = identity.is_streaming_server() || flags.iter().any(is_streaming_flag);
    // For nats-streaming-server, `max_subs` limits a channel rather than a NATS client.
    if has_streaming && let Some(channel_row) = find_flag("msu") {
        for flag in flags.iter_mut().filter(|flag| flag.name == "max_subs") {
            flag.row = channel_row;
        }
    }

    let mut builder = OptionsBuilder::default();
    let mut action_flags = ActionFlags::default();
    for flag in &flags {
        flag.store(&mut builder)
            .map_err(|error| bad_value(flag, &error))?;
        if let OptionKind::Request(request) = flag.row.kind {
            action_flags.record(request, flag)?;
        }
    }

    if action_flags.version {
        return Ok(Action::Version);
    }
    if action_flags.help {
        return Ok(Action::Help(words));
    }
    if action_flags.tls_help {
        return Ok(Action::TlsHelp);
    }

    match words.first().map(|word| word.to_lowercase()).as_deref() {
        None => {}
        Some("help") => return Ok(Action::Help(words.split_off(1))),
        Some("doctor") => {
            return Ok(Action::Doctor {
                shards: builder.options.shards,
                memory_limit: builder.options.memory_limit,
                pin: builder.options.pin,
                io: builder.options.io,
                store,
                config: action_flags.config,
            });
        }
        Some(_) => {
            let name = words.remove(0);
            return Ok(Action::Command { name, words });
        }
    }

    if let Some(text) = action_flags.signal {
        return parse_signal(&text).map(Action::Signal);
    }
    if action_flags.reload_path.is_some() && !action_flags.check {
        return Err("--test_reload can only be used together with -t".to_owned());
    }

    // As in nats-streaming-server, a single file configures both the server and streaming.
    if let Some(path) = action_flags
        .config
        .or_else(|| action_flags.streaming_config.clone())
    {
        return Ok(Action::Configure(Box::new(FileRequest {
            streaming_path: action_flags
                .streaming_config
                .filter(|streaming_path| *streaming_path != path),
            has_streaming,
            path,
            check_only: action_flags.check,
            reload_path: action_flags.reload_path,
            uses_hub_jetstream: false,
            flags: Flags(flags),
        })));
    }

    if action_flags.check {
        let text = "must specify [-c, --config] option to check configuration file syntax";
        return Err(text.to_owned());
    }

    builder.streaming.is_enabled = has_streaming;
    builder.streaming.read_key_variable(environment);
    builder
        .finish(environment)
        .map(|options| Action::Run(Box::new(options)))
        .map_err(|conflict| conflict.text)
}

/// Parses the arguments after `doctor`, appending any server flags to `server_flags`. Returns the
/// directory whose disk should be benchmarked.
fn parse_doctor_arguments(
    words: &[String],
    server_flags: &mut Vec<Flag>,
) -> Result<Option<String>, String> {
    let arguments: Vec<OsString> = words.iter().map(OsString::from).collect();
    let (parsed, positional) = flags(normalise(&arguments)?)?;
    if let Some(word) = positional.first() {
        let word = go_quote(word);
        return Err(format!(
            "doctor takes only flags, such as --store DIR, but got {word}"
        ));
    }
    // For nats-streaming-server, `--store` names a type of store.
    let is_store_type = |value: &str| ["memory", "file", "sql"].contains(&&*value.to_lowercase());
    let mut directory = None;
    for flag in parsed {
        if flag.name == "store" && !is_store_type(&flag.value) {
            directory = Some(flag.value);
            continue;
        }
        if flag.name == "store_dir" {
            directory.get_or_insert_with(|| flag.value.clone());
        }
        server_flags.push(flag);
    }
    Ok(directory)
}

/// Flags that request an action instead of setting an option.
#[derive(Debug, Default)]
struct ActionFlags {
    config: Option<String>,
    streaming_config: Option<String>,
    check: bool,
    reload_path: Option<String>,
    help: bool,
    tls_help: bool,
    version: bool,
    signal: Option<String>,
}

impl ActionFlags {
    fn record(&mut self, request: Request, flag: &Flag) -> Result<(), String> {
        let parse_switch =
            || parse_go_bool(&flag.value).ok_or_else(|| bad_value(flag, &ValueError::NotABoolean));
        match request {
            Request::Help => self.help = parse_switch()?,
            Request::TlsHelp => self.tls_help = parse_switch()?,
            Request::Version => self.version = parse_switch()?,
            Request::Check => self.check = parse_switch()?,
            Request::CheckReload => self.reload_path = Some(flag.value.clone()),
            Request::Config if flag.value.is_empty() => self.config = None,
            Request::Config => self.config = Some(flag.value.clone()),
            Request::StreamingConfig if flag.value.is_empty() => self.streaming_config = None,
            Request::StreamingConfig => self.streaming_config = Some(flag.value.clone()),
            Request::Signal if flag.value.is_empty() => self.signal = None,
            Request::Signal => self.signal = Some(flag.value.clone()),
        }
        Ok(())
    }
}

/// Converts the arguments from Go's flag syntax to clap's: `--name=value` for each flag, and `--`
/// before the first positional argument.
///
/// Syntax errors are reported here, because clap no longer sees how the flag was originally
/// written.
fn normalise(arguments: &[OsString]) -> Result<Vec<String>, String> {
    let mut words = Vec::with_capacity(arguments.len() + 1);
    for argument in arguments {
        let Some(word) = argument.to_str() else {
            return Err(format!("argument is not UTF-8: {argument:?}"));
        };
        words.push(word);
    }

    let mut normalised = Vec::with_capacity(words.len() + 1);
    let mut words = words.into_iter().peekable();
    while let Some(word) =
        words.next_if(|word| word.len() > 1 && word.starts_with('-') && *word != "--")
    {
        let flag = word
            .strip_prefix("--")
            .or_else(|| word.strip_prefix('-'))
            .unwrap_or(word);
        if flag.is_empty() || flag.starts_with(['-', '=']) {
            return Err(format!("bad flag syntax: {word}"));
        }

        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, None),
        };
        let Some(row) = find_flag(name) else {
            return Err(unknown_flag(name));
        };

        let value = match value {
            Some(value) => value,
            None if row.is_switch() => "true",
            None => words
                .next()
                .ok_or_else(|| format!("flag needs an argument: -{name}"))?,
        };
        normalised.push(format!("--{name}={value}"));
    }

    words.next_if(|word| *word == "--");
    normalised.push("--".to_owned());
    normalised.extend(words.map(str::to_owned));
    Ok(normalised)
}

/// Returns the flags in command-line order, and the positional arguments after them.
fn flags(words: Vec<String>) -> Result<(Vec<Flag>, Vec<String>), String> {
    let matches = clap_command()
        .try_get_matches_from(words)
        .map_err(|error| error.to_string().trim_end().to_owned())?;
    let mut flags = Vec::new();
    for row in rows() {
        for name in row.flags.iter().copied() {
            let values = matches.get_many::<String>(name).into_iter().flatten();
            let indices = matches.indices_of(name).into_iter().flatten();
            for (index, value) in indices.zip(values) {
                let value = value.clone();
                flags.push((index, Flag { row, name, value }));
            }
        }
    }
    flags.sort_cold_by_key(|(index, _)| *index);
    let words = matches
        .get_many::<String>(POSITIONAL_ID)
        .into_iter()
        .flatten();
    Ok((
        flags.into_iter().map(|(_, flag)| flag).collect(),
        words.cloned().collect(),
    ))
}

/// Defines a separate clap argument for each alias of a flag, so that errors can quote the alias
/// that was used.
fn clap_command() -> Command {
    let flags = rows().flat_map(|row| row.flags).map(|name| {
        Arg::new(*name)
            .long(*name)
            .action(ArgAction::Append)
            .require_equals(true)
            .hide(true)
    });
    Command::new("trunkline")
        .no_binary_name(true)
        .disable_help_flag(true)
        .disable_version_flag(true)
        .args(flags)
        .arg(
            Arg::new(POSITIONAL_ID)
                .num_args(0..)
                .action(ArgAction::Append)
                .last(true),
        )
}

fn unknown_flag(name: &str) -> String {
    let mut text = format!("flag provided but not defined: -{name}");
    let names = rows()
        .filter(|row| {
            !matches!(
                row.kind,
                OptionKind::Unsupported { .. } | OptionKind::Replaced { .. }
            )
        })
        .flat_map(|row| row.flags);
    if let Some(suggestion) = closest_name(name, names.copied()) {
        text.push_str("; did you mean ");
        text.push_str(&with_dashes(suggestion));
        text.push('?');
    }
    text
}

fn bad_value(flag: &Flag, error: &ValueError) -> String {
    let Flag { name, value, .. } = flag;
    let value = go_quote(value);
    match error {
        ValueError::NotABoolean => {
            format!("invalid boolean value {value} for -{name}: parse error")
        }
        ValueError::Invalid(reason) => format!("invalid value {value} for flag -{name}: {reason}"),
        ValueError::Unsupported => format!("{} is not supported yet", with_dashes(name)),
        ValueError::Replaced(replacement) => {
            format!("{} is not supported: {replacement}", with_dashes(name))
        }
    }
}

fn parse_signal(text: &str) -> Result<SignalRequest, String> {
    let mut parts = text.split('=');
    let command = parts.next().unwrap_or_default();
    let target = parts
        .next()
        .filter(|target| !target.is_empty())
        .map(str::to_owned);
    let rest: Vec<&str> = parts.collect();
    if !rest.is_empty() {
        return Err(format!("invalid signal parameters: [{}]", rest.join(" ")));
    }
    let matching_command = SignalCommand::ALL
        .into_iter()
        .find(|matching_command| matching_command.name() == command);
    let command =
        matching_command.ok_or_else(|| format!("unknown signal {}", go_quote(command)))?;
    Ok(SignalRequest { command, target })
}

/// The clap ID of the positional arguments.
const POSITIONAL_ID: &str = "<words>";
