//! The process and its operating system: the server's log, the clock, the machine, and the basics
//! of files and threads. The crates with I/O build on it. It knows neither clients nor streams.
//!
//! | module | what is in it |
//! |---|---|
//! | [`logger`] | the log: a thread that writes lines to a file, a terminal or syslog |
//! | [`clock`] | the monotonic clock of the shards, and the time of day |
//! | [`machine`] | cores, scheduler, memory, disk space, and what the process uses |
//! | [`regular_file`] | opens regular files, and no others |
//! | [`ownership`] | advice for an operator whose directory the server may not write to |
//! | [`progress`] | a sign that a long start or stop moves on |
//! | [`work_queue`] | the work of threads that may wait |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![deny(unsafe_code)]

pub mod clock;
pub mod logger;
pub mod machine;
pub mod ownership;
pub mod progress;
pub mod regular_file;
pub mod work_queue;
