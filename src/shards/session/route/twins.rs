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
use super::leaf::REDIAL_AFTER_CONFIG_ERROR;
use crate::session::close::CloseReason;
use crate::session::role::{Context, Handled};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::OpenLink;

/// The properties that decide between twins.
#[derive(Clone, Copy, Debug)]
struct Twin<'a> {
    kind: LinkKind,
    server_name: &'a str,
    remote_account: &'a str,
    is_dialled: bool,
}

/// The outcome for the newer of two links. A later variant takes precedence over an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Joins,
    Replaces,
    Repeats,
    Loops,
}

impl<'a> Twin<'a> {
    fn of(link: &'a OpenLink) -> Option<Twin<'a>> {
        let edge = link.edge.as_ref()?;
        Some(Twin {
            kind: link.kind,
            server_name: &edge.server_name,
            remote_account: &edge.remote_account,
            is_dialled: edge.is_dialled,
        })
    }

    fn after(self, older: Twin<'_>) -> Verdict {
        // Two links to the same hub cluster are duplicates even if they reach different servers,
        // since both would deliver each message. Links from different spoke servers are not, since
        // each spoke needs its own.
        let is_same_server = older.server_name == self.server_name;
        let is_alike = older.remote_account == self.remote_account
            && !self.remote_account.is_empty()
            && (self.kind == LinkKind::Hub || is_same_server);
        // The old connection may be dead without this server having noticed.
        let has_dialled_again = is_same_server && !older.is_dialled && !self.is_dialled;
        match is_alike {
            _ if older.kind != self.kind => Verdict::Loops,
            true if has_dialled_again => Verdict::Replaces,
            true => Verdict::Repeats,
            false => Verdict::Joins,
        }
    }
}

fn opened_at(link: &OpenLink) -> Now {
    link.edge.as_ref().map_or(Now::ZERO, |edge| edge.opened_at)
}

/// Returns the verdict for the open `link`, given its twin `other`.
///
/// # Errors
/// If `other` replaces `link`.
fn beside(link: &OpenLink, other: &OpenLink) -> Result<Verdict, CloseReason> {
    let both = Twin::of(link).zip(Twin::of(other));
    let Some((own, twin)) = both.filter(|_| other.name() != link.name()) else {
        return Ok(Verdict::Joins);
    };
    // `link` is the newer one. The names break a tie.
    if (opened_at(other), other.name()) < (opened_at(link), link.name()) {
        return Ok(own.after(twin));
    }
    match twin.after(own) {
        Verdict::Replaces => Err(CloseReason::DuplicateLeafnode),
        _ => Ok(Verdict::Joins),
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
    ) -> Result<Now, CloseReason> {
        let edge = self.facts.edge.as_ref();
        let own = Twin {
            kind: self.kind,
            server_name: &self.facts.server_name,
            remote_account: edge.map_or("", |edge| &edge.remote_account),
            is_dialled: self.facts.is_dialled,
        };
        let mut worst = Verdict::Joins;
        let mut now = context.now;
        let mut replaced = Vec::new();
        let links = &context.router.links;
        for other in links.of_origin(account, origin) {
            let verdict = Twin::of(other).map_or(Verdict::Joins, |other| own.after(other));
            worst = worst.max(verdict);
            now = now.max(opened_at(other).after(Duration::from_nanos(1)));
            let here = links.named(other.name());
            let here = here.filter(|_| verdict == Verdict::Replaces);
            replaced.extend(here.map(|link| (link.id, CloseReason::DuplicateLeafnode)));
        }
        self.follow_verdict(worst, context)?;
        context.requests.dismissed.extend(replaced);
        Ok(now)
    }

    /// Checks an open link against a twin that opened on another shard.
    pub fn judge_twin(&self, twin: &OpenLink, context: &mut Context<'_>) -> Handled {
        let link = context.router.links.get(self.endpoint.id.slot);
        let verdict = link.map_or(Ok(Verdict::Joins), |link| beside(link, twin))?;
        self.follow_verdict(verdict, context)
    }

    /// Checks a link against all its twins, since it may have missed some while it was moving.
    pub(super) fn judge_twins(&self, context: &mut Context<'_>) -> Handled {
        let links = &context.router.links;
        let link = links.get(self.endpoint.id.slot);
        let mut worst = Verdict::Joins;
        let mut steps = 0;
        if let Some((link, (account, origin))) = link.zip(link.and_then(OpenLink::leaf_of)) {
            for twin in links.of_origin(account, origin) {
                worst = worst.max(beside(link, twin)?);
                steps += price::OPERATION;
            }
        }
        context.router.charge(steps);
        self.follow_verdict(worst, context)
    }

    fn follow_verdict(&self, verdict: Verdict, context: &mut Context<'_>) -> Handled {
        match verdict {
            Verdict::Joins | Verdict::Replaces => Ok(()),
            Verdict::Loops => Err(self.refuse_loop(context)),
            Verdict::Repeats => {
                let why = "Another remote already connects this account to the same \
                           account of that cluster";
                self.give_up(why, REDIAL_AFTER_CONFIG_ERROR, context);
                Err(CloseReason::DuplicateLeafnode)
            }
        }
    }
}
