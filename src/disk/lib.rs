//! File I/O for streams. The `log` crate decides what the files contain, and describes each
//! operation as a value. This crate executes the operations, on threads that may block.
//!
//! | file | contents |
//! |---|---|
//! | [`directory`] | opens and locks the store's directory, and upgrades its format |
//! | `listing` | lists the streams and their files |
//! | `foreign_stores` | recognises directories written by other servers |
//! | `format` | the store's format number and features |
//! | `layers` | encryption and compression of files |
//! | `names` | encodes account and stream names as directory names |
//! | `accounts` | maps accounts to directories |
//! | `removal` | removes a stream's directory, or sets it aside |
//! | [`faults`] | the streams whose files cannot be written |
//! | `work` | executes file operations |
//! | `progress_marks` | records how far a stream's newest segment is durable |
//! | `read_buffers` | recycles the buffers of large reads |
//! | `index_files` | writes, reads and removes segment indexes |
//! | `linked` | groups linked operations into chains |
//! | `job` | runs a chain, and updates the disk's health from the results |
//! | [`workers`] | the threads that run jobs while the server is up |
//! | `reserve` | the disk's free space, and the part that is held in reserve |
//! | [`wal`] | the files of the write-ahead logs |
//! | [`replay`] | replays the WALs of earlier runs, and the journal of earlier formats |
//! | `unsynced` | files whose fsync is deferred by `sync_interval` |
//! | [`stats`] | statistics of the threads, for the monitor |
//! | [`recovery`] | opens the logs of all streams at startup |
//! | `stream_files` | the file system interface that recovery uses |
//! | `raft_logs` | the Raft logs of earlier formats |
//! | `server_name` | the clustered server that owns the store |
//! | [`silences_file`] | the alerts that users have silenced |
//! | [`history_file`] | the history of streams |
//! | [`archive_files`] | the store's files for the archive |
//! | [`streaming_files`] | recognises a nats-streaming-server directory |
//! | [`offline`] | checks, repairs, detaches and downgrades the store of a stopped server |
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
#![forbid(unsafe_code)]

mod accounts;
pub mod archive_files;
pub mod directory;
pub mod faults;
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
mod progress_marks;
mod raft_logs;
mod read_buffers;
pub mod recovery;
mod removal;
pub mod replay;
mod reserve;
mod server_name;
pub mod silences_file;
pub mod stats;
mod stream_files;
pub mod streaming_files;
mod unsynced;
pub mod wal;
mod work;
pub mod workers;

use trunkline_jetstream::stream::service::Services;

/// The services (state machines that keep their data in a stream's log) whose data a store may
/// contain. The shards run the same set.
pub const SERVICES: Services =
    Services::new(&[&trunkline_mqtt::MqttFactory, &trunkline_stan::StanFactory]);
