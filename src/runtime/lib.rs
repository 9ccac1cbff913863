//! The shards at work: their threads, their sockets, and the drivers for io_uring and epoll. No
//! other crate has glommio, and only `os` has `unsafe` too.
//!
//! | file | what is in it |
//! |---|---|
//! | **a shard at work** | |
//! | `pump` | the turn of a shard, and its steps |
//! | `inbox` | received bytes that wait for their session |
//! | `driver` | the shard's io_uring or epoll, and its receive buffers |
//! | `socket` | the sockets of the shard, and what is in flight on each |
//! | [`balance`] | which shard serves a connection |
//! | [`idle`] | what a shard does without work: spin, linger or sleep |
//! | `trimming` | when freed memory goes back to the system |
//! | [`pulse`] | what a pump counts of its own work |
//! | **connections** | |
//! | [`listener`], [`unix_listener`] | listening sockets |
//! | [`acceptor`] | new connections, and which shard gets them |
//! | `peer_credentials` | the process at the other end of a Unix socket |
//! | **threads** | |
//! | [`thread`], `engine` | the thread of a shard, and what it needs of the kernel |
//! | [`driver_choice`] | which driver the shards use |
//! | [`environment`] | what that thread gets of the other threads |
//! | [`directive`] | messages between threads |
//! | [`doorbell`], `sleep_state` | the mailbox of a shard, and how to wake it |
//! | [`account_changes`] | which accounts have more or fewer clients than a moment ago |
//! | [`password_worker`] | threads that compare passwords with bcrypt hashes |
//! | [`probe`] | whether this machine can run the broker, and if not, what to do |
//! | `send_queue` | asks the kernel how far the bytes of a TCP connection have come |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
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
pub mod thread;
mod trimming;
pub mod unix_listener;

// The paths that these had inside this crate, for code outside this repository.
#[doc(hidden)]
pub use {
    trunkline_disk as store, trunkline_os::clock, trunkline_os::machine, trunkline_os::progress,
};

// `tests/atomics` gives `sleep_state` the atomics of loom under this name.
use std::sync::atomic;

#[cfg(test)]
mod tests {
    /// Neither crate depends on the other, so each has a list.
    #[test]
    fn shards_and_disk_know_the_same_services() {
        let shards = trunkline_shards::SERVICES;
        let disk = trunkline_disk::SERVICES;
        assert_eq!(format!("{shards:?}"), format!("{disk:?}"));
    }
}
