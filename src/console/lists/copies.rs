//! The streams that mirror or source one stream of their account.
//!
//! Only a copy knows its origins, so all streams must be read to find the copies of one. The result
//! is kept for a time that grows with their number. The figures of a copy are those of now.

use super::listing::{Part, Wanted, largest_first};
use super::parts::by_trouble;
use serde_json::json;
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_jetstream::api::{SourceInfo, StreamInfo};
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Refusal;
use trunkline_monitor::troubles::census::Census;

/// The time between two readings of all streams: this, and so much for each stream.
const KEPT: Duration = Duration::from_secs(1);
const KEPT_FOR_EACH: Duration = Duration::from_millis(12);

/// The names of the copies on this server, by account and origin.
#[derive(Debug, Default)]
struct Index {
    copies: HashMap<[String; 2], HashSet<String>>,
    /// When it was made, and for how long it counts.
    made: Option<(Now, Duration)>,
}

thread_local! {
    /// A thread that makes lists belongs to one server.
    static INDEX: RefCell<Rc<Index>> = RefCell::default();
}

/// The copies of the stream `stream` in the account `acc`, those in trouble first. Each has the
/// state of its link to that stream in `origin`.
pub(super) async fn part(
    context: &MonitorContext,
    census: &Census,
    wanted: &Wanted,
    query: &Query,
) -> Result<Part, Refusal> {
    let (account, origin) = (query.text("acc"), query.text("stream"));
    let index = index(context).await?;
    let copies = index.copies.get(&[account, origin].map(str::to_owned));
    let Some((copies, (id, _))) = copies.zip(context.account_named(account)) else {
        return Ok(Part::default());
    };
    let rows = census.streams.iter();
    let rows = rows.filter(|row| row.shown.account == account && copies.contains(&row.shown.name));
    let rows = rows.map(|row| {
        let figure = by_trouble(row.shown.trouble.as_ref(), 0);
        (largest_first(figure), &*row.key, &row.shown)
    });
    let mut part = wanted.part(rows, |one| json!(one));
    let scan = context.surveyor.scan().await?;
    for (_, row) in &mut part.rows {
        let name = row["name"].as_str().unwrap_or_default();
        if let Some((_, info)) = scan.stream(id, name).await? {
            row["is_mirror"] = json!(info.mirror.is_some());
            row["origin"] = json!(origins(&info).find(|one| one.name == origin));
        }
    }
    Ok(part)
}

/// The name of an origin in another account or domain is not that of a stream here.
fn origins(info: &StreamInfo) -> impl Iterator<Item = &SourceInfo> {
    let all = info.mirror.as_deref().into_iter().chain(&info.sources);
    all.filter(|one| one.external.is_none())
}

/// The last index, or a new one if that is too old.
async fn index(context: &MonitorContext) -> Result<Rc<Index>, Refusal> {
    let scan = context.surveyor.scan().await?;
    let last = INDEX.with_borrow(Rc::clone);
    let is_current = |(at, kept)| context.clock().since(at) < kept;
    if last.made.is_some_and(is_current) {
        return Ok(last);
    }
    let (mut index, mut kept) = (Index::default(), KEPT);
    for (id, found) in scan.streams().await? {
        for info in &found.streams {
            kept += KEPT_FOR_EACH;
            for origin in origins(info) {
                let key = [context.account_name(id).to_owned(), origin.name.clone()];
                let copies = index.copies.entry(key).or_default();
                copies.insert(info.config.name.clone());
            }
        }
    }
    index.made = Some((context.clock(), kept));
    let index = Rc::new(index);
    INDEX.set(Rc::clone(&index));
    Ok(index)
}
