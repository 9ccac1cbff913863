//! Serves some of the console's lists to NATS clients, such as `trunkline alerts`.

use super::envelope::Content;
use super::handler::{Publication, RequestHandler};
use super::history::{check_permission, event_bytes_max};
use serde::Deserialize;
use serde_json::Value;
use trunkline_monitor::query::Query;
use trunkline_monitor::relay::sees_all_accounts;
use trunkline_monitor::{MonitorContext, error_text};
use trunkline_net::conversation::ReceivedMessage;

/// The lists that reveal no more than a list of the account's streams and consumers.
const LISTS: [&str; 3] = ["troubles", "silences", "letters"];
const ROWS_PER_PAGE: &str = "1000";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Request {
    of: String,
    /// Empty for all accounts that the requester may see.
    account: String,
    search: String,
    offset: usize,
}

/// Responds to `$TRUNKLINE.LIST`.
pub(super) async fn respond(handler: &RequestHandler, message: &ReceivedMessage) -> Publication {
    let context = &handler.context;
    let content = match page(context, message).await {
        Ok(page) => Content::Data(page.to_string().into_bytes()),
        Err(error) => Content::BadRequest(error),
    };
    let response = handler.envelope.build_response(context, &content);
    Publication::plain(&message.reply, response)
}

async fn page(context: &MonitorContext, message: &ReceivedMessage) -> Result<Value, String> {
    let mut request: Request =
        serde_json::from_slice(&message.body).map_err(|error| format!("invalid JSON: {error}"))?;
    if !LISTS.contains(&&*request.of) {
        return Err(format!("of must be one of {}", LISTS.join(", ")));
    }

    // The server has put the requester's account into the subject.
    let account = message.subject.rsplit('.').next().unwrap_or_default();
    if !sees_all_accounts(context, account) {
        if request.account.is_empty() {
            account.clone_into(&mut request.account);
        }
        check_permission(context, account, message, &request.account, "").await?;
    } else if account != context.system_account() {
        check_permission(context, account, message, account, "").await?;
    }

    let mut query = Query::default();
    query.set("of", &request.of);
    query.set("acc", &request.account);
    query.set("search", &request.search);
    query.set("offset", &request.offset.to_string());
    query.set("limit", ROWS_PER_PAGE);
    query.set("fresh", "true");
    let page = trunkline_console::list_page(context, &query).await;
    let mut page = page.map_err(error_text)?;

    // The client asks for the rows that do not fit with another offset.
    let rows = page["rows"].as_array_mut().expect("a page has rows");
    let mut bytes = 0;
    let fitting = rows.iter().take_while(|row| {
        bytes += row.to_string().len() + 1;
        bytes <= event_bytes_max(context)
    });
    let count = fitting.count();
    if count == 0 && !rows.is_empty() {
        return Err("the server's max_payload is too small for a row".to_owned());
    }
    rows.truncate(count);
    Ok(page)
}
