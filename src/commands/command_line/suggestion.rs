//! Suggests a command, a file, a signal or a flag for an unrecognized command.
//!
//! The message starts like nats-server's. When the program runs as `nats-server`, the whole message
//! is identical to nats-server's, unless there is a suggestion.

use super::descriptions;
use std::path::Path;
use trunkline_base::go_text::go_quote;
use trunkline_configuration::config::help::{closest_name, with_dashes};
use trunkline_configuration::config::table::find_flag;
use trunkline_configuration::config::{Identity, SignalCommand};

/// Returns the error line for the unrecognized command `word`.
pub(super) fn unknown_command_error(identity: &Identity, word: &str) -> String {
    let program = &identity.program;
    let hint = match guess_arguments(word) {
        Some(args) => format!("; did you mean `{program} {args}`?"),
        None if identity.is_nats_server() => String::new(),
        None => format!("; `{program} --help` lists the commands"),
    };
    format!("{program}: unrecognized command: {}{hint}", go_quote(word))
}

/// Returns the command that `word` resembles, or the command that has a subcommand of that name.
pub(super) fn similar_command(word: &str) -> Option<String> {
    let word = word.to_lowercase();
    for parent in descriptions() {
        if parent.commands.iter().any(|command| command.name == word) {
            return Some(format!("{} {word}", parent.name));
        }
    }
    let names = descriptions().map(|command| command.name).chain(["help"]);
    closest_name(&word, names).map(String::from)
}

/// Guesses the arguments that the user meant by `word`.
fn guess_arguments(word: &str) -> Option<String> {
    let path = Path::new(word);
    let with_file = |args: &str| format!("{args} {}", shell_quote(word));
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("conf" | "cfg" | "config") => Some(with_file("-c")),
        Some("creds" | "jwt") => Some(with_file("jwt")),
        _ => signal_arguments(word)
            .or_else(|| find_flag(word).map(|_| with_dashes(word)))
            .or_else(|| similar_command(word))
            .or_else(|| path.is_file().then(|| with_file("-c"))),
    }
}

fn signal_arguments(word: &str) -> Option<String> {
    let mut signals = SignalCommand::ALL.into_iter();
    let signal = match signals.find(|signal| signal.name() == word)? {
        // Suggest a graceful shutdown instead, because `--signal stop` kills the server, which is
        // more drastic than the word suggests.
        SignalCommand::Stop => SignalCommand::Term,
        signal => signal,
    };
    Some(format!("--signal {}", signal.name()))
}

fn shell_quote(word: &str) -> String {
    let is_plain = |it: char| it.is_alphanumeric() || "./_-".contains(it);
    if word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
