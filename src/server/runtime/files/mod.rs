//! Files that the broker reads at its start and on a reload. *Control path.*

pub mod ownership;
pub mod regular_file;
pub mod tls_files;
pub mod token_files;
