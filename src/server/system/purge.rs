//! `$JS.API.ACCOUNT.PURGE.<account>`: the system account deletes all streams of an account.
//!
//! The account need not exist any more. The response is sent once the deletions are durable.

use super::handler::RequestHandler;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use trunkline_base::log::{Level, Record};
use trunkline_jetstream::api;
use trunkline_jetstream::errors::{ApiError, STREAM_DELETE, STREAM_GENERAL};
use trunkline_jetstream::host::PurgeProgress;
use trunkline_jetstream::json::is_default;

const RESPONSE_TYPE: &str = "io.nats.jetstream.api.v1.account_purge_response";

/// How long to wait before the next step while file deletions are in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The time limit of a purge. It needs one, because other requests of the system account wait
/// behind it.
const PURGE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default, Serialize)]
struct PurgeResponse {
    #[serde(skip_serializing_if = "is_default")]
    initiated: bool,
}

/// Extracts the account from the subject of a purge request.
pub(super) fn account_from_subject(subject: &str) -> Option<&str> {
    let account = subject.strip_prefix("$JS.API.ACCOUNT.PURGE.")?;
    (!account.contains('.')).then_some(account)
}

pub(super) async fn respond(handler: &RequestHandler, account: &str) -> Vec<u8> {
    let server_state = handler.context.server_state();
    let text = format!("Purge request for account {account:?}");
    server_state.logger.log(Record::new(Level::Info, text));

    let timeout_error = |_| Err(STREAM_DELETE.with("not all streams are deleted yet: ask again"));
    let result = timeout(PURGE_TIMEOUT, purge(handler, account)).await;
    api::serialize_response(RESPONSE_TYPE, result.unwrap_or_else(timeout_error))
}

async fn purge(handler: &RequestHandler, account: &str) -> Result<PurgeResponse, ApiError> {
    if account.contains(['/', '\\']) {
        return Err(STREAM_GENERAL.with("account name can not contain path separators"));
    }

    let account: Arc<str> = account.into();
    loop {
        let progress = handler.context.purge_step(Arc::clone(&account)).await;
        match progress.map_err(|error| STREAM_GENERAL.with(error))? {
            PurgeProgress::Done => return Ok(PurgeResponse { initiated: true }),
            PurgeProgress::More => {}
            PurgeProgress::Waiting => sleep(POLL_INTERVAL).await,
            PurgeProgress::Failed => {
                return Err(STREAM_DELETE.with("some files could not be removed"));
            }
        }
    }
}
