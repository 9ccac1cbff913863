//! `trunkline store`: the commands for the store of a stopped server. *In a process of its own.*

use super::{check, detach};
use std::path::Path;

/// Runs the command with the words after `store`. `say` gets the lines of the report. Returns the
/// exit code: 0 if all is good, 1 if something is damaged, 2 if the command could not do its work.
pub fn run(program: &str, words: &[String], say: &mut dyn FnMut(&str)) -> u8 {
    let result = match words {
        [command, directory] if command == "check" => check::run(Path::new(directory), say),
        [command, directory] if command == "detach" => detach::run(Path::new(directory), say),
        _ => Err(format!(
            "Usage: {program} store check DIR\n       {program} store detach DIR"
        )),
    };
    match result {
        Ok(true) => 0,
        Ok(false) => 1,
        Err(why) => {
            say(&why);
            2
        }
    }
}
