//! Encodes account and stream names as directory names. Clients and operators choose these names,
//! so they may contain characters that a path must not.

use trunkline_jetstream::account_directory::directory_name;
use trunkline_log::StreamDirectory;

/// Maximum bytes of a stream's name in its directory name. Truncating is safe: the configuration in
/// the log has the full name, and the stream number makes the directory name unique.
const STREAM_BYTES_MAX: usize = 200;

/// Separates an account's name from its variant number. No escaped name contains it.
const VARIANT_SEPARATOR: &str = "%%";

/// Returns an account's directory name. Variant 0 is the plain name. Other variants end in `%%` and
/// their number, and are used when the plain name is taken.
pub(super) fn account_dir_name(account: &str, variant: u32) -> String {
    match variant {
        0 => directory_name(account),
        _ => format!("{}{VARIANT_SEPARATOR}{variant}", directory_name(account)),
    }
}

/// Parses a directory name into account and variant. `None` if [`account_dir_name`] would not
/// produce it.
pub(super) fn account(name: &str) -> Option<(String, u32)> {
    let (escaped, variant) = name.split_once(VARIANT_SEPARATOR).unwrap_or((name, "0"));
    let variant = variant.parse().ok()?;
    let mut parts = escaped.split('%');
    let mut account = parts.next()?.to_owned();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        account.push(char::from(u8::from_str_radix(digits, 16).ok()?));
        account.push_str(rest);
    }
    // Accept only the canonical encoding, by checking that the name round-trips.
    (!account.is_empty() && account_dir_name(&account, variant) == name)
        .then_some((account, variant))
}

/// The name of a stream's directory: `NAME.NUMBER`.
pub(super) fn stream_dir_name(directory: &StreamDirectory) -> String {
    let is_usable = |char: &char| !matches!(char, '/' | '.' | '\0'..='\x1f' | '\x7f');
    let mut name = String::new();
    for char in directory.stream.chars().filter(is_usable) {
        if name.len() + char.len_utf8() > STREAM_BYTES_MAX {
            break;
        }
        name.push(char);
    }
    format!("{name}.{:016x}", directory.number)
}

/// Parses the name of a stream's directory.
pub fn stream(account: &str, name: &str) -> Option<StreamDirectory> {
    let (stream, number) = name.split_once('.')?;
    let directory = StreamDirectory {
        account: account.to_owned(),
        stream: stream.to_owned(),
        number: u64::from_str_radix(number, 16).ok()?,
    };
    (stream_dir_name(&directory) == name).then_some(directory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn names_that_are_paths_stay_in_the_directory() {
        for (name, directory) in [
            ("$G", "$G"),
            ("..", "%2E."),
            ("../../etc", "%2E.%2F..%2Fetc"),
            ("a.b 100%\n", "a.b 100%25%0A"),
            ("Zürich", "Zürich"),
        ] {
            assert_eq!(account_dir_name(name, 0), directory);
            assert_eq!(account(directory), Some((name.to_owned(), 0)));
        }
        for other in [
            "",
            ".",
            "..",
            "lost+found%",
            "%2e.",
            "%41",
            "a%2",
            "%zz",
            "a%%0",
            "%%1",
        ] {
            assert_eq!(account(other), None, "{other}");
        }
    }

    proptest! {
        #[test]
        fn an_account_comes_back(name in ".{1,40}", variant in 0..3_u32) {
            let directory = account_dir_name(&name, variant);
            prop_assert!(!directory.contains('/') && !directory.starts_with('.'));
            prop_assert_eq!(account(&directory), Some((name, variant)));
        }

        #[test]
        fn a_stream_finds_its_directory_again(name in ".{0,300}", number: u64) {
            let before = StreamDirectory { account: "A".to_owned(), stream: name, number };
            let directory = stream_dir_name(&before);
            prop_assert!(!directory.contains('/') && directory.len() < 256);
            let after = stream("A", &directory).expect("it is a stream's");
            prop_assert_eq!(after.number, number);
            prop_assert_eq!(stream_dir_name(&after), directory);
        }
    }

    #[test]
    fn other_directories_are_no_streams() {
        for name in [
            "ORDERS",
            "ORDERS.1",
            "ORDERS.00000000000000ZZ",
            "A.0000000000000001.deleted",
        ] {
            assert_eq!(stream("A", name), None, "{name}");
        }
    }
}
