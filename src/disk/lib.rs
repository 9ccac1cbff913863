//! The files of streams. `jetstream::store` decides what is in them, and orders the work as values.
//! This room does the work.
//!
//! | file | what is in it |
//! |---|---|
//! | [`directory`] | the store's directory: lock, format, and which streams are there |
//! | `format` | the number of its format |
//! | `layers` | encryption and compression of files |
//! | `names` | names of accounts and streams as names of directories |
//! | `accounts` | which directory each account has |
//! | `removal` | removes the directory of a stream, or sets it aside |
//! | `work` | does orders |
//! | `index_files` | writes, reads and removes the indexes of segments |
//! | `job` | linked orders, and what their results say about the disk |
//! | [`workers`] | the threads that do them while the server runs |
//! | `reserve` | the free space of the disk, and the part of it that is kept back |
//! | `journal` | one flush for the small waves of all streams |
//! | `unsynced` | files that are synced later, with `sync_interval` |
//! | [`figures`] | what the threads have done, for the monitor |
//! | [`recovery`] | opens the logs of all streams at the start |
//! | `raft_logs` | the catalog and the Raft logs of a server in a cluster |
//! | `server_name` | the server to which such a store belongs |
//! | [`unlisted`] | tries accounts again that the start could not list |
//! | [`command`] | `trunkline store` |
//! | `check` | verifies a store, without a server |
//! | `detach` | makes the store of a cluster's server that of a single one |
//! | [`old_channels`] | finds files of nats-streaming-server that are not converted |
//! | [`transfer`] | converts a store of nats-server into ours and back, and repairs streams |
//! | [`measure`] | what the disk can do |

mod accounts;
mod check;
pub mod command;
mod detach;
pub mod directory;
pub mod faults;
pub mod figures;
mod format;
mod index_files;
mod job;
mod journal;
mod layers;
pub mod measure;
mod names;
pub mod old_channels;
mod raft_logs;
pub mod recovery;
mod removal;
mod reserve;
mod server_name;
pub mod transfer;
pub mod unlisted;
mod unsynced;
mod work;
pub mod workers;
