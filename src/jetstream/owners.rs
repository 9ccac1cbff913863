//! Consumers and sources that go on sending for a user with grants. *Control path.*
//!
//! They outlast the request that was judged. JetStream knows nothing of grants, so it asks
//! [`Owners`] about each such consumer: when it is made or changed, and after each reload.

use crate::config::StreamConfig;
use crate::consumer::config::ConsumerConfig;
use crate::errors::ApiError;
use std::fmt::Debug;
use std::sync::Arc;

pub use crate::config::extensions::OWNER_KEY;

/// The users of the server's configuration.
pub trait Owners: Debug + Send + Sync {
    /// # Errors
    /// If the user with this name in this account may not have the consumer.
    fn check(
        &self,
        user: (&str, &str),
        stream: &StreamConfig,
        consumer: &ConsumerConfig,
    ) -> Result<(), ApiError>;
}

/// The owners in one account. The default knows none, and allows everything.
#[derive(Clone, Debug, Default)]
pub struct AccountOwners {
    all: Option<Arc<dyn Owners>>,
    /// Empty until it is known.
    pub(crate) account: Box<str>,
}

impl AccountOwners {
    pub fn new(all: Arc<dyn Owners>) -> AccountOwners {
        AccountOwners {
            all: Some(all),
            account: Box::default(),
        }
    }

    pub(crate) fn check(
        &self,
        stream: &StreamConfig,
        consumer: &ConsumerConfig,
    ) -> Result<(), ApiError> {
        match self.all.as_ref().zip(consumer.metadata.get(OWNER_KEY)) {
            Some((all, owner)) => all.check((owner, &self.account), stream, consumer),
            None => Ok(()),
        }
    }
}
