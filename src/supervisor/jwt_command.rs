//! `trunkline jwt`: shows tokens, and verifies them. *Control path*, in a process that is no
//! broker.
//!
//! Of a file with a secret key, such as a `.creds` file, only the token is shown.

use super::config_file::ProcessSurroundings;
use crate::claims::{TOKEN_PREFIX, report, token_in};
use crate::config::Identity;
use crate::config::language::Surroundings;
use crate::runtime::clock::unix_seconds;

/// Shows the tokens that the words are, or the first one of each file that they name. Returns the
/// exit code of the process: 0 if all tokens are valid.
pub fn run(identity: &Identity, words: &[String]) -> u8 {
    let program = &identity.program;
    if words.is_empty() || words.iter().any(|word| word.starts_with('-')) {
        eprintln!("usage: {program} jwt FILE|TOKEN...");
        return 1;
    }
    let texts: Result<Vec<String>, String> = words.iter().map(|word| text(word)).collect();
    let texts = match texts {
        Ok(texts) => texts,
        Err(why) => {
            eprintln!("{program}: {why}");
            return 1;
        }
    };
    let tokens: Vec<&str> = texts.iter().map(|text| token_in(text)).collect();
    let (text, are_valid) = report(&tokens, unix_seconds());
    print!("{text}");
    u8::from(!are_valid)
}

/// The word if it is a token, or the contents of the file that it names.
pub(super) fn text(word: &str) -> Result<String, String> {
    if word.starts_with(TOKEN_PREFIX) {
        return Ok(word.to_owned());
    }
    let bytes = ProcessSurroundings.read(word)?;
    decoded(bytes).ok_or_else(|| format!("{word} is no text"))
}

/// The text of a file in UTF-8, or in UTF-16 with a byte order mark, as PowerShell writes it.
fn decoded(bytes: Vec<u8>) -> Option<String> {
    let unit: fn([u8; 2]) -> u16 = match bytes[..] {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8(bytes).ok(),
    };
    let (pairs, rest) = bytes.as_chunks();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    String::from_utf16(&units).ok().filter(|_| rest.is_empty())
}
