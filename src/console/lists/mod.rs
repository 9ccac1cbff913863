//! The console's data: cluster-wide lists with server-side search, sorting and paging. *Control
//! path.*
//!
//! Each server computes its *part* of a list, that is, its first rows in the requested order. The
//! server that received the request merges the parts (docs/decisions/0045).
//!
//! Invariant: nothing here modifies the server or reads a payload.
//!
//! | file | contents |
//! |---|---|
//! | `listing` | row order, parts, and merging |
//! | `parts` | this server's part of each list |
//! | `accounts`, `failures` | accounts with their limits; rejected and lost work |
//! | `history` | stream events |
//! | `pairs` | links, aggregated per remote server |
//! | `flow`, `copies` | one stream's consumers in summary; its mirrors and sources |
//! | `peers` | fetches the other servers' parts |

mod accounts;
mod copies;
mod failures;
mod flow;
mod history;
mod listing;
mod pairs;
mod parts;
mod peers;

use listing::{ListKind, ListQuery};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline_monitor::alerts::silences::AlertName;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::relay::Audience;
use trunkline_monitor::reply::{JSON, Rejection, Reply};

pub use peers::SUBJECT;

const NOT_A_CONSOLE_ERROR: &str = "this request is for the consoles of other servers, which send a \
    query with it: for monitoring, use requests such as $SYS.REQ.SERVER.PING.CONNZ";

/// Who may see the requested list.
pub(super) fn audience_of(query: &Query) -> Audience {
    let server_lists = [ListKind::Servers, ListKind::Links, ListKind::Pairs];
    match ListQuery::parse(query) {
        Ok(parsed) if server_lists.contains(&parsed.list) => Audience::Operators,
        // A malformed query gets only its error.
        Ok(_) | Err(_) => Audience::Account,
    }
}

/// Handles `/dashboard/list`.
pub(super) async fn list(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let page = list_page(context, query).await?;
    Ok(Reply::page(JSON, page.to_string().into_bytes()))
}

/// One page of a list, with the rows of all servers.
pub async fn list_page(context: &MonitorContext, query: &Query) -> Result<Value, Rejection> {
    let list_query = ListQuery::parse(query)?;
    let peer_parts = async {
        // Every server has all events and silences, so there is no need to ask peers.
        if matches!(list_query.list, ListKind::History | ListKind::Silences) {
            Default::default()
        } else {
            peers::fetch_parts(context, query).await
        }
    };
    let (local, (mut remote, unresponsive)) =
        futures_lite::future::zip(parts::local_part(context, &list_query, query), peer_parts).await;

    // A server of 0.7 lists the alerts of all accounts, whatever the query says.
    let account = query.text("acc");
    if list_query.list == ListKind::Alerts && !account.is_empty() {
        for part in &mut remote {
            part.retain_account(account);
        }
    }

    let offline = parts::offline_streams(context, &list_query, query).await?;
    let all_parts = [local?, offline].into_iter().chain(remote);
    let mut page = list_query.merge(all_parts, unresponsive.len());

    page["silent_servers"] = json!(peers::names(context, &unresponsive).await?);
    parts::add_account_names(context, page["rows"].as_array_mut().into_iter().flatten());
    if list_query.list == ListKind::Alerts {
        for row in page["rows"].as_array_mut().into_iter().flatten() {
            let name = AlertName::deserialize(&*row).unwrap_or_default();
            row["id"] = name.id().into();
        }
    }
    Ok(page)
}

/// Handles a peer's request for this server's part. Returns `None` if the request came from this
/// server.
pub async fn handle_peer_request(
    context: &MonitorContext,
    arguments: &BTreeMap<&'static str, Vec<String>>,
) -> Result<Option<Vec<u8>>, Rejection> {
    let arguments = Query::from_arguments(arguments);
    if arguments.text("asker") == context.server_state.info.server_id {
        return Ok(None);
    }
    if arguments.text("query").is_empty() {
        return Err(Rejection::BadRequest(NOT_A_CONSOLE_ERROR.to_owned()));
    }

    let query = Query::parse(arguments.text("query"));
    let mut part = parts::local_part(context, &ListQuery::parse(&query)?, &query).await?;
    // The requesting server may not have loaded these accounts.
    parts::add_account_names(context, part.rows.iter_mut().map(|(_, row)| row));
    Ok(Some(serde_json::to_vec(&part).unwrap_or_default()))
}
