//! The machine under the broker: its cores, its scheduler, its memory, and what the process uses of
//! them. *Start-up, and for the monitor.*

pub mod capacity;
pub mod cgroup;
pub mod cores;
pub mod idle_times;
pub mod locked_memory;
pub mod memory;
pub mod scheduler;
pub mod usage;
