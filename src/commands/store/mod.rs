//! `trunkline store`: the commands for the store of a stopped server. *Runs in its own process.*

mod description;

use std::path::Path;
use trunkline_configuration::config::language::ConfigEnv;
use trunkline_configuration::config::{Options, StoreKeys};
use trunkline_disk::offline::repair;
use trunkline_disk::offline::{check, detach, downgrade};
use trunkline_disk::streaming_files::is_streaming_store;
use trunkline_migration::Conversion;

pub(crate) use description::{DESCRIPTION, conversion_flags, domain_flag, streaming_flags};

/// Parses server flags into options.
type Configure<'a> = dyn Fn(&[String]) -> Result<Options, String> + 'a;

/// Runs the command with the arguments after `store`, passing each line of the report to `report`.
/// Returns the exit code: 0 if all is well, 1 if something is damaged, 2 if the command failed.
pub fn run(
    program: &str,
    args: &[String],
    env: &dyn ConfigEnv,
    configure: &Configure<'_>,
    report: &mut dyn FnMut(&str),
) -> u8 {
    let result = dispatch(program, args, env, configure, report);
    exit_code(result, report)
}

/// Converts a command's result to its exit code (0 for `Ok(true)`, 1 for `Ok(false)`, 2 for an
/// error), passing any error to `report`.
pub fn exit_code(result: Result<bool, String>, report: &mut dyn FnMut(&str)) -> u8 {
    match result {
        Ok(true) => 0,
        Ok(false) => 1,
        Err(reason) => {
            report(&reason);
            2
        }
    }
}

fn dispatch(
    program: &str,
    args: &[String],
    env: &dyn ConfigEnv,
    configure: &Configure<'_>,
    report: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let usage_error = || DESCRIPTION.usage_error(program, args);
    let (mut conversion, mut rest) = Conversion::from_args(args)?;
    let has_conversion_flags = rest.len() < args.len();

    let is_config = |pair: &[String]| pair[0] == "-c" || pair[0] == "--config";
    let mut server_flags = Vec::new();
    if let Some(index) = rest.windows(2).position(is_config) {
        let keys = StoreKeys::read(&rest[index + 1], env);
        conversion.keys = keys.map_err(|error| error.to_string())?;
        server_flags.extend(rest.drain(index..index + 2));
    }

    // The files of nats-streaming-server do not record its limits, so take them from its flags.
    if let [command, from, _, ..] = &rest[..]
        && command == "import"
        && is_streaming_store(from.as_ref())
    {
        server_flags.extend(rest.drain(3..));
        if !server_flags.is_empty() {
            conversion.apply_options(&configure(&server_flags)?);
        }
    }

    let args: Vec<&str> = rest.iter().map(String::as_str).collect();
    let keys = &conversion.keys;
    let downgrade = |directory: &str, release: &str, report: &mut dyn FnMut(&str)| {
        let target = match release {
            "0.3" => downgrade::TargetRelease::WithoutWal,
            "0.4" => downgrade::TargetRelease::WithoutEarlyLogs,
            "0.5" | "0.6" => downgrade::TargetRelease::WithoutUnsyncedBatches,
            _ => return Err("--to needs 0.3, 0.4, 0.5 or 0.6".into()),
        };
        downgrade::run(Path::new(directory), keys, target, report)
    };

    // `--to` is the only flag that may be left among the operands.
    let is_operand = |arg: &str| !arg.is_empty() && !arg.starts_with('-');
    if let ["downgrade", directory, "--to", release] | ["downgrade", "--to", release, directory] =
        args[..]
        && !has_conversion_flags
        && is_operand(directory)
    {
        return downgrade(directory, release, report);
    }
    if !args.iter().copied().all(is_operand) {
        return Err(usage_error());
    }

    if let [command @ ("import" | "export"), from, to] = args[..] {
        conversion.is_export = command == "export";
        return conversion.copy(Path::new(from), Path::new(to), report);
    }
    if has_conversion_flags {
        return Err(usage_error());
    }

    match args[..] {
        ["check", directory] => check::run(Path::new(directory), keys, report),
        ["repair", directory] => repair::run(Path::new(directory), keys, report),
        ["detach", directory] => detach::run(Path::new(directory), keys, report),
        ["downgrade", directory] => downgrade(directory, "0.3", report),
        _ => Err(usage_error()),
    }
}
