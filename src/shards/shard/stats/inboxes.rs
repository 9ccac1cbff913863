//! Matches clients with the consumers that deliver to them. *Control path, between the steps of a
//! turn.*
//!
//! A consumer only knows the subjects that it delivers to, its *inboxes*. A client subscribes
//! either to such a subject itself, or with a wildcard in place of the last token, as in
//! `_INBOX.abc.*`. Broader subscriptions belong to observers, and do not count.

use super::{StatsPage, StatsView};
use std::collections::BTreeSet;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{MONITOR_CONNECTIONS_PER_TURN, MONITOR_RECORDS_PER_TURN};

/// A set of inboxes, or of a client's subscriptions to inboxes.
#[derive(Clone, Debug, Default)]
pub struct Inboxes {
    subjects: BTreeSet<Box<[u8]>>,
    /// The subjects without their last tokens.
    prefixes: BTreeSet<Box<[u8]>>,
}

/// Strips the last token from a subject. Returns `None` if it has fewer than three tokens.
fn parent_prefix(subject: &[u8]) -> Option<&[u8]> {
    let prefix = &subject[..memchr::memrchr(b'.', subject)?];
    prefix.contains(&b'.').then_some(prefix)
}

fn ends_in_wildcard(pattern: &[u8]) -> bool {
    pattern.ends_with(b".*") || pattern.ends_with(b".>")
}

impl Inboxes {
    /// The inboxes of a consumer.
    pub fn for_consumer<'a>(subjects: impl Iterator<Item = &'a [u8]> + Clone) -> Inboxes {
        let prefixes = subjects.clone().filter_map(parent_prefix);
        Inboxes {
            prefixes: prefixes.map(Box::from).collect(),
            subjects: subjects.map(Box::from).collect(),
        }
    }

    /// The inboxes of a client with these subscriptions.
    pub fn for_client<'a>(patterns: impl Iterator<Item = &'a [u8]> + Clone) -> Inboxes {
        let wildcards = patterns.clone().filter(|pattern| ends_in_wildcard(pattern));
        Inboxes {
            prefixes: wildcards.filter_map(parent_prefix).map(Box::from).collect(),
            subjects: patterns.map(Box::from).collect(),
        }
    }

    /// Whether the subscription `pattern` is for one of these inboxes. For a set built by
    /// `for_consumer`.
    pub(super) fn matches_subscription(&self, pattern: &[u8]) -> bool {
        self.subjects.contains(pattern) || ends_in_wildcard(pattern) && self.has_parent_of(pattern)
    }

    /// Whether the client subscribes to `inbox`. For a set built by `for_client`.
    fn contains(&self, inbox: &[u8]) -> bool {
        self.subjects.contains(inbox) || self.has_parent_of(inbox)
    }

    fn has_parent_of(&self, subject: &[u8]) -> bool {
        parent_prefix(subject).is_some_and(|prefix| self.prefixes.contains(prefix))
    }
}

impl StatsView<'_> {
    /// The consumers that deliver to a client with these inboxes, starting after consumer `after`
    /// of `stream`.
    pub(super) fn consumers_of_client(
        &self,
        account: AccountId,
        cursor: &[Box<str>; 2],
        inboxes: &Inboxes,
    ) -> StatsPage {
        let [stream, after] = cursor;
        let mut found = Vec::new();
        let mut scanned = 0;
        let Some(jetstream) = self.jetstream_of(account) else {
            return StatsPage::ConsumersOfClient { found, next: None };
        };

        for (name, _) in jetstream.stream_names_from(stream) {
            let mut last = if name == &**stream { &**after } else { "" };
            let consumers = jetstream.running_consumers(name, last);
            let mut is_truncated = consumers.len() == MONITOR_RECORDS_PER_TURN;
            for consumer in consumers {
                let mut is_match = false;
                jetstream.visit_inboxes(name, consumer, |inbox| {
                    is_match |= inboxes.contains(inbox);
                    scanned += 1;
                });
                if is_match {
                    found.push([name.to_owned(), consumer.to_owned()]);
                }

                last = consumer;
                scanned += 1;
                if scanned >= MONITOR_CONNECTIONS_PER_TURN {
                    is_truncated = true;
                    break;
                }
            }

            // A stream counts too, so that many without consumers also end the page.
            scanned += 1;
            if is_truncated || scanned > MONITOR_CONNECTIONS_PER_TURN {
                let next = Some([name.into(), last.into()]);
                return StatsPage::ConsumersOfClient { found, next };
            }
        }
        StatsPage::ConsumersOfClient { found, next: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_has_an_inbox_and_an_observer_does_not() {
        let inbox = &b"_INBOX.abc.7"[..];
        for (pattern, is_client) in [
            ("_INBOX.abc.7", true),
            ("_INBOX.abc.*", true),
            ("_INBOX.abc.>", true),
            ("_INBOX.abc.8", false),
            ("_INBOX.abd.*", false),
            ("_INBOX.>", false),
            (">", false),
        ] {
            let for_consumer = Inboxes::for_consumer([inbox].into_iter());
            let for_client = Inboxes::for_client([pattern.as_bytes()].into_iter());
            assert_eq!(
                for_consumer.matches_subscription(pattern.as_bytes()),
                is_client,
                "{pattern}"
            );
            assert_eq!(for_client.contains(inbox), is_client, "{pattern}");
        }
    }
}
