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

use super::SliceStatus;
use super::core::Core;
use definitions::PendingResponse;
use responses::{ConsumerInfoJob, ListConsumers, ResetConsumer};
use std::fmt::Debug;

pub(super) use definitions::DefinitionWatch;
pub use definitions::Definitions;
pub(super) use requests::ConsumerRequests;

/// The remaining work for a consumer request whose response may have to wait.
#[derive(Debug)]
pub(super) enum ConsumerJob {
    Info(Box<ConsumerInfoJob>),
    List(Box<ListConsumers>),
    Reset(Box<ResetConsumer>),
    /// A finished response that waits until the cluster's catalog has the change.
    Confirm(Box<PendingResponse>),
}

impl ConsumerJob {
    /// Notifies the client that the stream has lost leadership.
    pub(super) fn abort(&self, core: &mut Core) {
        match self {
            ConsumerJob::Info(job) => job.abort(core),
            ConsumerJob::List(job) => job.abort(core),
            ConsumerJob::Reset(job) => job.abort(core),
            ConsumerJob::Confirm(job) => job.abort(core),
        }
    }

    pub(super) fn run(&mut self, core: &mut Core, watch: Option<&DefinitionWatch>) -> SliceStatus {
        match self {
            ConsumerJob::Info(job) => job.run(core, watch),
            ConsumerJob::List(job) => job.run(core),
            ConsumerJob::Reset(job) => job.run(core, watch),
            ConsumerJob::Confirm(job) => job.run(core, watch),
        }
    }
}
