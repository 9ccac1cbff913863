//! `trunkline migrate`: converts the store of a stopped nats-server in its place, or back. It also
//! converts that of nats-streaming-server. *Control path*, in a process that is no broker.
//!
//! It takes the flags of a server, so that it finds the store and the port as that server does.
//! With `--from`, the crate `live_migration` does the work.

use crate::output::show_line;
use crate::store::{asks_for_help, exit_code};
use std::ffi::OsString;
use std::io::ErrorKind;
use trunkline_configuration::config::{Action, Identity, Options, parse_command_line};
use trunkline_disk::directory::foreign_writer;
use trunkline_migration::Transfer;
use trunkline_migration::streaming_server::old_channels;
use trunkline_runtime::listener;
use trunkline_server::supervisor::config_file::{self, ProcessSurroundings};

/// `say` gets the lines of the report. Returns the exit code, as `trunkline store` does.
pub fn run(identity: &Identity, words: &[String], say: &mut dyn FnMut(&str)) -> u8 {
    if trunkline_live_migration::is_live(words) {
        return trunkline_live_migration::run(&identity.program, words, |line| show_line(line));
    }
    if asks_for_help(words) {
        say(&usage(identity));
        return 0;
    }
    exit_code(migrate(identity, words, say), say)
}

/// What `-t` says if the start would refuse the store.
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

fn migrate(
    identity: &Identity,
    words: &[String],
    say: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let (mut transfer, mut words) = Transfer::from_words(words)?;
    transfer.is_export = words.iter().any(|word| word == "--back");
    words.retain(|word| word != "--back");
    let options = configure(identity, &words)?;
    let jetstream = options.jetstream.as_ref();
    let jetstream = jetstream.ok_or("This server has no JetStream, and so no store to convert")?;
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
    // nats-server does not lock its store.
    let (host, port) = (&options.host, options.port);
    let is_in_use = |error: std::io::Error| error.kind() == ErrorKind::AddrInUse;
    if !transfer.is_dry_run && listener::open(host, port).is_err_and(is_in_use) {
        return Err(format!(
            "The port {port} is in use: stop the server first. Only --dry-run works beside it"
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

/// The options of a server with these flags.
///
/// # Errors
/// If they are wrong, with a text for the operator.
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
        _ => Err(usage(identity)),
    }
}

fn usage(identity: &Identity) -> String {
    format!(
        "Usage: {0} migrate -c FILE [--back] [--dry-run] [--skip STREAM] [--accept-loss]\n\
         Other flags of the server, such as -js and -sd DIR, work as well\n\
         To move from servers that keep running: {0} migrate --from URL --to URL --help",
        identity.program
    )
}
