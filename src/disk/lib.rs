//! The files of streams. The crate `log` decides what is in them, and orders the work as values.
//! This crate does the work, on threads that may wait.
//!
//! | file | what is in it |
//! |---|---|
//! | [`directory`] | the store's directory: opens and locks it, and raises its format |
//! | `listing` | which streams and files are there |
//! | `foreign_stores` | recognises the directories that other servers have written |
//! | `format` | the number and the features of its format |
//! | `layers` | encryption and compression of files |
//! | `names` | names of accounts and streams as names of directories |
//! | `accounts` | which directory each account has |
//! | `removal` | removes the directory of a stream, or sets it aside |
//! | [`faults`] | the streams whose files cannot be written |
//! | `work` | does orders |
//! | `read_buffers` | uses the buffers of large reads again |
//! | `index_files` | writes, reads and removes the indexes of segments |
//! | `linked` | gathers linked orders into chains |
//! | `job` | linked orders, and what their results say about the disk |
//! | [`workers`] | the threads that do them while the server runs |
//! | `reserve` | the free space of the disk, and the part of it that is kept back |
//! | [`wal`] | the files of the write-ahead logs |
//! | [`replay`] | what those of earlier runs say, and the journal of earlier formats |
//! | `unsynced` | files that are synced later, with `sync_interval` |
//! | [`figures`] | what the threads have done, for the monitor |
//! | [`recovery`] | opens the logs of all streams at the start |
//! | `stream_files` | the file system as that recovery uses it |
//! | `raft_logs` | the Raft logs of earlier formats |
//! | `server_name` | the server to which such a store belongs |
//! | [`silences_file`] | the troubles that users have silenced |
//! | [`history_file`] | the history of streams |
//! | [`archive_files`] | what the store keeps for the archive |
//! | [`streaming_files`] | recognises the directory of nats-streaming-server |
//! | [`offline`] | checks, repairs, detaches and downgrades the store of a stopped server |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

mod accounts;
pub mod archive_files;
pub mod directory;
pub mod faults;
pub mod figures;
mod foreign_stores;
mod format;
pub mod history_file;
mod index_files;
mod job;
mod layers;
mod linked;
mod listing;
pub mod names;
pub mod offline;
mod raft_logs;
mod read_buffers;
pub mod recovery;
mod removal;
pub mod replay;
mod reserve;
mod server_name;
pub mod silences_file;
mod stream_files;
pub mod streaming_files;
mod unsynced;
pub mod wal;
mod work;
pub mod workers;

use trunkline_jetstream::stream::service::Services;

/// The services whose streams and states a store may have. The shards run the same ones.
pub const SERVICES: Services =
    Services::new(&[&trunkline_mqtt::MqttFactory, &trunkline_stan::StanFactory]);
