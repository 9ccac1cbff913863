//! The rights that each request of the JetStream API needs. *Control path.*
//!
//! Each request's entry in the API table (`Call::rule`) has the right that a request needs on its
//! stream. The exhaustive match here adds the checks that depend on its body.

use super::{AuthResult, Authorizer, GrantDecision, NotAllowed, reject};
use trunkline_configuration::model::AssetKind;
use trunkline_configuration::model::Right::{self, Manage, Read, Write};
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::errors::{CONSUMER_NOT_FOUND, STREAM_NOT_FOUND};
use trunkline_routing::auth::{GrantLookupResult, LookupTarget};

/// The rights of which a request needs at least one on its stream; further checks may apply. Empty
/// if the request names no stream.
pub(super) fn rights_for(call: &Call<'_>) -> &'static [Right] {
    // To replace or rename an object, a client reads its metadata and purges the old chunks.
    let is_object_store = AssetKind::from_stream_name(call.stream).0 == AssetKind::ObjectStore;
    match call.kind {
        Kind::MessageGet | Kind::DirectGet | Kind::DirectGetLast if is_object_store => {
            &[Read, Write]
        }
        Kind::StreamPurge if is_object_store => &[Manage, Write],
        _ => call.rule().senders.rights(),
    }
}

impl Authorizer<'_> {
    pub(super) fn authorize_request(
        &self,
        call: &Call<'_>,
        subject: &[u8],
        body: &[u8],
    ) -> AuthResult {
        let rights = rights_for(call);
        let stream = call.stream;
        let has_right = rights.is_empty() || !self.scope(stream, rights).is_empty();
        self.require(has_right, rights, stream)?;

        match call.kind {
            Kind::AccountInfo => Ok(GrantDecision::Route),
            Kind::ConsumerNames | Kind::ConsumerList if self.has_unrestricted(stream, Manage) => {
                Ok(GrantDecision::Route)
            }
            Kind::StreamNames | Kind::StreamList | Kind::ConsumerNames | Kind::ConsumerList => {
                self.authorize_list(subject, body)
            }
            Kind::StreamInfo => self.authorize_stream_info(stream, body),
            Kind::MessageGet | Kind::DirectGet => self.authorize_get(call, subject, body),
            Kind::DirectGetLast => self.authorize_get_last(call, subject),
            Kind::ConsumerNext => {
                let lookup_target = self.check_use(stream, call.consumer)?;
                Ok(GrantDecision::cache_literal(subject, Some(lookup_target)))
            }
            Kind::ConsumerCreate | Kind::DurableCreate => {
                self.authorize_consumer_create(call, body)
            }
            Kind::ConsumerInfo
            | Kind::ConsumerDelete
            | Kind::ConsumerPause
            | Kind::ConsumerUnpin
            | Kind::ConsumerReset => self.authorize_consumer_request(call),
            Kind::StreamCreate | Kind::StreamUpdate => self.authorize_stream_config(stream, body),
            Kind::StreamPurge => self.authorize_purge(stream, body),
            Kind::StreamDelete | Kind::MessageDelete | Kind::Clustered => self
                .check_manages_all(stream)
                .map(|()| GrantDecision::Route),
            Kind::Republish => {
                self.check_manages_all(stream)?;
                self.check_manages_all(&String::from_utf8_lossy(call.rest))?;
                Ok(GrantDecision::Route)
            }
            Kind::Backup => self.authorize_backup(stream, body),
            Kind::Restore => Err(reject(
                "a user with grants cannot restore a backup, whose settings cannot be checked",
            )),
            Kind::Fill => Err(reject(
                "a user with grants cannot fill a stream, whose headers cannot be checked",
            )),
        }
    }

    fn authorize_list(&self, subject: &[u8], body: &[u8]) -> AuthResult {
        let subject = String::from_utf8_lossy(subject).into_owned();
        match self.lookup(LookupTarget::List(subject, body.to_vec()))? {
            Some(GrantLookupResult::Page(page)) => Ok(GrantDecision::Respond(page.clone())),
            _ => Err(NotAllowed::Reject(STREAM_NOT_FOUND)),
        }
    }

    /// Authorizes any other JetStream subject: an ack, or a response to flow control or to a backup
    /// chunk.
    pub(super) fn authorize_response(&self, subject: &[u8]) -> AuthResult {
        if let Some(rest) = subject.strip_prefix(b"$JS.SNAPSHOT.ACK.") {
            let stream = rest.split(|byte| *byte == b'.').next().unwrap_or_default();
            self.check_backup(&String::from_utf8_lossy(stream))?;
            return Ok(GrantDecision::Route);
        }

        self.authorize_ack(subject).unwrap_or_else(|| {
            Err(reject(
                "with grants, only the requests of the account's own JetStream are open",
            ))
        })
    }
}

/// The error for a request about a consumer that does not exist.
pub(super) const NO_CONSUMER: NotAllowed = NotAllowed::Reject(CONSUMER_NOT_FOUND);
