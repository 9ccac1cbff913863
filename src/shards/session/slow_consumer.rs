//! A slow consumer and its backlog, for the log, events and monitoring.

use super::client_event;
use super::close::CloseReason;
use super::description::ClientView;
use std::fmt;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ClientNumber};
use trunkline_base::peer_address::PeerAddress;
use trunkline_protocols::protocol::reply::quoted;
use trunkline_routing::router::{BacklogSource, Router};

/// A client that was closed because it did not keep up with its subscriptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowConsumer {
    pub number: ClientNumber,
    pub address: PeerAddress,
    pub account: AccountId,
    /// Either the pending limit or the write deadline was exceeded.
    pub reason: CloseReason,
    pub closed_at: MonoTime,
    pub pending_bytes: usize,
    /// `None` if all pending bytes had already been passed to the kernel.
    pub backlog_sample: Option<BacklogSample>,
}

/// The subject and subscription that dominate a sample of the pending bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BacklogSample {
    /// The most frequent subject, as delivered. `None` if there are many subjects with few messages
    /// each.
    pub subject: Option<Box<[u8]>>,
    /// The subscription of those messages. `pattern` is `None` if the subscription has ended since.
    pub sid: Box<[u8]>,
    pub pattern: Option<Box<[u8]>>,
    /// Empty without a queue group.
    pub queue: Box<[u8]>,
    /// The subject's share of the sample, and the subscription's total share. Without a subject,
    /// the two are equal.
    pub percent: u8,
    pub subscription_percent: u8,
}

impl SlowConsumer {
    /// Describes a client that is about to be closed.
    pub fn new(
        client: ClientView<'_>,
        reason: CloseReason,
        now: MonoTime,
        router: &Router,
    ) -> SlowConsumer {
        let slot = client.id().slot;
        let source = router.outboxes.backlog_source(slot);
        SlowConsumer {
            number: client.number(),
            address: client.address().clone(),
            account: client.account(),
            reason,
            closed_at: now,
            pending_bytes: router.outboxes.pending(slot),
            backlog_sample: source.map(|source| BacklogSample::new(source, client, router)),
        }
    }

    /// The log line, given the account's name. It avoids the wording of nats-server's line, because
    /// tools count slow consumers by matching that wording.
    pub fn log_text(&self, account: &str) -> String {
        let bytes = self.pending_bytes;
        let backlog = match &self.backlog_sample {
            Some(sample) => sample.to_string(),
            None => "all of them in flight".to_owned(),
        };
        format!("Did not keep up in account {account}: {bytes} bytes waiting, {backlog}")
    }

    /// Converts to the form used in events and monitoring pages. The conversion is lossy, since a
    /// subject need not be valid UTF-8.
    pub fn report(&self) -> client_event::SlowConsumer {
        let sample = self.backlog_sample.as_ref();
        let text =
            |part: Option<&[u8]>| String::from_utf8_lossy(part.unwrap_or_default()).into_owned();
        client_event::SlowConsumer {
            pending_bytes: self.pending_bytes,
            subject: text(sample.and_then(|sample| sample.subject.as_deref())),
            subscription: text(sample.and_then(|sample| sample.pattern.as_deref())),
            sid: text(sample.map(|sample| &*sample.sid)),
            queue: text(sample.map(|sample| &*sample.queue)),
            percent: sample.map(|sample| sample.percent),
        }
    }
}

impl BacklogSample {
    fn new(source: BacklogSource, client: ClientView<'_>, router: &Router) -> BacklogSample {
        let id = client.user.member.subscriptions.find(&source.sid, router);
        let interest = &router.interest;
        BacklogSample {
            subject: source.subject,
            sid: source.sid,
            pattern: id.map(|id| interest.pattern_of_subscription(id).1.into()),
            queue: id.map_or_else(Box::default, |id| interest.queue_of(id).into()),
            percent: source.percent,
            subscription_percent: source.subscription_percent,
        }
    }
}

impl fmt::Display for BacklogSample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BacklogSample {
            subject,
            sid,
            pattern,
            queue,
            percent,
            subscription_percent,
        } = self;

        match subject {
            Some(subject) => write!(f, "{percent}% on subject {}", quoted(subject))?,
            None => write!(f, "{percent}% on many subjects")?,
        }
        match pattern {
            Some(pattern) => write!(f, ", subscription {} with SID ", quoted(pattern))?,
            None => write!(f, ", of an ended subscription with SID ")?,
        }
        write!(f, "{}", String::from_utf8_lossy(sid))?;

        if !queue.is_empty() {
            write!(f, " in queue {}", quoted(queue))?;
        }
        if subscription_percent > percent {
            write!(
                f,
                ", which has {subscription_percent}% with its other subjects"
            )?;
        }
        Ok(())
    }
}
