//! Work on the store of a stopped server. *In a process of its own.*
//!
//! | file | what it does |
//! |---|---|
//! | [`check`] | `trunkline store check`: verifies the files of all streams |
//! | [`repair`] | `trunkline store repair`: copies what is intact of a damaged stream |
//! | [`detach`] | `trunkline store detach`: makes a cluster's store that of a single server |
//! | [`downgrade`] | `trunkline store downgrade`: gives a store a format of earlier versions |
//! | [`copying`], [`writer`] | read the messages of a stream, and write a new stream |
//! | [`staging`] | the directory of new files until they are whole, and the last step |

pub mod check;
pub mod copying;
pub mod detach;
pub mod downgrade;
pub mod repair;
pub mod staging;
pub mod writer;
