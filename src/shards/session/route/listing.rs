//! The progress of sending this server's subscriptions over a link. *Control path.*
//!
//! A listing sends them one pattern at a time. A new link gets all subscriptions. After a
//! permission change on either server, the link gets those that the remote server may be missing.

use std::mem;
use trunkline_base::ids::Slot;
use trunkline_base::subject::Pattern;
use trunkline_configuration::model::{self, SubjectRules};
use trunkline_protocols::protocol::route::greeting::Rules;
use trunkline_routing::auth::Permissions;
use trunkline_routing::interest::{AnnouncedCursor, AnnouncedPattern};
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::relay::interest_updates;
use trunkline_routing::router::{LinkPolicy, RelayCursor, Router, announcer};

#[derive(Debug, Default)]
pub(super) struct Listing {
    cursor: AnnouncedCursor,
    /// The cursor over the subscriptions that this server relays for other links. On a route, it is
    /// `None` until the subscriptions of this server's own clients have been sent.
    relayed: Option<RelayCursor>,
    /// After a reload, the policy under which the last list was sent.
    old_policy: Option<LinkPolicy>,
    /// The policies that came and went during this listing. Part of the list was sent under each,
    /// so each needs a further pass to withdraw what is no longer imported.
    interim_policies: Vec<LinkPolicy>,
    scope: ListingScope,
}

/// Which subscriptions the remote server may be missing.
#[derive(Debug, Default)]
enum ListingScope {
    #[default]
    All,
    /// Those that were not imported under [`Listing::old_policy`].
    NewlyImported,
    /// Those that the remote server did not export under the first permissions, but does under the
    /// second.
    NewlyExported(Box<[Permissions; 2]>),
}

impl Listing {
    /// For a new link.
    pub(super) fn new(kind: LinkKind) -> Listing {
        Listing {
            relayed: (kind != LinkKind::Route).then(RelayCursor::default),
            ..Listing::default()
        }
    }

    /// For a change of what this server imports.
    pub(super) fn for_import_change(old_policy: LinkPolicy) -> Listing {
        Listing {
            old_policy: Some(old_policy),
            scope: ListingScope::NewlyImported,
            ..Listing::default()
        }
    }

    /// For a change of what the remote server exports.
    pub(super) fn for_export_change(old: Option<&Rules>, new: Option<&Rules>) -> Listing {
        let old_and_new = compile_rules(old).zip(compile_rules(new));
        Listing {
            scope: old_and_new.map_or(ListingScope::All, |old_and_new| {
                ListingScope::NewlyExported(Box::new(old_and_new.into()))
            }),
            ..Listing::default()
        }
    }

    /// Merges this unfinished listing with `next`. The result starts over with all subscriptions,
    /// and keeps the policies of both.
    pub(super) fn merged(self, next: Listing) -> Listing {
        let mut policies = self.old_policy.into_iter().chain(next.old_policy);
        Listing {
            old_policy: policies.next(),
            interim_policies: policies.chain(self.interim_policies).collect(),
            ..Listing::default()
        }
    }

    /// Sends the next pattern over the link. Returns `false` at the end.
    pub(super) fn send_next(&mut self, slot: Slot, router: &mut Router) -> bool {
        self.continue_pass(slot, router) || self.start_next_pass()
    }

    /// Returns `false` if no pass is left.
    fn start_next_pass(&mut self) -> bool {
        let Some(policy) = self.interim_policies.pop() else {
            return false;
        };
        *self = Listing {
            interim_policies: mem::take(&mut self.interim_policies),
            ..Listing::for_import_change(policy)
        };
        true
    }

    /// Returns `false` at the end of the pass.
    fn continue_pass(&mut self, slot: Slot, router: &mut Router) -> bool {
        let old = self.old_policy.as_ref();
        if let Some(cursor) = &mut self.relayed {
            return interest_updates::send_next_relayed_interest(router, slot, cursor, old);
        }

        let mut steps = 0;
        let is_skipped = |entry: AnnouncedPattern<'_>| match &self.scope {
            ListingScope::All => false,
            ListingScope::NewlyImported => {
                old.is_some_and(|old| old.imports(entry.account, entry.pattern))
            }
            ListingScope::NewlyExported(permissions) => {
                let [old, new] = &**permissions;
                steps += 2 * (old.subscribe_check_cost() + new.subscribe_check_cost());

                // nats-server ignores the queue group, and allows more wildcards.
                // Each subscription is checked both without and with its queue group.
                let verdicts = |rules: &Permissions| {
                    [&b""[..], entry.queue].map(|queue| rules.may_subscribe(entry.pattern, queue))
                };
                let is_literal = Pattern::new(entry.pattern).is_some_and(Pattern::is_literal);

                // Skip a subscription that was already exported, or a literal one that still is
                // not.
                verdicts(old) == [true; 2] || is_literal && verdicts(new) == [false; 2]
            }
        };

        let has_more =
            announcer::send_next_interest(router, slot, &mut self.cursor, old, is_skipped);
        router.charge(steps);

        // The relayed subscriptions follow those of this server's own clients.
        self.relayed = (!has_more && router.links.relays()).then(RelayCursor::default);
        has_more || self.relayed.is_some()
    }
}

/// Compiles another server's export rules. `None` if one of the subjects is invalid.
fn compile_rules(rules: Option<&Rules>) -> Option<Permissions> {
    let Rules { allow, deny } = rules.cloned().unwrap_or_default();
    let is_valid = |entry: &String| {
        let subject = entry.split_ascii_whitespace().next();
        subject.is_some_and(|subject| Pattern::new(subject.as_bytes()).is_some())
    };
    if !allow.iter().chain(&deny).all(is_valid) {
        return None;
    }

    Some(Permissions::new(&model::Permissions {
        subscribe: SubjectRules {
            allow: Some(allow).filter(|allow| !allow.is_empty()),
            deny,
        },
        ..model::Permissions::default()
    }))
}
