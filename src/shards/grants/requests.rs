//! The rights that each request of the JetStream API needs. *Control path.*
//!
//! Each request's entry in the API table (`Call::rule`) has the right that a request needs on its
//! stream. The exhaustive match here adds the checks that depend on its body.

use super::{GrantDecision, Judge, Judged, Pass, refuse};
use trunkline_configuration::model::AssetKind;
use trunkline_configuration::model::Right::{self, Manage, Read, Write};
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::errors::{CONSUMER_NOT_FOUND, STREAM_NOT_FOUND};
use trunkline_routing::auth::{Finding, Topic};

/// The rights of which a request needs at least one on its stream; further checks may apply. Empty
/// if the request names no stream.
pub(super) fn rights_for(call: &Call<'_>) -> &'static [Right] {
    // To replace or rename an object, a client reads its metadata and purges the old chunks.
    let has_objects = AssetKind::of(call.stream).0 == AssetKind::ObjectStore;
    match call.kind {
        Kind::MessageGet | Kind::DirectGet | Kind::DirectGetLast if has_objects => &[Read, Write],
        Kind::StreamPurge if has_objects => &[Manage, Write],
        _ => call.rule().senders.rights(),
    }
}

impl Judge<'_> {
    pub(super) fn request(&self, call: &Call<'_>, subject: &[u8], body: &[u8]) -> Judged {
        let rights = rights_for(call);
        let stream = call.stream;
        let has_one = rights.is_empty() || !self.scope(stream, rights).is_empty();
        self.require(has_one, rights, stream)?;
        match call.kind {
            Kind::AccountInfo => Ok(GrantDecision::Route),
            Kind::ConsumerNames | Kind::ConsumerList if self.scope(stream, &[Manage]).is_whole => {
                Ok(GrantDecision::Route)
            }
            Kind::StreamNames | Kind::StreamList | Kind::ConsumerNames | Kind::ConsumerList => {
                self.list(subject, body)
            }
            Kind::StreamInfo => self.show_stream(stream, body),
            Kind::MessageGet | Kind::DirectGet => self.get(call, subject, body),
            Kind::DirectGetLast => self.get_last(call, subject),
            Kind::ConsumerNext => {
                let topic = self.check_use(stream, call.consumer)?;
                Ok(GrantDecision::Pass(
                    Pass::Exactly(subject.into()),
                    Some(topic),
                ))
            }
            Kind::ConsumerCreate | Kind::DurableCreate => self.create_consumer(call, body),
            Kind::ConsumerInfo
            | Kind::ConsumerDelete
            | Kind::ConsumerPause
            | Kind::ConsumerUnpin
            | Kind::ConsumerReset => self.authorize_consumer_request(call),
            Kind::StreamCreate | Kind::StreamUpdate => self.define_stream(stream, body),
            Kind::StreamPurge => self.purge(stream, body),
            Kind::StreamDelete | Kind::MessageDelete | Kind::OfCluster => self
                .check_manages_all(stream)
                .map(|()| GrantDecision::Route),
            Kind::Backup => self.snapshot(stream, body),
            Kind::Restore => Err(refuse(
                "a user with grants cannot restore a backup, whose settings cannot be checked",
            )),
            Kind::Fill => Err(refuse(
                "a user with grants cannot fill a stream, whose headers cannot be checked",
            )),
        }
    }

    fn list(&self, subject: &[u8], body: &[u8]) -> Judged {
        let subject = String::from_utf8_lossy(subject).into_owned();
        match self.ask(Topic::List(subject, body.to_vec()))? {
            Some(Finding::Page(page)) => Ok(GrantDecision::Answer(page.clone())),
            _ => Err(super::Stop::Refuse(STREAM_NOT_FOUND)),
        }
    }

    /// Authorizes any other JetStream subject: an ack, or a response to flow control or to a backup
    /// chunk.
    pub(super) fn response(&self, subject: &[u8]) -> Judged {
        if let Some(rest) = subject.strip_prefix(b"$JS.SNAPSHOT.ACK.") {
            let stream = rest.split(|byte| *byte == b'.').next().unwrap_or_default();
            self.check_snapshot(&String::from_utf8_lossy(stream))?;
            return Ok(GrantDecision::Route);
        }
        self.acknowledge(subject).unwrap_or_else(|| {
            Err(refuse(
                "with grants, only the requests of the account's own JetStream are open",
            ))
        })
    }
}

/// The error for a request about a consumer that does not exist.
pub(super) const NO_CONSUMER: super::Stop = super::Stop::Refuse(CONSUMER_NOT_FOUND);
