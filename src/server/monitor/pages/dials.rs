//! The remotes and gateways that this server dials, and why one is down.

use crate::monitor::context::MonitorContext;
use crate::monitor::go_json::Time;
use serde::Serialize;

/// A remote of a leaf node, which has an account, or a gateway, which has a name.
#[derive(Debug, Serialize)]
pub(super) struct Dialled<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) account: &'a str,
    /// As `host:port`, without logins.
    pub(super) urls: &'a [String],
    #[serde(skip)]
    pub(super) is_up: bool,
    /// Why the last dial has failed, or the last link has ended.
    #[serde(skip_serializing_if = "str::is_empty")]
    error: &'a str,
    /// Dials that have failed in a row.
    pub(super) attempts: u32,
    /// Missing during a dial.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_try: Option<Time>,
}

pub(super) fn remotes(_context: &MonitorContext) -> Vec<Dialled<'_>> {
    Vec::new()
}
pub(super) fn gateways(_context: &MonitorContext) -> Vec<Dialled<'_>> {
    Vec::new()
}
pub(super) fn gateway_port(context: &MonitorContext) -> Option<u16> {
    Some(context.server_state.options.gateway.as_ref()?.port)
}
pub(super) fn leaf_port(context: &MonitorContext) -> Option<u16> {
    context.server_state.options.leafnodes.as_ref()?.port
}
