//! Streams on disks that are full, damaged or failing.

mod bad_sectors;
mod calls;
mod checkpoints;
mod creations;
mod damage;
mod failed_flushes;
mod failed_reads;
mod full_disk;
mod indexes;
mod interrupted;
mod layers;
mod lost_records;
mod missing_files;
mod plain_files;
mod power_cuts;
mod repair;
mod rig;
mod slow_disk;
mod stalled_files;
mod tools;
mod unchanged;
mod unwritable;
mod workload;
