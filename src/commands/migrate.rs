//! `trunkline migrate`: converts the store of a stopped nats-server in place, or converts it back.
//! It also converts the store of nats-streaming-server. *Control path*, outside the broker process.
//!
//! The command takes the server's flags, so that it finds the same store and port as the server.
//! With `--from`, it delegates to the `live_migration` crate.

use crate::description::{Description, config, flag_in, switch};
use crate::output::show_line;
use crate::store::{domain_flag, exit_code, streaming_flags, transfer_flags};
use clap::Arg;
use std::ffi::OsString;
use std::io::ErrorKind;
use trunkline_configuration::config::table::find_flag;
use trunkline_configuration::config::{Action, Identity, Options, parse_command_line};
use trunkline_disk::directory::foreign_writer;
use trunkline_migration::Transfer;
use trunkline_migration::streaming_server::old_channels;
use trunkline_runtime::listener;
use trunkline_server::supervisor::config_file::{self, ProcessSurroundings};

pub(crate) const DESCRIPTION: Description = Description {
    name: "migrate",
    summary: "Move streams and consumers from nats-server or nats-streaming-server",
    details: "With -c, or other server flags such as -js -sd DIR, converts the store of a stopped\n\
              server in place. With --from and --to, copies from running servers, and\n\
              follows them until the cut-over. Exits with 1 if something blocks the migration, and 2\n\
              if the command failed.",
    forms: &[
        "-c FILE [--back] [--dry-run] [options]",
        "--from URL --to URL [--dry-run|--cut-over|--abort] [options]",
    ],
    examples: &[
        (
            "Preview the migration while nats-server is running",
            "migrate -c nats.conf --dry-run",
        ),
        (
            "Convert its store after it has stopped",
            "migrate -c nats.conf",
        ),
        (
            "Copy from running servers",
            "migrate --from nats://old:4222 --to nats://new:4222",
        ),
        (
            "Finish that migration",
            "migrate --from nats://old:4222 --to nats://new:4222 --cut-over",
        ),
    ],
    arguments,
    commands: &[],
};

/// Returns the flags of offline and live migration. Shared flags come first, and the rest are
/// grouped under headings.
fn arguments() -> Vec<Arg> {
    let own = vec![
        config("The configuration of the server"),
        switch("back", "Convert Trunkline's store back for nats-server"),
        domain_flag(),
    ];
    let mut flags = [own, transfer_flags(), streaming_flags()].concat();
    let mut live = trunkline_live_migration::flags();
    for flag in &mut flags {
        match live.iter().position(|it| it.get_id() == flag.get_id()) {
            Some(shared) => drop(live.remove(shared)),
            None => *flag = flag.clone().help_heading("From a stopped server"),
        }
    }
    let with_heading = |flag: Arg| match flag.get_help_heading() {
        Some(_) => flag,
        None => flag.help_heading("From running servers"),
    };
    flags.extend(live.into_iter().map(with_heading));
    flags
}

/// Runs the command. The exit codes are those of `trunkline store`.
pub fn run(identity: &Identity, words: &[String]) -> u8 {
    if trunkline_live_migration::is_live(words) {
        return trunkline_live_migration::run(words, |line| show_line(line));
    }
    let say = &mut |line: &str| show_line(line);
    exit_code(migrate(identity, words, say), say)
}

/// Returns the warning that `-t` (the configuration check) prints if the server would reject the
/// store at startup.
pub fn warning(options: &Options) -> Option<String> {
    if let Err(refusal) = old_channels::check(options) {
        return Some(refusal);
    }
    let directory = options.jetstream.as_ref()?.directory();
    foreign_writer(directory).map(|writer| {
        format!(
            "the store in {} was written by {writer}: run `trunkline migrate` before the start",
            directory.display()
        )
    })
}

/// Converts the store of a stopped server. Returns `false` if something blocks the conversion.
fn migrate(
    identity: &Identity,
    words: &[String],
    say: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let (mut transfer, mut words) = Transfer::from_words(words)?;
    transfer.is_export = words.iter().any(|word| word == "--back");
    words.retain(|word| word != "--back");
    let options = configure(identity, &words)
        .map_err(|why| misspelt_flag(&identity.program, &words).unwrap_or(why))?;
    let jetstream = options.jetstream.as_ref();
    let jetstream =
        jetstream.ok_or("This server has no JetStream, so there is no store to convert")?;
    transfer.adopt(&options);
    if transfer.domain.is_empty() {
        transfer.domain.clone_from(&jetstream.domain);
    }
    let directory = jetstream.store_dir.as_deref().ok_or(
        "This server has no store_dir, and the two programs have different defaults. Set one, and \
         fill it with `trunkline store import` or `store export`",
    )?;
    if !transfer.is_export {
        trunkline_server::supervisor::check(&options)?;
    }
    // nats-server does not lock its store, so detect a running server by its port.
    let host = &options.host;
    let port = options.port;
    let is_in_use = |error: std::io::Error| error.kind() == ErrorKind::AddrInUse;
    if !transfer.is_dry_run && listener::open(host, port).is_err_and(is_in_use) {
        return Err(format!(
            "The port {port} is in use: stop the server first. Only --dry-run works while it is \
             running"
        ));
    }
    let is_done = match old_channels::unconverted(&options).filter(|_| !transfer.is_export) {
        Some(old) => transfer.take_channels(old, directory, say)?,
        None => transfer.replace(directory, say)?,
    };
    if options.cluster.is_some() && !transfer.is_export {
        say(
            "A cluster adopts the newest copy of each stream, and waits 60 s for the servers in its \
             routes. Convert all stores first, and then start all servers together",
        );
    }
    if options.cluster.is_some() && transfer.is_export && is_done {
        say(
            "WARNING: this configuration has a cluster. Do NOT start nats-server with it on this \
             store: it would delete every stream as an orphan",
        );
    }
    Ok(is_done)
}

/// Parses server flags into the options that a server would run with.
///
/// # Errors
/// If the flags or the configuration are invalid, with a message for the operator.
pub fn configure(identity: &Identity, words: &[String]) -> Result<Options, String> {
    let arguments: Vec<OsString> = words.iter().map(OsString::from).collect();
    match parse_command_line(identity, &arguments, &ProcessSurroundings)
        .map_err(|error| error.to_string())?
    {
        Action::Configure(request) => {
            let read = request.configure(&ProcessSurroundings);
            let configured = read.map_err(|faults| config_file::lines(&faults))?;
            Ok(configured.options)
        }
        Action::Run(options) if !words.is_empty() => Ok(*options),
        _ => Err(DESCRIPTION.refusal(&identity.program, &[])),
    }
}

/// Returns the error for an argument that is not a server flag, but resembles one of this command's
/// flags.
fn misspelt_flag(program: &str, words: &[String]) -> Option<String> {
    let is_foreign = |flag: &str| find_flag(flag.trim_start_matches('-')).is_none();
    let word = words
        .iter()
        .find(|word| flag_in(word).is_some_and(is_foreign))?;
    // Continue only if the argument resembles a flag of this command.
    DESCRIPTION.similar_flag(word)?;
    Some(DESCRIPTION.refusal(program, std::slice::from_ref(word)))
}
