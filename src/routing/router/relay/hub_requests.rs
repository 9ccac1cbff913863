//! JetStream requests that are forwarded to a hub through the system account. *Control path.*
//!
//! Invariant: a request from an account with a remote carries the name of the account to which the
//! hub has bound that remote. Under the local account name, the request could reach another
//! account's streams.
//!
//! Invariant: a request that names an account is forwarded to the hub only if an import wrote that
//! name, or if it came from another server of this system, which may have performed the import.

use super::{Edge, Links, OpenLink};
use crate::account::Accounts;
use crate::interest::Audience;
use crate::links::LinkKind;
use crate::router::Watch;
use crate::router::delivery::{Delivering, Envelope};
use crate::router::link_writer::rewrite;
use std::sync::Arc;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_protocols::events::client_info::{ClientInfo, REQUEST_INFO};
use trunkline_protocols::protocol::headers;

impl Links {
    /// The link of `account` that leads to the same hub as `link`, or to another server of that
    /// hub's cluster.
    fn edge_to_hub_of(&self, link: &OpenLink, account: AccountId) -> Option<&Edge> {
        let hub = link.edge.as_ref()?;
        let local_links = self
            .account_leafs(account)
            .into_iter()
            .flat_map(|leafs| &leafs.by_origin);
        local_links
            .filter_map(|(_, slot)| self.get(*slot))
            .chain(self.directory.leafs_from(account, Arc::default()))
            .filter(|candidate| candidate.kind == LinkKind::Hub)
            .filter_map(|candidate| candidate.edge.as_ref())
            .find(|candidate| {
                candidate.origin == hub.origin || candidate.server_name == hub.server_name
            })
    }

    /// Rewrites a request's headers for the hub behind `link`. Returns `None` while the hub's name
    /// for the account is unknown.
    fn headers_for_hub(
        &self,
        link: &OpenLink,
        header_block: &[u8],
        accounts: &Accounts,
    ) -> Option<Vec<u8>> {
        let Some(client) = ClientInfo::from_headers(header_block) else {
            return Some(header_block.to_vec());
        };
        let mut client = client.ok()?;

        let name = client.last_account();
        if link.policy.leaf.as_ref()?.bound_accounts.contains(name) {
            let account = accounts.find_by_name(name.as_bytes())?;
            let remote_name = &self.edge_to_hub_of(link, account)?.remote_account;
            if !remote_name.is_empty() {
                *name = remote_name.to_string();
            }
        }

        let value = serde_json::to_vec(&client).ok()?;
        Some(headers::with(header_block, REQUEST_INFO, &value))
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Writes requests to the system account's link. Returns whether any was sent.
    #[cold]
    pub(super) fn forward_to_hub(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        queue_names: &[&[u8]],
    ) -> bool {
        let audience = envelope.routing.scope.audience();
        let may_name_account = audience == Audience::SERVED || audience.is_from_peer();

        let mut is_sent = false;
        for single in envelope.uniform.iter_single() {
            let message = &single.first;

            // Search the raw bytes, because the hub may parse the lines differently, and find a
            // header that this server's parser does not.
            let info_header_offset =
                memchr::memmem::find(message.headers(), REQUEST_INFO.as_bytes());
            if info_header_offset.is_some() && !may_name_account {
                continue;
            }

            let accounts = self.subscribers.accounts();
            let link = self.links.get(slot);
            let Some(headers) = link.and_then(|link| {
                self.links
                    .headers_for_hub(link, message.headers(), accounts)
            }) else {
                continue;
            };

            let mut tail = Vec::new();
            let rewritten = rewrite(message, message.reply(), &headers, &mut tail);
            let envelope = envelope.with_rewritten(&rewritten);
            is_sent |= self.write_to_link(&envelope, slot, queue_names.iter().copied(), b"");
        }
        is_sent
    }
}
