//! The interface through which the services request a reload from the supervisor.

use std::fmt;
use std::ops::Deref;
use tokio::sync::oneshot;

/// Receives the result of a reload, with the reason if it was rejected.
pub type ReloadReply = oneshot::Sender<Result<(), String>>;

/// A callback that starts a reload.
pub struct ReloadSender(pub Box<dyn Fn(ReloadReply) + Send>);

impl Deref for ReloadSender {
    type Target = dyn Fn(ReloadReply) + Send;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl fmt::Debug for ReloadSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReloadSender")
    }
}
