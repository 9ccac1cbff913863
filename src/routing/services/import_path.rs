//! The way of one message through accounts. *Off the hot path.*

use crate::account::ExportId;
use crate::lanes::Sender;
use crate::router::Watch as _;
use crate::tracing::Journal;
use crate::tracing::request::{DESTINATION, DISABLED};
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_protocols::events::client_info::{ClientInfo, Describe};
use trunkline_protocols::protocol::headers;

/// A message, and the accounts that it has come through.
pub(super) struct ImportPath<'a> {
    /// The account in which it was published.
    origin: AccountId,
    pub(super) sender: Sender,
    pub(super) echo: bool,
    /// It has come from another server.
    pub(super) is_routed: bool,
    /// It has been delivered in its first account, and whether a subscription has got it there.
    pub(super) delivered: Option<bool>,
    /// It is a response, or the server or a stream has produced it. No permission was checked for
    /// its subject, so it must not be executed as a request.
    pub(super) is_answer: bool,
    /// The ways that it takes from its present account: through imports that lead to a subscriber,
    /// and one for all subscribers in the account.
    pub(super) responders: usize,
    /// The subject that subscribers see, if it is not the one by which the message is routed.
    pub(super) shown: Option<&'a [u8]>,
    pub(super) describe: Describe<'a>,
    /// The exports that it has come through.
    pub(super) passed: Vec<ExportId>,
    /// What services are told of the requester. The first service import sets it.
    pub(super) requester: Option<ClientInfo>,
    /// Whether the last service import shares what the server knows of the requester.
    pub(super) shares_requester: bool,
    /// Where the steps of a traced message are noted.
    pub(super) journal: Option<&'a mut Journal>,
}

/// How a message goes on into another account.
pub(super) struct Crossing<'a> {
    /// Whether it goes on at all. A message that is only traced stops at an export that allows no
    /// trace.
    pub(super) goes_on: bool,
    /// Whether it is delivered to a service, which may respond.
    pub(super) is_delivered: bool,
    is_traced: bool,
    /// The journal, while the steps in the other account are not noted.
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

    /// Notes that the message goes to another account, where its subject is `to`. Decides whether
    /// its steps there are noted too.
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

    /// Ends a crossing: from here on steps are noted as before it.
    pub(super) fn come_back(&mut self, crossing: Crossing<'a>) {
        if crossing.set_aside.is_some() {
            self.journal = crossing.set_aside;
        }
    }
}

impl Crossing<'_> {
    /// The headers of the message in the other account; `None` if they stay as they are. Other
    /// servers send the events of its trace to `reply_route`. Without one, they do not trace it.
    ///
    /// A destination that was not read here must not cross either: another server may read it, and
    /// publish there in the other account.
    pub(super) fn headers(&self, block: &[u8], reply_route: Option<&[u8]>) -> Option<Vec<u8>> {
        let destination = reply_route.unwrap_or(DISABLED.as_bytes());
        let changes = self.is_traced || headers::has(block, DESTINATION);
        changes.then(|| headers::with(block, DESTINATION, destination))
    }
}
