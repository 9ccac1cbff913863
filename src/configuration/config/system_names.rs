//! Users and groups of this machine: finds the number of a name in `/etc/passwd` and `/etc/group`.
//!
//! *Control path.* Pure. A user that only a directory service knows can be configured by number.

/// The file that lists the users.
pub const USERS_FILE: &str = "/etc/passwd";
/// The file that lists the groups.
pub const GROUPS_FILE: &str = "/etc/group";

/// Reads a number, or finds the number of a name in one of these files. The highest number is
/// refused. The kernel uses it for unknown users, and for "do not change" where it sets one.
pub fn number(text: &str, file: &[u8]) -> Option<u32> {
    let number = text.parse().ok().or_else(|| listed(text, file));
    number.filter(|number| *number != NOBODY)
}

const NOBODY: u32 = u32::MAX;

/// A line of both files begins with a name, a password and a number, with colons between them.
fn listed(name: &str, file: &[u8]) -> Option<u32> {
    let mut lines = file.split(|byte| *byte == b'\n');
    lines.find_map(|line| {
        let mut fields = line.split(|byte| *byte == b':');
        if fields.next() != Some(name.as_bytes()) || name.is_empty() {
            return None;
        }
        std::str::from_utf8(fields.nth(1)?).ok()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &[u8] = b"root:x:0:0:root:/root:/bin/sh\n# a comment\nbroken\n\
        \xFF:x:7:7\nnats:x:4222:4222::/:\nshort:x\nodd:x:many:1\n+::::::\nnone:x:4294967295:\n";

    #[test]
    fn names_become_numbers_and_numbers_stay() {
        for (text, wanted) in [
            ("root", Some(0)),
            ("nats", Some(4222)),
            ("1000", Some(1000)),
            ("4294967294", Some(u32::MAX - 1)),
            ("4294967295", None),
            ("none", None),
            ("4294967296", None),
            ("-1", None),
            ("nat", None),
            ("short", None),
            ("odd", None),
            ("broken", None),
            ("+", None),
            ("", None),
        ] {
            assert_eq!(number(text, FILE), wanted, "{text:?}");
        }
    }
}
