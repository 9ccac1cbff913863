//! The remotes and gateways that this server dials, and why one is down.

use crate::context::MonitorContext;
use crate::go_json::Time;
use serde::Serialize;
use trunkline_routing::links::DialStatus;

/// A remote of a leaf node, which has an account, or a gateway, which has a name.
#[derive(Debug, Serialize)]
pub struct Dialled<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) account: &'a str,
    /// As `host:port`, without logins.
    pub(super) urls: &'a [String],
    #[serde(skip)]
    pub is_up: bool,
    /// Why the last dial has failed, or the last link has ended.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) error: &'a str,
    /// Dials that have failed in a row.
    attempts: u32,
    /// Missing during a dial.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_try: Option<Time>,
}

/// The remotes that are not disabled, in the order of the configuration.
pub fn remotes(context: &MonitorContext) -> Vec<Dialled<'_>> {
    let all = context.server_state.mesh.leaf_remotes.iter();
    let remotes = all.filter(|one| !one.is_disabled).map(|one| Dialled {
        account: &one.name,
        ..Dialled::new(context, one)
    });
    remotes.collect()
}

/// The other clusters, by name.
pub fn gateways(context: &MonitorContext) -> Vec<Dialled<'_>> {
    let all = context.server_state.mesh.gateways.iter();
    let gateways = all.map(|one| Dialled {
        name: &one.name,
        ..Dialled::new(context, one)
    });
    gateways.collect()
}

impl<'a> Dialled<'a> {
    fn new(context: &MonitorContext, status: &'a DialStatus) -> Dialled<'a> {
        Dialled {
            name: "",
            account: "",
            urls: &status.urls,
            is_up: status.link.is_some(),
            error: status.last_error.as_deref().unwrap_or_default(),
            attempts: status.attempts,
            next_try: status.next_try.map(|at| Time(context.time_of_day(at))),
        }
    }
}
