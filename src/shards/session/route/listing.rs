//! The progress of sending this server's subscriptions over a link. *Control path.*
//!
//! A listing sends them one pattern at a time. A new link gets all subscriptions. After a
//! permission change on either server, the link gets those that the remote server may be missing.

use trunkline_base::ids::Slot;
use trunkline_base::subject::Pattern;
use trunkline_configuration::model::{self, SubjectRules};
use trunkline_protocols::protocol::route::greeting::Rules;
use trunkline_routing::auth::Permissions;
use trunkline_routing::interest::{Cursor, Entry};
use trunkline_routing::links::LinkKind;
use trunkline_routing::router::relay::interest_updates;
use trunkline_routing::router::{LinkPolicy, RelayCursor, Router, announcer};

#[derive(Debug, Default)]
pub(super) struct Listing {
    cursor: Cursor,
    /// The cursor over the subscriptions that this server relays for other links. On a route, it is
    /// `None` until the subscriptions of this server's own clients have been sent.
    relayed: Option<RelayCursor>,
    /// After a reload, the policy under which the last list was sent.
    before: Option<LinkPolicy>,
    wanted: Wanted,
}

/// Which subscriptions the remote server may be missing.
#[derive(Debug, Default)]
enum Wanted {
    #[default]
    All,
    /// Those that were not imported under [`Listing::before`].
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
    pub(super) fn of_imports(before: LinkPolicy) -> Listing {
        Listing {
            before: Some(before),
            wanted: Wanted::NewlyImported,
            ..Listing::default()
        }
    }

    /// For a change of what the remote server exports.
    pub(super) fn of_exports(before: Option<&Rules>, now: Option<&Rules>) -> Listing {
        let both = compiled(before).zip(compiled(now));
        Listing {
            wanted: both.map_or(Wanted::All, |both| {
                Wanted::NewlyExported(Box::new(both.into()))
            }),
            ..Listing::default()
        }
    }

    /// Merges this unfinished listing with `next`. The result starts over with all subscriptions,
    /// and keeps the older policy.
    pub(super) fn merged(self, next: Listing) -> Listing {
        Listing {
            before: self.before.or(next.before),
            ..Listing::default()
        }
    }

    /// Sends the next pattern over the link. Returns `false` at the end.
    pub(super) fn tell_next(&mut self, slot: Slot, router: &mut Router) -> bool {
        if let Some(cursor) = &mut self.relayed {
            return interest_updates::send_next_relayed_interest(
                router,
                slot,
                cursor,
                self.before.as_ref(),
            );
        }
        let before = self.before.as_ref();
        let mut steps = 0;
        let is_skipped = |entry: Entry<'_>| match &self.wanted {
            Wanted::All => false,
            Wanted::NewlyImported => {
                before.is_some_and(|before| before.imports(entry.account, entry.pattern))
            }
            Wanted::NewlyExported(both) => {
                let [before, now] = &**both;
                steps += 2 * (before.subscribe_check_cost() + now.subscribe_check_cost());
                // nats-server ignores the queue group, and allows more wildcards.
                // Each subscription is checked both without and with its queue group.
                let verdicts = |rules: &Permissions| {
                    [&b""[..], entry.queue].map(|queue| rules.may_subscribe(entry.pattern, queue))
                };
                let is_literal = Pattern::new(entry.pattern).is_some_and(Pattern::is_literal);
                // Skip a subscription that was already exported, or a literal one that still is
                // not.
                verdicts(before) == [true; 2] || is_literal && verdicts(now) == [false; 2]
            }
        };
        let has_more =
            announcer::send_next_interest(router, slot, &mut self.cursor, before, is_skipped);
        router.charge(steps);
        self.relayed = (!has_more && router.links.relays()).then(RelayCursor::default);
        has_more || self.relayed.is_some()
    }
}

/// Compiles another server's export rules. `None` if one of the subjects is invalid.
fn compiled(rules: Option<&Rules>) -> Option<Permissions> {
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
