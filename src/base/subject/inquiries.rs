//! System account subjects on which a stream's leader receives *inquiries*: the questions whether
//! it has a message that was in flight to a server that was lost.

use crate::fnv::fnv_1a_64;

/// The prefix for the subject of a message in this account, or for a stream's subject there.
pub fn prefix(account: &str) -> String {
    format!("$NRG.TL.ask.{:x}.", fnv_1a_64(account.as_bytes()))
}
