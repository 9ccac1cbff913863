//! The client for commands that send a few requests, one after the other.

use super::{Endpoint, Side, with_overrides};
use crate::failure::Failure;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::LocalSet;
use trunkline_contexts::context::Context;

const DEFAULT_URL: &str = "nats://127.0.0.1:4222";

/// A connection that makes progress only during its calls.
pub struct BlockingClient {
    side: Side,
    tasks: LocalSet,
    runtime: Runtime,
}

impl BlockingClient {
    /// Connects under the connection name `name`. `login` has the fields of a context, and
    /// optionally the `context` that they override.
    ///
    /// # Errors
    /// If the login is invalid, or no server accepts it.
    pub fn connect(name: &str, login: &BTreeMap<String, String>) -> Result<Self, String> {
        let text = |failure: Failure| failure.to_string();
        let mut settings = with_overrides(&Context::default(), login).map_err(text)?;
        if settings.url.is_empty() {
            settings.set_url(DEFAULT_URL);
        }
        let mut endpoint = Endpoint::new(settings).map_err(text)?;
        name.clone_into(&mut endpoint.client_name);

        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let tasks = LocalSet::new();
        let permits = Rc::new(Semaphore::new(1));
        let side = tasks.block_on(
            &runtime,
            Side::connect("cannot connect", endpoint, &permits),
        );
        Ok(BlockingClient {
            side: side.map_err(text)?,
            tasks,
            runtime,
        })
    }

    /// The subject of a JetStream request, in the login's domain.
    pub fn api_subject(&self, request: &str) -> String {
        self.side.api_subject(request)
    }

    /// Sends a request, and returns the response's payload.
    ///
    /// # Errors
    /// If the request is not permitted, the subject has no responders, or the time runs out.
    pub fn request(&self, subject: &str, body: &str, timeout: Duration) -> Result<Vec<u8>, String> {
        let response = self.tasks.block_on(&self.runtime, async {
            let connection = self.side.connection().await?;
            let reply = connection.request(subject, b"", body.as_bytes());
            reply.payload_within(timeout).await
        });
        response.map_err(|failure| failure.to_string())
    }
}

impl fmt::Debug for BlockingClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockingClient").finish_non_exhaustive()
    }
}
