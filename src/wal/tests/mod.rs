//! Tests of the WAL with a disk in memory: `seeded` plays histories, and `cases` single events.

mod cases;
mod early_log;
mod owners;
mod seeded;
mod world;
