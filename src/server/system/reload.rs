//! The interface through which the services request a reload from the supervisor.

use std::fmt;
use std::ops::Deref;
use tokio::sync::oneshot;

/// Receives the result of a reload, with the reason if it was rejected.
pub type ReloadReply = oneshot::Sender<Result<(), String>>;

/// A callback that starts a reload.
pub struct AskReload(pub Box<dyn Fn(ReloadReply) + Send>);

impl Deref for AskReload {
    type Target = dyn Fn(ReloadReply) + Send;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl fmt::Debug for AskReload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AskReload")
    }
}
