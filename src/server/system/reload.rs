//! How the services ask the supervisor for a reload.

use std::fmt;
use std::ops::Deref;
use tokio::sync::oneshot;

/// Takes the result of a reload: the reason if it was refused.
pub type ReloadReply = oneshot::Sender<Result<(), String>>;

/// Starts a reload.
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
