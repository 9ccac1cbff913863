//! Synchronizes account tokens (JWTs) between servers that have full resolvers and share a system
//! account, so that a server that missed a push catches up. The protocol is nats-server's
//! (`DirAccResolver`).
//!
//! A server sends the hash of its directory when it meets a new server, and once per the resolver's
//! `interval`. Each server with a different hash responds with all its tokens.
//!
//! Invariants
//! - A token is stored only if a trusted operator has signed it, and if it is newer.
//! - The pending tokens are bounded in bytes. Any excess is offered again in the next round.

use super::claims::{ClaimsChange, PACK, directory_hash, read_directory, request_change};
use super::handler::{Publication, RequestHandler};
use crate::lookup::token_files;
use nkeys::KeyPairType;
use std::collections::BTreeSet;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::claims::is_public_key;
use trunkline_configuration::model::{Resolver, TokenDirectory};

/// Prefix of the subject on which a server receives the other servers' tokens. The server's id
/// follows.
pub(super) const TOKENS_INBOX: &str = "$SYS._INBOX_TOKENS.";
const OFFERED_BYTES_MAX: usize = 32 << 20;
/// The memory accounted per pending token, in addition to its text.
const OFFER_OVERHEAD_BYTES: usize = 128;

#[derive(Debug, Default)]
pub(super) struct TokenSync {
    next_request_at: MonoTime,
    /// The tokens that other servers have offered, as pairs of account and token. It is a set,
    /// because most servers offer the same ones.
    offered: BTreeSet<(String, String)>,
    offered_bytes: usize,
}

/// A step of the synchronization. Each reads the directory.
#[derive(Debug)]
pub(super) enum Step {
    RequestTokens,
    Merge(BTreeSet<(String, String)>),
}

impl TokenSync {
    /// When [`TokenSync::next_step`] will next return a step.
    pub(super) fn next_deadline(&self) -> MonoTime {
        if self.offered.is_empty() {
            self.next_request_at
        } else {
            MonoTime::ZERO
        }
    }

    /// Schedules an immediate exchange, because a new server may have newer tokens.
    pub(super) fn request_soon(&mut self) {
        self.next_request_at = MonoTime::ZERO;
    }

    /// Handles one message of a response. Invalid messages are ignored.
    pub(super) fn handle_offer(&mut self, body: &[u8]) {
        let bytes = self.offered_bytes + body.len() + OFFER_OVERHEAD_BYTES;
        let parts = str::from_utf8(body)
            .ok()
            .and_then(|text| text.split_once('|'));
        if let Some((account, token)) = parts
            && bytes <= OFFERED_BYTES_MAX
            && is_public_key(account, &KeyPairType::Account)
            && self.offered.insert((account.to_owned(), token.to_owned()))
        {
            self.offered_bytes = bytes;
        }
    }

    pub(super) fn next_step(&mut self, handler: &RequestHandler) -> Option<Step> {
        let now = handler.context.clock();
        let options = &handler.context.server_state().options;
        if now < self.next_deadline() {
            return None;
        }

        let offered = std::mem::take(&mut self.offered);
        self.offered_bytes = 0;
        let resolver = options.trust().map(|trust| &trust.resolver);
        let (Some(Resolver::Full { interval, .. }), true) = (resolver, options.has_peers()) else {
            self.next_request_at = MonoTime::NEVER;
            return None;
        };

        if !offered.is_empty() {
            return Some(Step::Merge(offered));
        }
        self.next_request_at = now.after(*interval);
        Some(Step::RequestTokens)
    }
}

impl Step {
    /// Runs the step. Returns the request to publish to the other servers, if any.
    pub(super) async fn run(self, handler: &RequestHandler) -> Option<Publication> {
        let Step::Merge(mut offered) = self else {
            let hash = read_directory(handler, directory_hash).await?;
            let id = &handler.context.server_state().info.server_id;
            return Some(Publication {
                reply: format!("{TOKENS_INBOX}{id}"),
                ..Publication::plain(PACK, hash.to_vec())
            });
        };

        // Skip unchanged tokens, so that the supervisor need not check their signatures.
        let retain_changed = move |directory: &TokenDirectory| {
            offered.retain(|(key, token)| token_files::read(directory, key).as_ref() != Ok(token));
            Ok(offered)
        };
        for (account, token) in read_directory(handler, retain_changed).await? {
            request_change(handler, ClaimsChange::Merge { account, token }).await?;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers_are_valid_and_limited() {
        let mut sync = TokenSync::default();
        let key = nkeys::KeyPair::new_account().public_key();
        for wrong in ["", "token", "../a|token", &key] {
            sync.handle_offer(wrong.as_bytes());
        }
        assert!(sync.offered.is_empty());
        let length = OFFERED_BYTES_MAX / 4 - OFFER_OVERHEAD_BYTES - key.len() - 1;
        for letter in ["a", "a", "b", "c", "d", "e"] {
            sync.handle_offer(format!("{key}|{}", letter.repeat(length)).as_bytes());
        }
        assert_eq!(
            (sync.offered.len(), sync.offered_bytes),
            (4, OFFERED_BYTES_MAX)
        );
    }
}
