//! Rechecks the permissions of consumers and sources that keep sending on behalf of a user with
//! grants (permissions for specific streams). That user is their *owner*. *Control path.*
//!
//! Such consumers and sources outlive the request that was authorized. JetStream knows nothing
//! about grants, so it asks [`Owners`] about each such consumer when it is created or changed, and
//! after every reload.

use crate::config::StreamConfig;
use crate::consumer::config::ConsumerConfig;
use crate::errors::ApiError;
use std::fmt::Debug;
use std::sync::Arc;

pub use crate::config::extensions::OWNER_KEY;

/// The users in the server's configuration.
pub trait Owners: Debug + Send + Sync {
    /// Checks a consumer against the grants of `user`, given as a user name and an account name.
    ///
    /// # Errors
    /// If that user may not have the consumer.
    fn check(
        &self,
        user: (&str, &str),
        stream: &StreamConfig,
        consumer: &ConsumerConfig,
    ) -> Result<(), ApiError>;
}

/// The owners in one account. The default value has no `Owners`, and allows everything.
#[derive(Clone, Debug, Default)]
pub struct AccountOwners {
    owners: Option<Arc<dyn Owners>>,
    /// Empty until the account is known.
    pub(crate) account: Box<str>,
}

impl AccountOwners {
    pub fn new(owners: Arc<dyn Owners>) -> AccountOwners {
        AccountOwners {
            owners: Some(owners),
            account: Box::default(),
        }
    }

    pub(crate) fn check(
        &self,
        stream: &StreamConfig,
        consumer: &ConsumerConfig,
    ) -> Result<(), ApiError> {
        match self.owners.as_ref().zip(consumer.metadata.get(OWNER_KEY)) {
            Some((owners, owner)) => owners.check((owner, &self.account), stream, consumer),
            None => Ok(()),
        }
    }
}
