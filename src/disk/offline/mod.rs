//! Commands that operate on the store of a stopped server. *In a separate process.*
//!
//! | file | purpose |
//! |---|---|
//! | [`check`] | `trunkline store check`: verifies the files of all streams |
//! | [`repair`] | `trunkline store repair`: copies the intact parts of a damaged stream |
//! | [`detach`] | `trunkline store detach`: converts a clustered store into a standalone one |
//! | [`downgrade`] | `trunkline store downgrade`: converts a store to an earlier format |
//! | [`copying`], [`writer`] | read a stream's messages, and write a new stream |
//! | [`staging`] | the staging directory for new files, and the final rename |

pub mod check;
pub mod copying;
pub mod detach;
pub mod downgrade;
pub mod repair;
pub mod staging;
pub mod writer;

/// Describes a stream's contents for a command's output. An empty stream has no sequence range.
fn describe_content(first: u64, last: u64, messages: u64) -> String {
    if messages == 0 {
        format!("last sequence {last}, messages: 0")
    } else {
        format!("sequences {first} to {last}, messages: {messages}")
    }
}
