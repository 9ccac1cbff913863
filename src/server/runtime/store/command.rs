//! `trunkline store`: the commands for the store of a stopped server. *In a process of its own.*

use super::transfer::Transfer;
use super::{check, detach};
use std::path::Path;
use trunkline_configuration::config::StoreKeys;
use trunkline_configuration::config::language::Surroundings;

/// Runs the command with the words after `store`. `say` gets the lines of the report. Returns the
/// exit code: 0 if all is good, 1 if something is damaged, 2 if the command could not do its work.
pub fn run(
    program: &str,
    words: &[String],
    surroundings: &dyn Surroundings,
    say: &mut dyn FnMut(&str),
) -> u8 {
    let result = match words {
        [command, directory] if command == "check" => check::run(Path::new(directory), say),
        [command, directory] if command == "detach" => detach::run(Path::new(directory), say),
        [command, words @ ..] if command == "import" || command == "export" => {
            transfer(program, command == "export", words, surroundings, say)
        }
        _ => Err(usage(program)),
    };
    exit_code(result, say)
}

/// The exit code for the result of such a command. `say` gets its error.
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

fn transfer(
    program: &str,
    is_export: bool,
    words: &[String],
    surroundings: &dyn Surroundings,
    say: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let (mut transfer, mut words) = Transfer::from_words(words)?;
    transfer.is_export = is_export;
    let is_config = |pair: &[String]| pair[0] == "-c" || pair[0] == "--config";
    if let Some(at) = words.windows(2).position(is_config) {
        let keys = StoreKeys::read(&words[at + 1], surroundings);
        transfer.keys = keys.map_err(|fault| fault.to_string())?;
        words.drain(at..at + 2);
    }
    match &words[..] {
        [from, to]
            if words
                .iter()
                .all(|word| !word.is_empty() && !word.starts_with('-')) =>
        {
            transfer.copy(Path::new(from), Path::new(to), say)
        }
        _ => Err(usage(program)),
    }
}

fn usage(program: &str) -> String {
    let flags = "[-c FILE] [--dry-run] [--skip STREAM] [--accept-loss]";
    format!(
        "Usage: {program} store check DIR\n       {program} store detach DIR\n       \
         {program} store import FROM TO {flags}\n       {program} store export FROM TO {flags}"
    )
}
