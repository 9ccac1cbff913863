//! The path of one message through accounts. *Off the hot path.*

use crate::account::ExportId;
use crate::lanes::Sender;
use crate::router::Watch as _;
use crate::tracing::Journal;
use crate::tracing::request::{DESTINATION, DISABLED};
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_protocols::events::client_info::{ClientInfo, Describe};
use trunkline_protocols::protocol::headers;

/// A message's state as it passes through service imports.
pub(super) struct ImportPath<'a> {
    /// The account in which the message was published.
    origin: AccountId,
    pub(super) sender: Sender,
    pub(super) echo: bool,
    /// Whether the message came from another server.
    pub(super) is_routed: bool,
    /// `None` if the message has not been delivered in its first account yet. Otherwise, whether
    /// any subscription there received it.
    pub(super) delivered: Option<bool>,
    /// Whether the message is a response, or was produced by the server or a stream. No permission
    /// was checked for its subject, so it must not be executed as a request.
    pub(super) is_answer: bool,
    /// The number of paths that the message takes from its current account: one per import that
    /// leads to a subscriber, plus one for all subscribers in the account itself.
    pub(super) responders: usize,
    /// The subject that subscribers see, if it is not the one by which the message is routed.
    pub(super) shown: Option<&'a [u8]>,
    pub(super) describe: Describe<'a>,
    /// The exports that the message has passed through.
    pub(super) passed: Vec<ExportId>,
    /// The requester's details as given to services. Set by the first service import.
    pub(super) requester: Option<ClientInfo>,
    /// Whether the last service import shares the requester's details.
    pub(super) shares_requester: bool,
    /// The journal that records the steps of a traced message.
    pub(super) journal: Option<&'a mut Journal>,
}

/// How a message crosses into another account.
pub(super) struct Crossing<'a> {
    /// Whether it crosses at all. A trace-only message stops at an export that does not allow
    /// tracing.
    pub(super) goes_on: bool,
    /// Whether it is delivered to a service, which may respond.
    pub(super) is_delivered: bool,
    is_traced: bool,
    /// Holds the journal while the steps in the other account must not be recorded.
    set_aside: Option<&'a mut Journal>,
}

impl<'a> ImportPath<'a> {
    pub(super) fn new(
        origin: AccountId,
        sender: Sender,
        echo: bool,
        describe: Describe<'a>,
    ) -> ImportPath<'a> {
        ImportPath {
            origin,
            sender,
            echo,
            is_routed: false,
            delivered: None,
            is_answer: false,
            responders: 0,
            shown: None,
            describe,
            passed: Vec::new(),
            requester: None,
            shares_requester: false,
            journal: None,
        }
    }

    /// The path of a reply or an event that the server itself publishes.
    pub(super) fn of_server(
        origin: AccountId,
        shard: ShardId,
        describe: Describe<'a>,
    ) -> ImportPath<'a> {
        ImportPath {
            is_answer: true,
            ..ImportPath::new(origin, Sender::server(shard), true, describe)
        }
    }

    pub(super) fn has_been_in(&self, account: AccountId) -> bool {
        let is_there = |export: &ExportId| export.account == account;
        account == self.origin || self.passed.iter().any(is_there)
    }

    /// Records that the message crosses into another account, where its subject is `to`. Decides
    /// whether its steps there are traced too.
    pub(super) fn cross(
        &mut self,
        account: AccountId,
        from: &[u8],
        to: Option<&[u8]>,
        allows_trace: bool,
    ) -> Crossing<'a> {
        let Some(journal) = self.journal.take() else {
            return Crossing {
                goes_on: true,
                is_delivered: true,
                is_traced: false,
                set_aside: None,
            };
        };
        journal.cross_service(account, from, to.unwrap_or_default());
        let delivers = journal.delivers();
        let mut crossing = Crossing {
            goes_on: delivers || allows_trace,
            is_delivered: delivers,
            is_traced: true,
            set_aside: None,
        };
        if allows_trace {
            self.journal = Some(journal);
        } else {
            crossing.set_aside = Some(journal);
        }
        crossing
    }

    /// Ends a crossing, and restores the journal if it was set aside.
    pub(super) fn end_crossing(&mut self, crossing: Crossing<'a>) {
        if crossing.set_aside.is_some() {
            self.journal = crossing.set_aside;
        }
    }
}

impl Crossing<'_> {
    /// The message's headers in the other account, or `None` if they are unchanged. Other servers
    /// send their trace events to `reply_route`. If `reply_route` is `None`, they do not trace the
    /// message.
    ///
    /// A trace destination header is overwritten even if this server does not trace the message,
    /// because another server might parse the header and publish to it in the other account.
    pub(super) fn headers(&self, block: &[u8], reply_route: Option<&[u8]>) -> Option<Vec<u8>> {
        let destination = reply_route.unwrap_or(DISABLED.as_bytes());
        let changes = self.is_traced || headers::has(block, DESTINATION);
        changes.then(|| headers::with(block, DESTINATION, destination))
    }
}
