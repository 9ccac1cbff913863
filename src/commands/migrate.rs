//! `trunkline migrate`: converts the store of a stopped nats-server in place, or converts it back.
//! It also converts the store of nats-streaming-server. *Control path*, outside the broker process.
//!
//! The command takes the server's flags, so that it finds the same store and port as the server.
//! With `--from`, it delegates to the `live_migration` crate.

use crate::description::{Description, config, flag_name, switch};
use crate::output::show_line;
use crate::store::{conversion_flags, domain_flag, exit_code, streaming_flags};
use clap::Arg;
use std::ffi::OsString;
use std::io::ErrorKind;
use trunkline_configuration::config::table::find_flag;
use trunkline_configuration::config::{Action, Identity, Options, parse_command_line};
use trunkline_disk::directory::foreign_writer;
use trunkline_migration::Conversion;
use trunkline_migration::streaming_server::old_channels;
use trunkline_runtime::listener;
use trunkline_server::supervisor::config_file::{self, ProcessConfigEnv};

pub(crate) const DESCRIPTION: Description = Description {
    name: "migrate",
    summary: "Move streams and consumers from nats-server or nats-streaming-server",
    details: "With -c, or other server flags such as -js -sd DIR, converts the store of a stopped\n\
              server in place. With --from and --to, copies from running servers, and\n\
              follows them until the cut-over. Exits with 1 if something blocks the migration, and 2\n\
              if the command failed.",
    usages: &[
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
    let offline_flags = vec![
        config("The configuration of the server"),
        switch("back", "Convert Trunkline's store back for nats-server"),
        domain_flag(),
    ];
    let mut flags = [offline_flags, conversion_flags(), streaming_flags()].concat();
    let mut live = trunkline_live_migration::flags();
    for flag in &mut flags {
        match live
            .iter()
            .position(|live_flag| live_flag.get_id() == flag.get_id())
        {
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
pub fn run(identity: &Identity, args: &[String]) -> u8 {
    if trunkline_live_migration::is_live(args) {
        return trunkline_live_migration::run(args, |line| show_line(line));
    }
    let report = &mut |line: &str| show_line(line);
    exit_code(migrate(identity, args, report), report)
}

/// Returns the warning that `-t` (the configuration check) prints if the server would reject the
/// store at startup.
pub fn warning(options: &Options) -> Option<String> {
    if let Err(rejection) = old_channels::check(options) {
        return Some(rejection);
    }
    let directory = options.jetstream.as_ref()?.directory();
    foreign_writer(directory).map(|writer| {
        format!(
            "the store in {} was written by {writer}: run `trunkline migrate` before starting \
             the server",
            directory.display()
        )
    })
}

/// Converts the store of a stopped server. Returns `false` if something blocks the conversion.
fn migrate(
    identity: &Identity,
    args: &[String],
    report: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let (mut conversion, mut args) = Conversion::from_args(args)?;
    conversion.is_export = args.iter().any(|arg| arg == "--back");
    args.retain(|arg| arg != "--back");

    let options = configure(identity, &args)
        .map_err(|reason| misspelt_flag(&identity.program, &args).unwrap_or(reason))?;
    let Some(jetstream) = &options.jetstream else {
        return Err("This server has no JetStream, so there is no store to convert".to_owned());
    };

    conversion.apply_options(&options);
    if conversion.domain.is_empty() {
        conversion.domain.clone_from(&jetstream.domain);
    }
    let directory = jetstream.store_dir.as_deref().ok_or(
        "This server has no store_dir, and the two programs have different defaults. Set one, and \
         fill it with `trunkline store import` or `store export`",
    )?;

    if !conversion.is_export {
        trunkline_server::supervisor::check(&options)?;
    }

    // nats-server does not lock its store, so detect a running server by its port.
    let host = &options.host;
    let port = options.port;
    let is_in_use = |error: std::io::Error| error.kind() == ErrorKind::AddrInUse;
    if !conversion.is_dry_run && listener::open(host, port).is_err_and(is_in_use) {
        return Err(format!(
            "The port {port} is in use: stop the server first. Only --dry-run works while it is \
             running"
        ));
    }

    let is_done = match old_channels::unconverted(&options) {
        Some(streaming_store) if !conversion.is_export => {
            conversion.convert_channels(streaming_store, directory, report)?
        }
        _ => conversion.convert_in_place(directory, report)?,
    };

    if options.cluster.is_some() && !conversion.is_export {
        report(
            "A cluster adopts the newest copy of each stream, and waits 60 s for the servers in its \
             routes. Convert all stores first, and then start all servers together",
        );
    }
    if options.cluster.is_some() && conversion.is_export && is_done {
        report(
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
pub fn configure(identity: &Identity, args: &[String]) -> Result<Options, String> {
    let arguments: Vec<OsString> = args.iter().map(OsString::from).collect();
    match parse_command_line(identity, &arguments, &ProcessConfigEnv)
        .map_err(|error| error.to_string())?
    {
        Action::Configure(request) => {
            let result = request.configure(&ProcessConfigEnv);
            let configured = result.map_err(|errors| config_file::format_lines(&errors))?;
            Ok(configured.options)
        }
        Action::Run(options) if !args.is_empty() => Ok(*options),
        _ => Err(DESCRIPTION.usage_error(&identity.program, &[])),
    }
}

/// Returns the error for an argument that is not a server flag, but resembles one of this command's
/// flags.
fn misspelt_flag(program: &str, args: &[String]) -> Option<String> {
    let is_unknown = |flag: &str| find_flag(flag.trim_start_matches('-')).is_none();
    let arg = args
        .iter()
        .find(|arg| flag_name(arg).is_some_and(is_unknown))?;
    // Continue only if the argument resembles a flag of this command.
    DESCRIPTION.similar_flag(arg)?;
    Some(DESCRIPTION.usage_error(program, std::slice::from_ref(arg)))
}
