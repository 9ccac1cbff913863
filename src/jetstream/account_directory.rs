//! The name of an account as the name of a directory. An operator may choose any name for an
//! account, so it may contain what a path must not, or be too long. *Control path.*

use std::fmt::Write;

/// Bytes of a name in a directory, on Linux.
const NAME_BYTES_MAX: usize = 255;

/// The account's name, with `%` and two digits for bytes that a path cannot have.
pub fn directory_name(account: &str) -> String {
    let mut name = String::new();
    for (at, char) in account.char_indices() {
        let is_hidden = at == 0 && char == '.';
        if is_hidden || matches!(char, '/' | '%' | '\0'..='\x1f' | '\x7f') {
            let _ = write!(name, "%{:02X}", u32::from(char));
        } else {
            name.push(char);
        }
    }
    name
}

/// Whether the account can have a directory, and so streams in files.
pub fn fits_a_directory(account: &str) -> bool {
    directory_name(account).len() <= NAME_BYTES_MAX
}
