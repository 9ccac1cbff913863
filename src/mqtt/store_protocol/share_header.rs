//! The header that says which shared subscriptions a copied message is for. *Hot path* on a server
//! with links.

use trunkline_base::fnv::fnv_1a_64;

/// The header's name. Its value is `-` and the id hashes of the excluded shared subscriptions, or
/// `+` and the id hash of the only recipient.
pub(crate) const GROUPS_HEADER: &str = "Nmqtt-Groups";

/// The value of [`GROUPS_HEADER`], which is empty for most messages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Addressees<'a>(pub(crate) &'a [u8]);

impl Addressees<'_> {
    /// Whether the message is for the session, or the shared subscription, with this id.
    #[inline]
    pub(crate) fn includes(self, id: &[u8]) -> bool {
        let is_listed = |hashes: &[u8]| {
            // Only the id of a shared subscription starts with a NUL byte.
            id.starts_with(b"\0")
                && memchr::memmem::find(hashes, group_hash(id).trim_end().as_bytes()).is_some()
        };
        match self.0 {
            [b'-', hashes @ ..] => !is_listed(hashes),
            [b'+', hashes @ ..] => is_listed(hashes),
            _ => true,
        }
    }
}

/// Formats the hash of a shared subscription's id for the header, with a trailing space as
/// separator.
pub(crate) fn group_hash(id: &[u8]) -> String {
    format!("{:016x} ", fnv_1a_64(id))
}
