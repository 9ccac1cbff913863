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
use trunkline_jetstream::host::Purging;
use trunkline_jetstream::json::is_default;

const ANSWER: &str = "io.nats.jetstream.api.v1.account_purge_response";

/// How long to wait before the next step while file deletions are in progress.
const PAUSE: Duration = Duration::from_millis(2);
/// The time limit of a purge. It needs one, because other requests of the system account wait
/// behind it.
const PURGE_WITHIN: Duration = Duration::from_secs(60);

#[derive(Default, Serialize)]
struct Purged {
    #[serde(skip_serializing_if = "is_default")]
    initiated: bool,
}

/// Extracts the account from the subject of a purge request.
pub(super) fn account_in(subject: &str) -> Option<&str> {
    let account = subject.strip_prefix("$JS.API.ACCOUNT.PURGE.")?;
    (!account.contains('.')).then_some(account)
}

pub(super) async fn answer(handler: &RequestHandler, account: &str) -> Vec<u8> {
    let server_state = handler.context.server_state();
    let text = format!("Purge request for account {account:?}");
    server_state.logger.log(Record::new(Level::Info, text));
    let late = |_| Err(STREAM_DELETE.with("not all streams are deleted yet: ask again"));
    let purged = timeout(PURGE_WITHIN, purge(handler, account)).await;
    api::answer(ANSWER, purged.unwrap_or_else(late))
}

async fn purge(handler: &RequestHandler, account: &str) -> Result<Purged, ApiError> {
    if account.contains(['/', '\\']) {
        return Err(STREAM_GENERAL.with("account name can not contain path separators"));
    }
    let account: Arc<str> = account.into();
    loop {
        let purging = handler.context.purge_some(Arc::clone(&account)).await;
        match purging.map_err(|why| STREAM_GENERAL.with(why))? {
            Purging::Done => return Ok(Purged { initiated: true }),
            Purging::More => {}
            Purging::Waiting => sleep(PAUSE).await,
            Purging::Failed => return Err(STREAM_DELETE.with("some files could not be removed")),
        }
    }
}
