//! Publishes a message in one account, and routes it on into others. *Off the hot path.*
//!
//! Requests and responses call [`Services::route_across_accounts`] again for the account that they
//! enter, so a chain of imports is a recursion.

use super::import_path::ImportPath;
use super::{Services, is_server_request};
use crate::interest::{Audience, CacheHint, Hop, Scope};
use crate::router::{Publisher, Router, ShownSubject, Unwatched, Watch as _};
use bytes::Bytes;
use std::borrow::Cow;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{CROSSINGS_NESTED_MAX, CROSSINGS_STEPS_MAX};
use trunkline_base::subject::{self, Mapped};
use trunkline_protocols::protocol::message::Message;

impl Services {
    /// Publishes a message in the account of `scope`, and routes it on through that account's
    /// service imports. Returns whether any subscription received it.
    pub(super) fn route_across_accounts(
        &mut self,
        router: &mut Router,
        scope: Scope,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        import_path: &mut ImportPath<'_>,
    ) -> bool {
        if import_path.forbids_server_requests && is_server_request(message.subject) {
            return false;
        }

        if self.depth == 0 {
            self.crossings_steps = 0;
        }
        self.depth += 1;
        let reached = self.deliver_and_cross(router, scope, message, shared, import_path);
        self.depth -= 1;

        self.end_pulls(router);
        reached
    }

    /// Charges for routing a message into another account. Returns `false` if a limit is reached.
    fn charge_crossing(&mut self, router: &mut Router, message: &Message<'_>) -> bool {
        if self.depth > CROSSINGS_NESTED_MAX || self.crossings_steps >= CROSSINGS_STEPS_MAX {
            self.counters.requests_rejected += 1;
            return false;
        }

        let steps = cost::IMPORT
            + message.subject.len() / cost::SUBJECT_BYTES
            + message.headers().len() / cost::HEADER_BYTES
            + message.tail.len() / cost::COPIED_BYTES_PER_STEP;
        self.crossings_steps += steps;
        router.charge(steps);
        true
    }

    fn deliver_and_cross(
        &mut self,
        router: &mut Router,
        scope: Scope,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        import_path: &mut ImportPath<'_>,
    ) -> bool {
        let account = scope.account();
        let mut hint = CacheHint::default();
        let Some(hops) = router.interest.hops(scope, message.subject, &mut hint) else {
            return false;
        };

        // Deliver the message in this account, unless the caller has already done so.
        let publisher = Publisher {
            sender: import_path.sender,
            scope,
            // The publisher has no subscriptions in another account. And if it is on another shard,
            // its slot may belong to a different connection here.
            echo: import_path.echo || scope.audience() == Audience::SERVED,
            hint: &mut hint,
        };
        let mut reached = if let Some(reached) = import_path.reached_in_first_account.take() {
            reached
        } else if let Some(journal) = &mut import_path.journal {
            router.publish_in_account(publisher, *message, shared, &mut **journal)
        } else if let Some(shown_subject) = import_path.shown_subject {
            router.publish_in_account(publisher, *message, shared, ShownSubject(shown_subject))
        } else {
            router.publish_in_account(publisher, *message, shared, Unwatched)
        };

        // Count the paths that the message takes, for `rejections`.
        let import_count = match hops.len() {
            // No need to check: if the only import has no subscriber, no response stays pending.
            ..=1 => 1,
            _ => router.count_imports_with_interest(account, &hops),
        };
        let responders = usize::from(reached) + import_count;

        for hop in &hops {
            import_path.responders = responders;
            if !self.charge_crossing(router, message) {
                break;
            }
            reached |= match hop {
                Hop::Request { import, subject } => {
                    self.request(router, account, *import, subject, message, import_path)
                }
                Hop::Response => {
                    self.handle_response(router, account, message, shared, import_path);
                    // As in nats-server, a response counts as delivered even if no request awaits
                    // it.
                    true
                }
            };
        }

        if scope.audience() == Audience::SERVED {
            self.deliver_to_importers(router, account, message, shared, import_path);
        }
        reached
    }

    /// Delivers a message that arrived through a service import to the accounts that import streams
    /// from `exporter`. Skips the accounts that it came through, which would get it twice.
    ///
    /// No subscriber there can respond to a request. So these deliveries do not count as reaching a
    /// recipient, and a queue group there gets its own copy.
    fn deliver_to_importers(
        &mut self,
        router: &mut Router,
        exporter: AccountId,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        import_path: &mut ImportPath<'_>,
    ) {
        if !router.interest.has_importers(exporter) {
            return;
        }
        let accounts = Arc::clone(router.interest.accounts());
        for (importer, import) in accounts.streams_from(exporter) {
            router.charge(cost::LOOKUP);
            if import_path.has_visited(importer) || !import.matches(message.subject) {
                continue;
            }

            let subject = import.local_subject(message.subject);
            // Other servers get the message in the exporting account, and deliver it to their own
            // importers.
            let scope = Scope::new(importer, Audience::CLIENTS);
            let mut hint = CacheHint::default();
            if !router.interest.has_recipients(scope, &subject, &mut hint) {
                continue;
            }

            let publisher = Publisher {
                sender: import_path.sender,
                scope,
                echo: true,
                hint: &mut hint,
            };
            let message = Message {
                subject: &subject,
                ..*message
            };

            if let Some(journal) = &mut import_path.journal {
                journal.record_stream_import(importer, &subject);
            }
            match &mut import_path.journal {
                Some(journal) if import.allow_trace => {
                    router.publish_in_account(publisher, message, shared, &mut **journal);
                }
                // The message is trace-only, and the import does not allow tracing.
                Some(journal) if !journal.delivers() => {}
                _ => {
                    router.publish_in_account(publisher, message, shared, Unwatched);
                }
            }
        }
    }

    /// Applies the account's subject mappings. Returns `None` if they drop the message.
    pub(super) fn apply_mappings<'s>(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &'s [u8],
    ) -> Option<Cow<'s, [u8]>> {
        let accounts = Arc::clone(router.interest.accounts());
        let mappings = accounts.get(account).map(|account| &account.mappings);
        let steps = mappings.map_or(0, |mappings| mappings.cost(subject));
        self.crossings_steps += steps;
        router.charge(steps);

        let mapping = mappings.and_then(|mappings| mappings.find(subject));
        let subject = match mapping {
            None => Cow::Borrowed(subject),
            Some(mapping) => match mapping.map(subject, &mut |bound| self.rng.below(bound)) {
                Mapped::To(mapped) => Cow::Owned(mapped),
                Mapped::Dropped => return None,
            },
        };
        subject::is_short_enough(&subject).then_some(subject)
    }
}
