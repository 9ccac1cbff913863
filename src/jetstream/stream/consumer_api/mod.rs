//! Handles the consumer API of a stream. *Control path.*
//!
//! | file | purpose |
//! |---|---|
//! | `requests` | validates and executes requests |
//! | `definitions` | adds, updates, removes and restores consumers |
//! | `feeding` | adapts the consumers of mirrors and sources to the stream |
//! | `responses` | responses that contain consumer info |

mod definitions;
mod feeding;
mod requests;
mod responses;

use super::Rest;
use super::core::Core;
use definitions::Confirmation;
use responses::{ConsumerInfoJob, ListConsumers, ResetConsumer};
use std::fmt::Debug;

pub use definitions::Definitions;
pub(super) use definitions::Watch;
pub(super) use requests::ConsumerRequests;

/// The remaining work for a consumer request whose response may have to wait.
#[derive(Debug)]
pub(super) enum ConsumerJob {
    Show(Box<ConsumerInfoJob>),
    List(Box<ListConsumers>),
    Reset(Box<ResetConsumer>),
    /// A finished response that waits until the cluster's catalog has the change.
    Confirm(Box<Confirmation>),
}

impl ConsumerJob {
    /// Notifies the client that the stream has lost leadership.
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
