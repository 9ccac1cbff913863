//! The shards' runtime: their threads, their sockets, and the io_uring and epoll drivers. This is
//! the only crate that uses glommio, and the only one besides `os` that uses `unsafe`.
//!
//! | file | contents |
//! |---|---|
//! | **a running shard** | |
//! | `pump` | the shard's event loop: a turn and its steps |
//! | `inbox` | received bytes that wait for their session |
//! | `driver` | the shard's io_uring or epoll, and its receive buffers |
//! | `socket` | the shard's sockets, and the operations in flight on each |
//! | [`balance`] | which shard serves a connection |
//! | [`idle`] | what an idle shard does: spin, linger or sleep |
//! | `trimming` | when freed memory is returned to the system |
//! | [`pulse`] | the pump's statistics |
//! | **connections** | |
//! | [`listener`], [`unix_listener`] | listening sockets |
//! | [`acceptor`] | accepting connections, and assigning them to shards |
//! | `peer_credentials` | the process at the other end of a Unix socket |
//! | **threads** | |
//! | [`thread`], `engine` | a shard's thread, and its kernel resources |
//! | [`driver_choice`] | which driver the shards use |
//! | [`environment`] | a shard's handles to the other threads |
//! | [`directive`] | messages between threads |
//! | [`doorbell`], `sleep_state` | a shard's mailbox, and how to wake it |
//! | [`stats_request`] | monitoring queries, and their responses |
//! | [`account_changes`] | changes in the accounts' client counts |
//! | [`history_queue`] | events for the history of streams |
//! | [`password_worker`] | threads that compare passwords with bcrypt hashes |
//! | [`probe`] | whether this machine can run the broker, and if not, what to do |
//! | `send_queue` | queries the kernel's send queue of a TCP connection |
//!
//! This crate is internal to the Trunkline broker and has no stable API: any release may change it.
#![deny(unsafe_code)]

pub mod acceptor;
pub mod account_changes;
pub mod balance;
pub mod directive;
pub mod doorbell;
mod driver;
pub mod driver_choice;
mod engine;
pub mod environment;
pub mod history_queue;
pub mod idle;
mod inbox;
pub mod listener;
pub mod password_worker;
mod peer_credentials;
pub mod probe;
pub mod pulse;
mod pump;
mod send_queue;
mod sleep_state;
mod socket;
pub mod stats_request;
pub mod thread;
mod trimming;
pub mod unix_listener;

// `sleep_state` imports its atomics under this name, so that `tests/atomics` can substitute loom's.
use std::sync::atomic;

#[cfg(test)]
mod tests {
    /// Neither crate depends on the other, so each has its own list.
    #[test]
    fn shards_and_disk_know_the_same_services() {
        let shards = trunkline_shards::SERVICES;
        let disk = trunkline_disk::SERVICES;
        assert_eq!(format!("{shards:?}"), format!("{disk:?}"));
    }
}
