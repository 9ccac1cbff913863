//! What users do on an ordinary day, on the real binary: updates, restarts, full disks, slow DNS.
//! A test runs on nats-server too where that promises the same.

mod catalog;
mod consumers;
mod copies;
mod disks;
mod listeners;
mod logins;
mod migration;
mod origins;
mod routes;
mod streams;
