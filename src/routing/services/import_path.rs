//! The path of one message through accounts. *Off the hot path.*

use super::LeafSource;
use crate::account::{ExportId, ServiceImport};
use crate::lanes::Sender;
use crate::router::{Publisher, Watch as _};
use crate::tracing::Journal;
use crate::tracing::request::{DESTINATION, DISABLED};
use std::mem;
use trunkline_base::ids::AccountId;
use trunkline_protocols::events::client_info::{ClientInfo, Describe};
use trunkline_protocols::protocol::headers;

/// A message's state as it passes through service imports.
pub(super) struct ImportPath<'a> {
    /// The account in which the message was published.
    origin_account: AccountId,
    pub(super) sender: Sender,
    /// Whether the sender's own subscriptions get the message. Only a publisher can turn this off.
    pub(super) echo: bool,
    /// Whether the message came from another server of this system, and not from a leaf node. A
    /// latency measurement then waits for that server's half.
    pub(super) is_from_other_server: bool,
    /// `None` if the message has not been delivered in its first account yet. Otherwise, whether
    /// any subscription there received it.
    pub(super) reached_in_first_account: Option<bool>,
    /// Whether the message is dropped in any account where its subject is a request to a server.
    /// Set for responses, events and the output of streams, because a client may have chosen their
    /// subject, and no permission was checked for it.
    pub(super) forbids_server_requests: bool,
    /// The number of paths that the message takes from its current account: one per import that
    /// leads to a subscriber, plus one for all subscribers in the account itself.
    pub(super) responders: usize,
    /// The subject that subscribers see, if it is not the one by which the message is routed.
    pub(super) shown_subject: Option<&'a [u8]>,
    pub(super) describe: Describe<'a>,
    /// The exports that the message has passed through.
    pub(super) visited_exports: Vec<ExportId>,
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
    pub(super) proceeds: bool,
    /// Whether it is delivered to a service, which may respond.
    pub(super) is_delivered: bool,
    is_traced: bool,
    /// Holds the journal while the steps in the other account must not be recorded.
    suspended_journal: Option<&'a mut Journal>,
}

impl<'a> ImportPath<'a> {
    pub(super) fn new(origin_account: AccountId, sender: Sender, describe: Describe<'a>) -> Self {
        ImportPath {
            origin_account,
            sender,
            echo: true,
            is_from_other_server: false,
            reached_in_first_account: None,
            forbids_server_requests: false,
            responders: 0,
            shown_subject: None,
            describe,
            visited_exports: Vec::new(),
            requester: None,
            shares_requester: false,
            journal: None,
        }
    }

    /// The path of a message that is published on this shard, with its publisher's `echo` option.
    pub(super) fn from_publisher(publisher: &Publisher<'_>, describe: Describe<'a>) -> Self {
        ImportPath {
            echo: publisher.echo,
            ..ImportPath::new(publisher.scope.account(), publisher.sender, describe)
        }
    }

    /// The path of a leaf node's message, which the router has already delivered in its account.
    pub(super) fn from_leaf(source: LeafSource, describe: Describe<'a>) -> Self {
        ImportPath {
            reached_in_first_account: Some(source.is_reached),
            ..ImportPath::new(source.account, source.sender, describe)
        }
    }

    /// The path of a response from another server of this system.
    pub(super) fn from_link(account: AccountId, sender: Sender, describe: Describe<'a>) -> Self {
        ImportPath {
            is_from_other_server: true,
            ..ImportPath::new(account, sender, describe)
        }
    }

    /// The path of a message without a client to describe to a service, such as one that the server
    /// or a stream has produced.
    pub(super) fn anonymous(account: AccountId, sender: Sender) -> Self {
        ImportPath::new(account, sender, &|_| ClientInfo::default())
    }

    pub(super) fn has_visited(&self, account: AccountId) -> bool {
        let exports = &self.visited_exports;
        account == self.origin_account || exports.iter().any(|export| export.account == account)
    }

    /// Calls `route` with this path extended by a request through `import`, and then restores it.
    pub(super) fn with_request(
        &mut self,
        import: &ServiceImport,
        requester: ClientInfo,
        route: impl FnOnce(&mut Self) -> bool,
    ) -> bool {
        self.visited_exports.push(import.export);
        let outer_requester = self.requester.replace(requester);
        let shared_requester = mem::replace(&mut self.shares_requester, import.share);
        // The exporter must see the subject that it exported, whatever subject a stream displays.
        let shown_subject = self.shown_subject.take();

        let reached = route(self);

        self.shown_subject = shown_subject;
        self.shares_requester = shared_requester;
        self.requester = outer_requester;
        self.visited_exports.pop();
        reached
    }

    /// Calls `route` with this path extended by a response from `export`, and then restores it.
    pub(super) fn with_response(
        &mut self,
        export: ExportId,
        route: impl FnOnce(&mut Self) -> bool,
    ) -> bool {
        self.visited_exports.push(export);
        let forbade_server_requests = mem::replace(&mut self.forbids_server_requests, true);
        let sender = self.sender;
        self.sender = sender.for_response();

        let reached = route(self);

        self.sender = sender;
        self.forbids_server_requests = forbade_server_requests;
        self.visited_exports.pop();
        reached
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
        let mut crossing = Crossing {
            proceeds: true,
            is_delivered: true,
            is_traced: self.journal.is_some(),
            suspended_journal: None,
        };

        if let Some(journal) = &mut self.journal {
            journal.record_service_import(account, from, to.unwrap_or_default());
            crossing.is_delivered = journal.delivers();
            crossing.proceeds = crossing.is_delivered || allows_trace;
        }
        if !allows_trace {
            crossing.suspended_journal = self.journal.take();
        }
        crossing
    }

    /// Ends a crossing, and restores the journal if it was set aside.
    pub(super) fn end_crossing(&mut self, crossing: Crossing<'a>) {
        if crossing.suspended_journal.is_some() {
            self.journal = crossing.suspended_journal;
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
        let must_rewrite = self.is_traced || headers::has(block, DESTINATION);
        must_rewrite.then(|| headers::with(block, DESTINATION, destination))
    }
}
