//! The API for the consumers of a stream. *Control path.*
//!
//! | file | what it does |
//! |---|---|
//! | `requests` | checks requests, and carries them out |
//! | `definitions` | adds, changes, removes and restores consumers |
//! | `feeding` | fits the consumers of mirrors and sources to the stream |
//! | `showing` | the answers that show consumers |

mod definitions;
mod feeding;
mod requests;
mod showing;

use super::Rest;
use super::core::Core;
use definitions::Confirmation;
use showing::{ListConsumers, ResetConsumer, ShowConsumer};
use std::fmt::Debug;

pub use definitions::Definitions;
pub(super) use definitions::Watch;
pub(super) use requests::ConsumerRequests;

/// The answer to a request about consumers, which may have to wait.
#[derive(Debug)]
pub(super) enum ConsumerJob {
    Show(Box<ShowConsumer>),
    List(Box<ListConsumers>),
    Reset(Box<ResetConsumer>),
    Confirm(Box<Confirmation>),
}

impl ConsumerJob {
    /// Tells its client that the stream has ceased to lead.
    pub(super) fn give_up(&self, core: &mut Core) {
        match self {
            ConsumerJob::Show(job) => job.give_up(core),
            ConsumerJob::List(job) => job.give_up(core),
            ConsumerJob::Reset(job) => job.give_up(core),
            ConsumerJob::Confirm(job) => job.give_up(core),
        }
    }

    pub(super) fn run(&mut self, core: &mut Core, watch: Option<&Watch>) -> Rest {
        match self {
            ConsumerJob::Show(job) => job.run(core, watch),
            ConsumerJob::List(job) => job.run(core),
            ConsumerJob::Reset(job) => job.run(core, watch),
            ConsumerJob::Confirm(job) => job.run(core, watch),
        }
    }
}
