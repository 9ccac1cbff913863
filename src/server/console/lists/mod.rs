//! The data of the console: lists that are searched, sorted and paged here, for the whole cluster.
//! *Control path.*
//!
//! Each server makes its *part* of a list: its first rows in the wanted order. The server that was
//! asked merges the parts (docs/decisions/0031).
//!
//! Invariants
//! - Nothing here changes the server or reads a payload.
//! - However many consoles are open, streams and consumers are counted only as often as their
//!   number allows.
//!
//! | file | what |
//! |---|---|
//! | `listing` | the order of rows, parts, and their merge |
//! | `parts` | this server's part of each list |
//! | `peers` | the parts of the other servers |
//! | `census` | streams and consumers, with the trends of their lags |
//! | `history` | the counters of the last hour, and the servers that have left |
//! | `troubles`, `stream_troubles` | what is wrong |

mod census;
mod history;
mod listing;
mod parts;
mod peers;
pub(super) mod stream_troubles;
pub(super) mod troubles;

use crate::monitor::context::MonitorContext;
use crate::monitor::query::Query;
use crate::monitor::reply::{JSON, Refusal, Reply};
use listing::Wanted;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};

pub use peers::SUBJECT;

/// Lists that wait for other servers at a time. Each has a connection to a shard.
const ASKING_MAX: usize = 16;

/// The console's state between requests.
#[derive(Debug)]
pub(super) struct Console {
    census: Mutex<Rc<census::Census>>,
    history: RefCell<history::History>,
    asking: Semaphore,
}

impl Default for Console {
    fn default() -> Console {
        Console {
            census: Mutex::default(),
            history: RefCell::default(),
            asking: Semaphore::new(ASKING_MAX),
        }
    }
}

/// `/dashboard/list`.
pub(super) async fn list(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    let wanted = Wanted::read(query)?;
    let (own, (others, silent)) = futures_lite::future::zip(
        parts::own(context, &wanted, query),
        peers::ask(context, query),
    )
    .await;
    let page = wanted.merge(std::iter::once(own?).chain(others), silent);
    // Plain data, which always becomes JSON.
    Ok(Reply::page(
        JSON,
        serde_json::to_vec(&page).unwrap_or_default(),
    ))
}

/// This server's part, for the server that has sent these arguments. `None` if it is this one.
pub(super) async fn part(
    context: &MonitorContext,
    arguments: &Query,
) -> Result<Option<Vec<u8>>, Refusal> {
    if arguments.text("asker") == context.server_state.info.server_id {
        return Ok(None);
    }
    let query = Query::parse(arguments.text("query"));
    let part = parts::own(context, &Wanted::read(&query)?, &query).await?;
    Ok(Some(serde_json::to_vec(&part).unwrap_or_default()))
}

/// Keeps the history and the trends, so that a page has them when it opens.
pub(super) async fn record(context: Rc<MonitorContext>) {
    let step = Duration::from_secs(history::STEP_SECONDS);
    loop {
        // A shard that does not answer leaves a gap.
        let context = context.current();
        let _ = history::record(&context).await;
        let _ = census::take(&context, census::Urgency::Background).await;
        drop(context);
        tokio::time::sleep(step).await;
    }
}
