//! Tests of the WAL on an in-memory disk: `seeded` runs random histories, and `cases` individual
//! scenarios.

mod cases;
mod early_log;
mod owners;
mod seeded;
mod world;
