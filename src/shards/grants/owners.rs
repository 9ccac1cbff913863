//! Reauthorizes a consumer on its stream's server, against its owner's current grants. *Control
//! path.*

use super::{Judge, Stop, refusal_for};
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
        (user, account): (&str, &str),
        stream: &StreamConfig,
        consumer: &ConsumerConfig,
    ) -> Result<(), ApiError> {
        // The client's own server checks each delivery to an inbox.
        let is_for_inbox = !consumer.is_push()
            || consumer
                .deliver_subject
                .as_bytes()
                .starts_with(INBOX_PREFIX);
        if is_for_inbox && raw_dead_letter_subject(&consumer.metadata).is_none() {
            return Ok(());
        }
        let known = self.directory.configured(user).and_then(|(_, identity)| {
            let own = self.accounts.get(identity.account)?;
            Some((own, identity.permissions.as_deref()?)).filter(|_| own.name == account)
        });
        let Some((account, permissions)) = known else {
            return Ok(());
        };
        let name = &stream.name;
        // The owner no longer has grants, so its plain publish permissions decide.
        let Some(judge) = Judge::new(permissions, account, &self.accounts, &self.options) else {
            let request = format!("$JS.API.CONSUMER.CREATE.{name}.{}", consumer.name);
            return if permissions.may_publish(request.as_bytes()) {
                Ok(())
            } else {
                Err(refusal_for(format_args!(
                    "user {user:?} has no grants any more"
                )))
            };
        };
        let needs = |right| {
            let has_it = judge.scope(name, &[right]).covers_all(consumer.filters());
            judge.require(has_it, &[right], name)
        };
        let judged = match (consumer.is_worker(), stream.retention) {
            (true, Retention::WorkQueue) => (needs(Manage).or_else(|_| needs(Consume)))
                .and_then(|()| judge.check_outlets(name, consumer)),
            (true, _) => judge.check_outlets(name, consumer),
            (false, Retention::WorkQueue) => needs(Read).and_then(|()| needs(Consume)),
            (false, _) => needs(Read),
        };
        match judged {
            Err(Stop::Refuse(error)) => Err(error),
            // A check that needs a lookup passes, because that metadata was checked when the
            // consumer was created.
            Ok(()) | Err(Stop::Ask(_)) => Ok(()),
        }
    }
}
