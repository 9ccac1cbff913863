//! Maps an account's name to a directory name. An operator may choose any account name, so the name
//! may contain characters that are invalid in a path, or be too long. *Control path.*

use std::fmt::Write;

/// Maximum length of a file name on Linux.
const NAME_BYTES_MAX: usize = 255;

/// The account's name, with unsafe characters escaped as `%` and two hex digits.
pub fn directory_name(account: &str) -> String {
    let mut name = String::new();
    for (index, char) in account.char_indices() {
        let is_hidden = index == 0 && char == '.';
        if is_hidden || matches!(char, '/' | '%' | '\0'..='\x1f' | '\x7f') {
            let _ = write!(name, "%{:02X}", u32::from(char));
        } else {
            name.push(char);
        }
    }
    name
}

/// Whether the account's name fits in a directory name, which file streams require.
pub fn fits_directory_name(account: &str) -> bool {
    directory_name(account).len() <= NAME_BYTES_MAX
}
