//! Probe messages that show whether a server knows another server's subscriptions.
//!
//! - A subscription is known if a message to it is delivered. It is gone if a request to it gets
//!   "no responders".
//! - Probing starts with one subject, and uses more only after success. The reason is that
//!   nats-server caches each published subject, and scans its whole cache whenever a wildcard
//!   subscription changes. Probing many subjects at once would slow it down.

use crate::load::propagation::{TIMEOUT, poll_until};
use crate::load::{LoadError, SingleClient, Target, random_tag};
use crate::wire::Message;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// A client that sends probes.
pub(super) struct Prober<'a> {
    client: SingleClient,
    /// The prefix of the reply subjects.
    inbox: String,
    stop: &'a AtomicBool,
}

impl<'a> Prober<'a> {
    pub(super) fn open(target: &Target, stop: &'a AtomicBool) -> Result<Prober<'a>, LoadError> {
        let inbox = format!("{}.", random_tag());
        Ok(Prober {
            client: SingleClient::open(target, "prober", vec![format!("{inbox}*")])?,
            inbox,
            stop,
        })
    }

    /// Returns once the subscriber has got a message for each pattern. The patterns end with `*`.
    pub(super) fn wait_until_delivered(
        &mut self,
        patterns: &[&str],
        subscriber: &mut SingleClient,
    ) -> Result<(), LoadError> {
        let mut results = ProbeResults::new(patterns.len());
        let timeout_message = "a server does not deliver to a subscription on another server";
        poll_until(timeout_message, TIMEOUT, self.stop, || {
            for index in results.pending() {
                self.client.publish(&subject(patterns, index), None, b"");
            }
            self.client.poll_messages(Duration::ZERO, &mut |_| {})?;
            subscriber.poll_messages(Duration::ZERO, &mut |message| {
                results.record_success(message)
            })?;
            Ok(results.pending().next().is_none())
        })
    }

    /// Returns once the prober's server has no responders for each pattern.
    pub(super) fn wait_until_gone(&mut self, patterns: &[&str]) -> Result<(), LoadError> {
        let mut results = ProbeResults::new(patterns.len());
        let timeout_message = "a server still has subscriptions that are gone on another server";
        poll_until(timeout_message, TIMEOUT, self.stop, || {
            for index in results.pending() {
                let reply = format!("{}{index}", self.inbox);
                let subject = subject(patterns, index);
                self.client.publish(&subject, Some(&reply), b"");
            }
            self.client.poll_messages(Duration::ZERO, &mut |message| {
                if message.is_no_responders {
                    results.record_success(message);
                }
            })?;
            Ok(results.pending().next().is_none())
        })
    }
}

/// A subject that matches the pattern. Its last token is the index.
fn subject(patterns: &[&str], index: usize) -> Vec<u8> {
    format!("{}{index}", patterns[index].trim_end_matches('*')).into_bytes()
}

/// Which probes have succeeded, by index.
struct ProbeResults(Vec<bool>);

impl ProbeResults {
    fn new(count: usize) -> ProbeResults {
        ProbeResults(vec![false; count])
    }

    /// Returns the indexes of the probes to send now. If the first `n` probes have succeeded, these
    /// are the unfinished ones among the next `n + 1`.
    fn pending(&self) -> impl Iterator<Item = usize> {
        let leading_successes = self.0.iter().take_while(|is_done| **is_done).count();
        (leading_successes..self.0.len().min(2 * leading_successes + 1))
            .filter(|index| !self.0[*index])
    }

    fn record_success(&mut self, message: &Message<'_>) {
        let subject = String::from_utf8_lossy(message.subject);
        let index = subject
            .rsplit('.')
            .next()
            .and_then(|last| last.parse().ok());
        if let Some(is_done) = index.and_then(|index: usize| self.0.get_mut(index)) {
            *is_done = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_probes_are_sent_only_after_success() {
        let pending = |done: &[bool]| ProbeResults(done.to_vec()).pending().collect::<Vec<_>>();
        assert_eq!(pending(&[false, false, false]), [0]);
        assert_eq!(pending(&[true, false, false, false]), [1, 2]);
        assert_eq!(pending(&[true, true, false, true, false, false]), [2, 4]);
        assert!(pending(&[true, true]).is_empty());
    }
}
