//! Executes a user's request to silence an alert, and persists the silences in the store.

use super::alert_notes::AlertNotes;
use super::envelope::Content;
use super::handler::{Publication, RequestHandler, requester};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::timeout;
use trunkline_base::ids::ClientNumber;
use trunkline_base::log::{Level, Record};
use trunkline_disk::silences_file;
use trunkline_monitor::MonitorContext;
use trunkline_monitor::alerts::silences::{AlertName, Author, Silence, SilenceRequest};
use trunkline_net::conversation::ReceivedMessage;
use trunkline_protocols::events::client_info::ClientInfo;
use trunkline_routing::auth::Operation;
use trunkline_shards::shard::command::{Command, CommandResponse};

/// How long a response waits for the file to be saved. The alert being silenced may be about that
/// very disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// At most one write of the file runs at a time (`WRITE_LOCK`), and at most one more waits
/// (`WAIT_SLOT`).
static WRITE_LOCK: Mutex<()> = Mutex::const_new(());
static WAIT_SLOT: Semaphore = Semaphore::const_new(1);

pub(super) async fn respond(handler: &RequestHandler, message: &ReceivedMessage) -> Publication {
    let context = &handler.context;
    let (content, for_peers) = match apply_silence(context, message).await {
        Ok(silence) => {
            let save_task = spawn_local(save(Rc::clone(context)));
            let is_stored = matches!(timeout(SAVE_TIMEOUT, save_task).await, Ok(Ok(true)));
            (
                Content::Data(format!(r#"{{"stored":{is_stored}}}"#).into_bytes()),
                Some(AlertNotes::from_silences(vec![silence])),
            )
        }
        Err(error) => (Content::BadRequest(error), None),
    };

    let response = handler.envelope.build_response(context, &content);
    Publication {
        for_peers,
        ..Publication::plain(&message.reply, response)
    }
}

async fn apply_silence(
    context: &MonitorContext,
    message: &ReceivedMessage,
) -> Result<Silence, String> {
    let request: SilenceRequest =
        serde_json::from_slice(&message.body).map_err(|error| format!("invalid JSON: {error}"))?;
    let requester = requester(&message.headers).map_err(|()| "the requester is unknown")?;
    // The server has put the requester's account into the subject, as its last token.
    let account = message.subject.rsplit('.').next().unwrap_or_default();
    if account != context.system_account() && context.server_state().info.auth_required {
        check_may_silence(context, account, &requester, &request.name).await?;
    }

    let author = if account == context.system_account() {
        Author::Operator
    } else {
        Author::User(&requester.user)
    };
    let silence = context.alert_state.silences.borrow_mut().handle_request(
        &request,
        author,
        context.unix_seconds(),
    )?;

    let text = format!(
        "Connection {} of account {account:?} changed the silence of the alert {:?}",
        requester.id,
        trunkline_base::failures::truncate_text(request.name.key()),
    );
    let logger = &context.server_state().logger;
    logger.log(Record::new(Level::Info, text));
    Ok(silence)
}

/// Checks that the requester may delete the stream, since deleting it would end its alerts anyway.
/// `Explain` does not look up the stream, so it cannot check a grant that is narrowed to some
/// subjects. The user's session has already done that (`Authorizer::authorize_silence`).
async fn check_may_silence(
    context: &MonitorContext,
    account: &str,
    requester: &ClientInfo,
    alert: &AlertName,
) -> Result<(), String> {
    // The permissions of a user who came through an import apply to a different account.
    if alert.account != account || requester.account != account || !alert.is_of_stream() {
        return Err("only a user of the system account may silence this alert".to_owned());
    }

    let operation = Operation::new(&format!("$JS.API.STREAM.DELETE.{}", alert.stream), "", "")?;
    let explain = |client| Command::Explain(client, operation.clone());
    match context
        .run_for_client(ClientNumber(requester.id), explain)
        .await?
    {
        CommandResponse::Explained(explanation) if explanation.allowed => Ok(()),
        _ => Err("only a user who may delete the stream may silence its alerts".to_owned()),
    }
}

/// The store's directory, or `None` without JetStream.
fn store_dir(context: &MonitorContext) -> Option<PathBuf> {
    let options = context.server_state().options.jetstream.as_ref()?;
    Some(options.store_root())
}

/// Loads the silences at startup.
pub(super) fn load(context: &MonitorContext) {
    let Some(line) = store_dir(context).and_then(|dir| silences_file::read(&dir).transpose())
    else {
        return;
    };
    match line.and_then(|line| Ok(serde_json::from_str::<Vec<Silence>>(&line)?)) {
        Ok(entries) => _ = merge(context, entries),
        Err(error) => warn(context, "cannot be read, so they are shown again", &error),
    }
}

/// Merges in `entries`. Returns whether any of the silences was new.
pub(super) fn merge(context: &MonitorContext, entries: Vec<Silence>) -> bool {
    let mut silences = context.alert_state.silences.borrow_mut();
    silences.remove_expired(context.unix_seconds());
    let mut has_changed = false;
    for silence in entries {
        has_changed |= silences.merge(silence);
    }
    has_changed
}

/// Writes the silences on a blocking thread. Returns whether they are known to be stored.
pub(super) async fn save(context: Rc<MonitorContext>) -> bool {
    let (Some(store_directory), Ok(wait_permit)) = (store_dir(&context), WAIT_SLOT.try_acquire())
    else {
        return false;
    };
    let _writing = WRITE_LOCK.lock().await;
    drop(wait_permit);

    let mut entries = context.alert_state.silences.borrow().all();
    let jetstream = context.server_state().options.jetstream.as_ref();
    // The file is not encrypted.
    if jetstream.is_some_and(|options| options.keys.key.is_some()) {
        for silence in &mut entries {
            silence.name = None;
        }
    }

    let write = move || silences_file::write(&store_directory, &serde_json::to_string(&entries)?);
    let result = spawn_blocking(write).await;
    if let Ok(Err(error)) = &result {
        let problem = "cannot be stored, so a restart may show them again";
        warn(&context, problem, error);
    }
    matches!(result, Ok(Ok(())))
}

fn warn(context: &MonitorContext, problem: &str, error: &std::io::Error) {
    let text = format!("The silenced alerts {problem}: {error}");
    let logger = &context.server_state().logger;
    logger.log(Record::new(Level::Warn, text));
}
