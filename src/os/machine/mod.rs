//! The machine that the broker runs on: its cores, scheduler and memory, and the process's usage of
//! them. *Start-up, and for the monitor.*
//!
//! The server also runs without `/proc`.
//!
//! | file | contents |
//! |---|---|
//! | `cores` | the cores that the process may use, and their assignment to shards |
//! | `idle_times` | the idle time of these cores |
//! | `scheduler` | pinned threads, short time slices, and low priority for helper threads |
//! | `memory`, `locked_memory` | the memory limit, and the memory that io_uring locks |
//! | `capacity` | the disk space available to streams |
//! | `cgroup` | the process's cgroup limits |
//! | `checksum` | the CPU's CRC-32C instruction |
//! | `usage` | the process's resource usage, as the kernel counts it |

pub mod capacity;
pub mod cgroup;
pub mod checksum;
pub mod cores;
pub mod idle_times;
pub mod locked_memory;
pub mod memory;
pub mod scheduler;
pub mod usage;
