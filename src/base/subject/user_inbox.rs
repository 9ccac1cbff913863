//! The inboxes of users with grants, as servers name them (docs/decisions/0048). *Hot path.*
//!
//! ```text
//! the client of ann says   _INBOX.4Kx9.1
//! the servers say          _INBOX.~{ann}4Kx9.1
//! ```
//!
//! The number of tokens stays, so permissions such as `_INBOX.*.*` cover both.

use super::INBOX_PREFIX;

const PREFIX: &[u8] = b"_INBOX.~{";

/// The beginning of the inboxes of one user.
#[derive(Clone, Debug, Default)]
pub struct UserInbox(Box<[u8]>);

impl UserInbox {
    /// `user` is a name as it stands in a subject.
    pub fn new(user: &str) -> UserInbox {
        assert!(!user.contains(['.', '}']), "the name is not escaped");
        UserInbox([PREFIX, user.as_bytes(), b"}"].concat().into())
    }

    /// The two parts of the servers' name for a subject or a pattern. `None` if it is no inbox, or
    /// has that name already.
    #[inline]
    pub fn parts<'a>(&'a self, subject: &'a [u8]) -> Option<[&'a [u8]; 2]> {
        let rest = subject.strip_prefix(INBOX_PREFIX)?;
        (!subject.starts_with(&self.0)).then_some([&self.0, rest])
    }

    /// [`UserInbox::parts`] in one piece.
    pub fn qualified(&self, subject: &[u8]) -> Option<Vec<u8>> {
        self.parts(subject).map(|parts| parts.concat())
    }
}

/// Whether a subject or a pattern is the servers' name for an inbox.
#[inline(always)]
pub fn is_qualified(subject: &[u8]) -> bool {
    subject.starts_with(PREFIX)
}

/// The client's name for such an inbox. `None` for any other subject.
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
