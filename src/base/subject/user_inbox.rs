//! Server-side names for the inboxes of users with grants (Trunkline's per-user access rules,
//! docs/decisions/0048). *Hot path.* The server *qualifies* such an inbox by inserting the user's
//! name.
//!
//! ```text
//! ann's client uses   _INBOX.4Kx9.1
//! the servers use     _INBOX.~{ann}4Kx9.1
//! ```
//!
//! The number of tokens is unchanged, so permissions such as `_INBOX.*.*` cover both forms.

use super::INBOX_PREFIX;

const PREFIX: &[u8] = b"_INBOX.~{";

/// The server-side prefix of one user's inboxes.
#[derive(Clone, Debug, Default)]
pub struct UserInbox(Box<[u8]>);

impl UserInbox {
    /// `user` must already be escaped for use in a subject.
    pub fn new(user: &str) -> UserInbox {
        assert!(!user.contains(['.', '}']), "the name is not escaped");
        UserInbox([PREFIX, user.as_bytes(), b"}"].concat().into())
    }

    /// Returns the server-side name of a subject or pattern, in two parts. `None` if it is not an
    /// inbox, or is already qualified for this user.
    #[inline]
    pub fn qualified_parts<'a>(&'a self, subject: &'a [u8]) -> Option<[&'a [u8]; 2]> {
        let rest = subject.strip_prefix(INBOX_PREFIX)?;
        (!subject.starts_with(&self.0)).then_some([&self.0, rest])
    }

    /// `qualified_parts`, concatenated.
    pub fn qualified(&self, subject: &[u8]) -> Option<Vec<u8>> {
        self.qualified_parts(subject).map(|parts| parts.concat())
    }
}

/// Whether a subject or pattern is a server-side inbox name.
#[inline(always)]
pub fn is_qualified(subject: &[u8]) -> bool {
    subject.starts_with(PREFIX)
}

/// Converts a server-side inbox name to the client's. `None` for any other subject.
#[inline]
pub fn unqualified(subject: &[u8]) -> Option<Vec<u8>> {
    let rest = subject.strip_prefix(PREFIX)?;
    Some([INBOX_PREFIX, &rest[memchr::memchr(b'}', rest)? + 1..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_leads_to_the_inbox_of_another_user() {
        let [ann, bob] = ["ann", "bob"].map(UserInbox::new);
        let of_ann = ann.qualified(b"_INBOX.x.*").expect("an inbox");
        assert_eq!(unqualified(&of_ann).expect("qualified"), b"_INBOX.x.*");
        assert_eq!(ann.qualified(&of_ann), None);
        assert_eq!(
            bob.qualified(&of_ann).expect("an inbox"),
            b"_INBOX.~{bob}~{ann}x.*"
        );
        assert_eq!(ann.qualified(b"_INBOX_ann.x"), None);
    }
}
