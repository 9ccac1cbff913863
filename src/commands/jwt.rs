//! `trunkline jwt`: displays and verifies tokens (operator, account and user JWTs). *Control path*,
//! outside the broker process.
//!
//! For a file that contains a secret key, such as a `.creds` file, only the token is shown.

use super::output::{show, show_error};
use crate::description::{Description, operand};
use trunkline_configuration::claims::{TOKEN_PREFIX, report, token_in};
use trunkline_configuration::config::Identity;
use trunkline_configuration::config::language::{Surroundings, as_utf8};
use trunkline_os::clock::unix_seconds;
use trunkline_server::supervisor::config_file::ProcessSurroundings;

pub(crate) const DESCRIPTION: Description = Description {
    name: "jwt",
    summary: "Show and verify operator, account and user JWTs",
    details: "Never prints a secret key. Exits with 0 if all tokens are valid, and 1 otherwise.",
    forms: &["FILE|TOKEN..."],
    examples: &[
        ("Show a user's permissions and expiry", "jwt ann.creds"),
        (
            "Check a user together with its account and operator",
            "jwt ann.creds shop.jwt demo.jwt",
        ),
    ],
    arguments: || {
        let help = "A token, or a file with one, such as a .creds file";
        vec![
            operand("tokens", "FILE|TOKEN", help)
                .num_args(1..)
                .required(true),
        ]
    },
    commands: &[],
};

/// Shows each argument's token. An argument is either a token, or a file whose first token is used.
/// Returns the exit code: 0 if all tokens are valid.
pub fn run(identity: &Identity, words: &[String]) -> u8 {
    let program = &identity.program;
    if words.is_empty() || words.iter().any(|word| word.starts_with('-')) {
        show_error(format_args!(
            "{program}: {}",
            DESCRIPTION.refusal(program, words)
        ));
        return 1;
    }
    let texts: Result<Vec<String>, String> = words.iter().map(|word| text(word)).collect();
    let texts = match texts {
        Ok(texts) => texts,
        Err(why) => {
            show_error(format_args!("{program}: {why}"));
            return 1;
        }
    };
    let tokens: Vec<&str> = texts.iter().map(|text| token_in(text)).collect();
    let (text, are_valid) = report(&tokens, unix_seconds());
    show(text);
    u8::from(!are_valid)
}

/// Returns `word` if it is a token, or else the contents of the file that it names.
pub(super) fn text(word: &str) -> Result<String, String> {
    if word.starts_with(TOKEN_PREFIX) {
        return Ok(word.to_owned());
    }
    let bytes = ProcessSurroundings.read(word)?;
    let bytes = as_utf8(bytes).map_err(|why| format!("{word}: {why}"))?;
    String::from_utf8(bytes).map_err(|_| format!("{word} is not valid text"))
}
