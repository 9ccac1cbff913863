//! Matches clients with the consumers that deliver to them. *Control path, between the steps of a
//! turn.*
//!
//! A consumer only knows the subjects that it delivers to, its *inboxes*. A client subscribes
//! either to such a subject itself, or with a wildcard in place of the last token, as in
//! `_INBOX.abc.*`. Broader subscriptions belong to observers, and do not count.

use super::{Survey, SurveyPage};
use std::collections::BTreeSet;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{SURVEYED_CONNECTIONS, SURVEYED_RECORDS};

/// A set of inboxes, or of a client's subscriptions to inboxes.
#[derive(Clone, Debug, Default)]
pub struct Inboxes {
    subjects: BTreeSet<Box<[u8]>>,
    /// The subjects without their last tokens.
    stems: BTreeSet<Box<[u8]>>,
}

/// Strips the last token from a subject. Returns `None` if it has fewer than three tokens.
fn stem(subject: &[u8]) -> Option<&[u8]> {
    let stem = &subject[..memchr::memrchr(b'.', subject)?];
    stem.contains(&b'.').then_some(stem)
}

fn ends_in_wildcard(pattern: &[u8]) -> bool {
    pattern.ends_with(b".*") || pattern.ends_with(b".>")
}

impl Inboxes {
    /// The inboxes of a consumer.
    pub fn of_consumer<'a>(subjects: impl Iterator<Item = &'a [u8]> + Clone) -> Inboxes {
        Inboxes {
            stems: subjects.clone().filter_map(stem).map(Box::from).collect(),
            subjects: subjects.map(Box::from).collect(),
        }
    }

    /// The inboxes of a client with these subscriptions.
    pub fn of_client<'a>(patterns: impl Iterator<Item = &'a [u8]> + Clone) -> Inboxes {
        let wide = patterns.clone().filter(|pattern| ends_in_wildcard(pattern));
        Inboxes {
            stems: wide.filter_map(stem).map(Box::from).collect(),
            subjects: patterns.map(Box::from).collect(),
        }
    }

    /// Whether the subscription `pattern` is for one of these inboxes. For a set built by
    /// `for_consumer`.
    pub(super) fn are_read_by(&self, pattern: &[u8]) -> bool {
        self.subjects.contains(pattern) || ends_in_wildcard(pattern) && self.has_stem_of(pattern)
    }

    /// Whether the client subscribes to `inbox`. For a set built by `for_client`.
    fn include(&self, inbox: &[u8]) -> bool {
        self.subjects.contains(inbox) || self.has_stem_of(inbox)
    }

    fn has_stem_of(&self, subject: &[u8]) -> bool {
        stem(subject).is_some_and(|stem| self.stems.contains(stem))
    }
}

impl Survey<'_> {
    /// The consumers that deliver to a client with these inboxes, starting after consumer `after`
    /// of `stream`.
    pub(super) fn consumers_of_client(
        &self,
        account: AccountId,
        [stream, after]: &[Box<str>; 2],
        inboxes: &Inboxes,
    ) -> SurveyPage {
        let mut found = Vec::new();
        let mut looks = 0;
        let Some(jetstream) = self.jetstream_of(account) else {
            return SurveyPage::ConsumersOfClient { found, next: None };
        };
        for (name, _) in jetstream.stream_names_from(stream) {
            let mut last = if name == &**stream { &**after } else { "" };
            let consumers = jetstream.running_consumers(name, last);
            let mut is_cut = consumers.len() == SURVEYED_RECORDS;
            for consumer in consumers {
                let mut is_own = false;
                jetstream.visit_inboxes(name, consumer, |inbox| {
                    is_own |= inboxes.include(inbox);
                    looks += 1;
                });
                found.extend(is_own.then(|| [name.to_owned(), consumer.to_owned()]));
                last = consumer;
                looks += 1;
                if looks >= SURVEYED_CONNECTIONS {
                    is_cut = true;
                    break;
                }
            }
            looks += 1;
            if is_cut || looks > SURVEYED_CONNECTIONS {
                let next = Some([name.into(), last.into()]);
                return SurveyPage::ConsumersOfClient { found, next };
            }
        }
        SurveyPage::ConsumersOfClient { found, next: None }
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
            let of_consumer = Inboxes::of_consumer([inbox].into_iter());
            let of_client = Inboxes::of_client([pattern.as_bytes()].into_iter());
            assert_eq!(
                of_consumer.are_read_by(pattern.as_bytes()),
                is_client,
                "{pattern}"
            );
            assert_eq!(of_client.include(inbox), is_client, "{pattern}");
        }
    }
}
