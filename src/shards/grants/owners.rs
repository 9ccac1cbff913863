//! Reauthorizes a consumer on its stream's server, against its owner's current grants. *Control
//! path.*

use super::{Authorizer, NotAllowed, rejection_for};
use std::sync::Arc;
use trunkline_base::subject::INBOX_PREFIX;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::Right::{Consume, Manage, Read};
use trunkline_jetstream::config::{Retention, StreamConfig};
use trunkline_jetstream::consumer::config::{ConsumerConfig, raw_dead_letter_subject};
use trunkline_jetstream::errors::ApiError;
use trunkline_jetstream::owners::Owners;
use trunkline_routing::account::Accounts;
use trunkline_routing::auth::Directory;

/// The users of one version of the settings.
#[derive(Debug)]
pub struct ConfiguredOwners {
    pub directory: Arc<Directory>,
    pub accounts: Arc<Accounts>,
    pub options: Arc<Options>,
}

impl Owners for ConfiguredOwners {
    fn check(
        &self,
        user: (&str, &str),
        stream: &StreamConfig,
        consumer: &ConsumerConfig,
    ) -> Result<(), ApiError> {
        let (user, account) = user;

        // The client's own server checks each delivery to an inbox.
        let is_inbox = consumer
            .deliver_subject
            .as_bytes()
            .starts_with(INBOX_PREFIX);
        let is_pull_or_inbox = !consumer.is_push() || is_inbox;
        if is_pull_or_inbox && raw_dead_letter_subject(&consumer.metadata).is_none() {
            return Ok(());
        }

        // A user that is not in this configuration may log in elsewhere, or with a token. Its
        // grants are unknown here, so its consumers keep running.
        let Some((_, identity)) = self.directory.configured_user(user) else {
            return Ok(());
        };
        // A user of that name in another account is not the owner.
        let owner_account = self.accounts.get(identity.account);
        let Some(account) = owner_account.filter(|found| found.name == account) else {
            return Ok(());
        };
        // A user without permissions may do everything in its account.
        let Some(permissions) = identity.permissions.as_deref() else {
            return Ok(());
        };

        let stream_name = &stream.name;
        // The owner no longer has grants, so its plain publish permissions decide.
        let Some(authorizer) = Authorizer::new(permissions, account, &self.accounts, &self.options)
        else {
            let request = format!("$JS.API.CONSUMER.CREATE.{stream_name}.{}", consumer.name);
            return if permissions.may_publish(request.as_bytes()) {
                Ok(())
            } else {
                Err(rejection_for(format_args!(
                    "user {user:?} has no grants any more"
                )))
            };
        };

        let require = |right| {
            let is_granted = authorizer
                .scope(stream_name, &[right])
                .covers_all(consumer.filters());
            authorizer.require(is_granted, &[right], stream_name)
        };
        // Receiving from a work queue removes the messages, which takes more than `read`.
        let is_work_queue = stream.retention == Retention::WorkQueue;
        let result = match (consumer.serves_clients(), is_work_queue) {
            (true, true) => require(Manage)
                .or_else(|_| require(Consume))
                .and_then(|()| authorizer.check_destinations(stream_name, consumer)),
            (true, false) => authorizer.check_destinations(stream_name, consumer),
            // A mirror or source gives its owner a copy of each message, as a read would.
            (false, true) => require(Read).and_then(|()| require(Consume)),
            (false, false) => require(Read),
        };

        match result {
            Err(NotAllowed::Reject(error)) => Err(error),
            // A check that needs a lookup passes, because that metadata was checked when the
            // consumer was created.
            Ok(()) | Err(NotAllowed::NeedsLookup(_)) => Ok(()),
        }
    }
}
