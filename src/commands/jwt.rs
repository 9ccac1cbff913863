//! `trunkline jwt`: displays and verifies tokens (operator, account and user JWTs). *Control path*,
//! outside the broker process.
//!
//! For a file that contains a secret key, such as a `.creds` file, only the token is shown.

use super::output::{show, show_error};
use crate::description::{Description, operand};
use trunkline_configuration::claims::{TOKEN_PREFIX, extract_token, report};
use trunkline_configuration::config::Identity;
use trunkline_configuration::config::language::{ConfigEnv, to_utf8};
use trunkline_os::clock::unix_seconds;
use trunkline_server::supervisor::config_file::ProcessConfigEnv;

pub(crate) const DESCRIPTION: Description = Description {
    name: "jwt",
    summary: "Show and verify operator, account and user JWTs",
    details: "Never prints a secret key. Exits with 0 if all tokens are valid, and 1 otherwise.",
    usages: &["FILE|TOKEN..."],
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
pub fn run(identity: &Identity, args: &[String]) -> u8 {
    let program = &identity.program;
    if args.is_empty() || args.iter().any(|arg| arg.starts_with('-')) {
        show_error(format_args!(
            "{program}: {}",
            DESCRIPTION.usage_error(program, args)
        ));
        return 1;
    }
    let texts: Result<Vec<String>, String> = args.iter().map(|arg| text(arg)).collect();
    let texts = match texts {
        Ok(texts) => texts,
        Err(reason) => {
            show_error(format_args!("{program}: {reason}"));
            return 1;
        }
    };
    let tokens: Vec<&str> = texts
        .iter()
        .map(|report_text| extract_token(report_text))
        .collect();
    let (report_text, are_valid) = report(&tokens, unix_seconds());
    show(report_text);
    u8::from(!are_valid)
}

/// Returns `arg` if it is a token, or else the contents of the file that it names.
pub(super) fn text(arg: &str) -> Result<String, String> {
    if arg.starts_with(TOKEN_PREFIX) {
        return Ok(arg.to_owned());
    }
    let bytes = ProcessConfigEnv.read(arg)?;
    let bytes = to_utf8(bytes).map_err(|reason| format!("{arg}: {reason}"))?;
    String::from_utf8(bytes).map_err(|_| format!("{arg} is not valid text"))
}
