//! The machine under the broker: its cores, its scheduler, its memory, and what the process uses of
//! them. *Start-up, and for the monitor.*
//!
//! | file | what it has |
//! |---|---|
//! | `cores` | the cores that the process may use, and which shard gets which |
//! | `idle_times` | how much time these cores have had to spare |
//! | `scheduler` | pinned threads, short time slices, and low priority for helper threads |
//! | `memory`, `locked_memory` | the memory that the process may have, and that io_uring locks |
//! | `capacity` | how much disk there is for streams |
//! | `cgroup` | the limits that control groups put on the process |
//! | `checksum` | the processor's instruction for CRC-32C |
//! | `usage` | the use of the machine by the process, as the kernel counts it |

pub mod capacity;
pub mod cgroup;
pub mod checksum;
pub mod cores;
pub mod idle_times;
pub mod locked_memory;
pub mod memory;
pub mod scheduler;
pub mod usage;
