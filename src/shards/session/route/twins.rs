//! Resolves *twins*: links that lead from one account to the same cluster. *When a leaf node link
//! opens.*
//!
//! A new link is rejected if it would create a loop or duplicate an older one. If both come from
//! the same server, that server has redialled, and the new link replaces the older one.
//!
//! Two links may open on two shards at once without knowing of each other, so a shard re-evaluates
//! its links when it learns of a twin. It closes only its own links, and both shards agree on which
//! link is newer.

use super::Route;
use crate::session::close::CloseReason;
use crate::session::role::{Context, Handled};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_routing::links::{Hubs, LinkKind};
use trunkline_routing::router::OpenLink;

/// The properties that decide between twins.
#[derive(Clone, Copy, Debug)]
struct TwinInfo<'a> {
    kind: LinkKind,
    server_name: &'a str,
    remote_account: &'a str,
    is_dialled: bool,
}

/// The outcome for the newer of two links. A later variant takes precedence over an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TwinVerdict {
    Coexist,
    Replace,
    Duplicate,
    Loop,
}

impl<'a> TwinInfo<'a> {
    fn from_link(link: &'a OpenLink) -> Option<TwinInfo<'a>> {
        let edge = link.edge.as_ref()?;
        Some(TwinInfo {
            kind: link.kind,
            server_name: &edge.server_name,
            remote_account: &edge.remote_account,
            is_dialled: edge.is_dialled,
        })
    }

    fn verdict_against(self, older: TwinInfo<'_>) -> TwinVerdict {
        // Two links to the same hub cluster are duplicates even if they reach different servers,
        // since both would deliver each message. Links from different spoke servers are not, since
        // each spoke needs its own.
        let is_same_server = older.server_name == self.server_name;
        let is_same_target = older.remote_account == self.remote_account
            && !self.remote_account.is_empty()
            && (self.kind == LinkKind::Hub || is_same_server);
        // The old connection may be dead without this server having noticed.
        let has_redialled = is_same_server && !older.is_dialled && !self.is_dialled;

        if older.kind != self.kind {
            TwinVerdict::Loop
        } else if !is_same_target {
            TwinVerdict::Coexist
        } else if has_redialled {
            TwinVerdict::Replace
        } else {
            TwinVerdict::Duplicate
        }
    }
}

fn opened_at(link: &OpenLink) -> MonoTime {
    link.edge
        .as_ref()
        .map_or(MonoTime::ZERO, |edge| edge.opened_at)
}

/// Returns the verdict for the open `link`, given its twin `other`.
///
/// # Errors
/// If `other` replaces `link`.
fn compare_links(link: &OpenLink, other: &OpenLink) -> Result<TwinVerdict, CloseReason> {
    let (Some(this), Some(twin)) = (TwinInfo::from_link(link), TwinInfo::from_link(other)) else {
        return Ok(TwinVerdict::Coexist);
    };
    if other.key() == link.key() {
        return Ok(TwinVerdict::Coexist);
    }

    // `link` is the newer one. The names break a tie.
    if (opened_at(other), other.key()) < (opened_at(link), link.key()) {
        return Ok(this.verdict_against(twin));
    }
    match twin.verdict_against(this) {
        TwinVerdict::Replace => Err(CloseReason::DuplicateLeafnode),
        _ => Ok(TwinVerdict::Coexist),
    }
}

impl Route {
    /// Checks a link that is about to open, and closes the links on this shard that it replaces.
    /// Returns an opening time that is later than those of all known twins.
    pub(super) fn replace_twins(
        &self,
        account: AccountId,
        origin: &Arc<[u8]>,
        context: &mut Context<'_>,
    ) -> Result<MonoTime, CloseReason> {
        let edge = self.info.edge.as_ref();
        let this = TwinInfo {
            kind: self.kind,
            server_name: &self.info.server_name,
            remote_account: edge.map_or("", |edge| &edge.remote_account),
            is_dialled: self.info.is_dialled,
        };

        let mut worst_verdict = TwinVerdict::Coexist;
        let mut opening_time = context.now;
        let mut replaced = Vec::new();
        let links = &context.router.links;
        for other in links.leafs_with_origin(account, origin) {
            let verdict = TwinInfo::from_link(other)
                .map_or(TwinVerdict::Coexist, |other| this.verdict_against(other));
            worst_verdict = worst_verdict.max(verdict);
            opening_time = opening_time.max(opened_at(other).after(Duration::from_nanos(1)));
            if verdict == TwinVerdict::Replace
                && let Some(local) = links.find_by_key(other.key())
            {
                replaced.push((local.id, CloseReason::DuplicateLeafnode));
            }
        }

        self.apply_verdict(worst_verdict, context)?;
        context.requests.to_close.extend(replaced);
        Ok(opening_time)
    }

    /// Checks an open link against a twin that opened on another shard.
    pub fn check_twin(&self, twin: &OpenLink, context: &mut Context<'_>) -> Handled {
        let link = context.router.links.get(self.endpoint.id.slot);
        let verdict = link.map_or(Ok(TwinVerdict::Coexist), |link| compare_links(link, twin))?;
        self.apply_verdict(verdict, context)
    }

    /// Checks a link against all its twins, since it may have missed some while it was moving.
    pub(super) fn check_twins(&self, context: &mut Context<'_>) -> Handled {
        let links = &context.router.links;
        let mut worst_verdict = TwinVerdict::Coexist;
        let mut steps = 0;
        if let Some(link) = links.get(self.endpoint.id.slot)
            && let Some((account, origin)) = link.leaf_identity()
        {
            for twin in links.leafs_with_origin(account, origin) {
                worst_verdict = worst_verdict.max(compare_links(link, twin)?);
                steps += cost::OPERATION;
            }
        }

        context.router.charge(steps);
        self.apply_verdict(worst_verdict, context)
    }

    fn apply_verdict(&self, verdict: TwinVerdict, context: &mut Context<'_>) -> Handled {
        match verdict {
            TwinVerdict::Coexist | TwinVerdict::Replace => Ok(()),
            TwinVerdict::Loop => Err(self.reject_loop(context)),
            TwinVerdict::Duplicate => {
                let reason = "Another remote already connects this account to the same \
                           account of that cluster";
                self.abandon_dial(reason, Hubs::CONFIG_ERROR_DELAY, context);
                Err(CloseReason::DuplicateLeafnode)
            }
        }
    }
}
