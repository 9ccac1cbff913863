//! Resolves user and group names to IDs through `/etc/passwd` and `/etc/group`.
//!
//! *Control path.* No I/O. A user known only to a directory service can be configured by numeric
//! ID.

pub const USERS_FILE: &str = "/etc/passwd";
pub const GROUPS_FILE: &str = "/etc/group";

/// Parses a numeric ID, or looks up a name in `file`, the contents of one of the two files.
/// `u32::MAX` is rejected, because the kernel uses it for unknown users and for "do not change".
pub fn resolve_id(text: &str, file: &[u8]) -> Option<u32> {
    let id = text.parse().ok().or_else(|| look_up(text, file));
    id.filter(|id| *id != INVALID_ID)
}

const INVALID_ID: u32 = u32::MAX;

/// Looks up `name`. In both files, a line starts with `name:password:id`.
fn look_up(name: &str, file: &[u8]) -> Option<u32> {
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
            assert_eq!(resolve_id(text, FILE), wanted, "{text:?}");
        }
    }
}
