//! `trunkline store`: the commands for the store of a stopped server. *Runs in its own process.*

mod description;

use std::path::Path;
use trunkline_configuration::config::language::Surroundings;
use trunkline_configuration::config::{Options, StoreKeys};
use trunkline_disk::offline::repair;
use trunkline_disk::offline::{check, detach, downgrade};
use trunkline_disk::streaming_files::is_streaming_store;
use trunkline_migration::Transfer;

pub(crate) use description::{DESCRIPTION, domain_flag, streaming_flags, transfer_flags};

/// Parses server flags into options.
type Configure<'a> = dyn Fn(&[String]) -> Result<Options, String> + 'a;

/// Runs the command with the arguments after `store`, passing each line of the report to `say`.
/// Returns the exit code: 0 if all is well, 1 if something is damaged, 2 if the command failed.
pub fn run(
    program: &str,
    words: &[String],
    surroundings: &dyn Surroundings,
    configure: &Configure<'_>,
    say: &mut dyn FnMut(&str),
) -> u8 {
    let result = run_words(program, words, surroundings, configure, say);
    exit_code(result, say)
}

/// Converts a command's result to its exit code (0 for `Ok(true)`, 1 for `Ok(false)`, 2 for an
/// error), passing any error to `report`.
pub fn exit_code(result: Result<bool, String>, say: &mut dyn FnMut(&str)) -> u8 {
    match result {
        Ok(true) => 0,
        Ok(false) => 1,
        Err(why) => {
            say(&why);
            2
        }
    }
}

fn run_words(
    program: &str,
    words: &[String],
    surroundings: &dyn Surroundings,
    configure: &Configure<'_>,
    say: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let refusal = || DESCRIPTION.refusal(program, words);
    let (mut transfer, mut others) = Transfer::from_words(words)?;
    let has_flags = others.len() < words.len();
    let is_config = |pair: &[String]| pair[0] == "-c" || pair[0] == "--config";
    let mut server_flags = Vec::new();
    if let Some(at) = others.windows(2).position(is_config) {
        let keys = StoreKeys::read(&others[at + 1], surroundings);
        transfer.keys = keys.map_err(|fault| fault.to_string())?;
        server_flags.extend(others.drain(at..at + 2));
    }
    // The files of nats-streaming-server do not record its limits, so take them from its flags.
    if let [command, from, _, ..] = &others[..]
        && command == "import"
        && is_streaming_store(from.as_ref())
    {
        server_flags.extend(others.drain(3..));
        if !server_flags.is_empty() {
            transfer.adopt(&configure(&server_flags)?);
        }
    }
    let words: Vec<&str> = others.iter().map(String::as_str).collect();
    let keys = &transfer.keys;
    let downgrade = |directory: &str, release: &str, say: &mut dyn FnMut(&str)| {
        let target = match release {
            "0.3" => downgrade::Target::WithoutWal,
            "0.4" => downgrade::Target::WithoutEarlyLogs,
            "0.5" | "0.6" => downgrade::Target::WithoutUnsyncedBatches,
            _ => return Err("--to needs 0.3, 0.4, 0.5 or 0.6".into()),
        };
        downgrade::run(Path::new(directory), keys, target, say)
    };
    match words[..] {
        ["downgrade", directory, "--to", release] | ["downgrade", "--to", release, directory]
            if !has_flags && !directory.is_empty() && !directory.starts_with('-') =>
        {
            downgrade(directory, release, say)
        }
        _ if words
            .iter()
            .any(|word| word.is_empty() || word.starts_with('-')) =>
        {
            Err(refusal())
        }
        [command @ ("import" | "export"), from, to] => {
            transfer.is_export = command == "export";
            transfer.copy(Path::new(from), Path::new(to), say)
        }
        _ if has_flags => Err(refusal()),
        ["check", directory] => check::run(Path::new(directory), keys, say),
        ["repair", directory] => repair::run(Path::new(directory), keys, say),
        ["detach", directory] => detach::run(Path::new(directory), keys, say),
        ["downgrade", directory] => downgrade(directory, "0.3", say),
        _ => Err(refusal()),
    }
}
