//! The status of the leaf node remotes and gateways that this server dials.

use crate::context::MonitorContext;
use crate::go_json::Time;
use serde::Serialize;
use trunkline_routing::links::DialStatus;

/// A leaf node remote, which has an `account`, or a gateway, which has a `name`.
#[derive(Debug, Serialize)]
pub struct DialTarget<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) account: &'a str,
    /// As `host:port`, without credentials.
    pub(super) urls: &'a [String],
    #[serde(skip)]
    pub is_up: bool,
    /// Why the last dial failed, or the last link closed.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) error: &'a str,
    /// The number of consecutive failed dials.
    attempts: u32,
    /// Absent while a dial is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_try: Option<Time>,
}

/// The enabled leaf node remotes, in configuration order.
pub fn remotes(context: &MonitorContext) -> Vec<DialTarget<'_>> {
    let statuses = context.server_state.mesh.leaf_remotes.iter();
    let remotes = statuses
        .filter(|status| !status.is_disabled)
        .map(|status| DialTarget {
            account: &status.name,
            ..DialTarget::new(context, status)
        });
    remotes.collect()
}

/// The gateways to other clusters, ordered by name.
pub fn gateways(context: &MonitorContext) -> Vec<DialTarget<'_>> {
    let statuses = context.server_state.mesh.gateways.iter();
    let gateways = statuses.map(|status| DialTarget {
        name: &status.name,
        ..DialTarget::new(context, status)
    });
    gateways.collect()
}

impl<'a> DialTarget<'a> {
    fn new(context: &MonitorContext, status: &'a DialStatus) -> DialTarget<'a> {
        DialTarget {
            name: "",
            account: "",
            urls: &status.urls,
            is_up: status.link.is_some(),
            error: status.last_error.as_deref().unwrap_or_default(),
            attempts: status.attempts,
            next_try: status.next_dial_at.map(|at| Time(context.time_of_day(at))),
        }
    }
}
