//! Parses the query of a cluster-wide list, and merges the servers' parts (each server's first
//! rows) into one page. No I/O.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::cold::SortCold;
use trunkline_base::subject::{Pattern, intersection, matches};
use trunkline_monitor::alerts::rules::Alert;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::Rejection;

const LIMIT_DEFAULT: usize = 50;
const LIMIT_MAX: usize = 1000;
/// Maximum of `offset + limit`. It is bounded because each server sends all its rows up to the end
/// of the page.
const ROWS_MAX: usize = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListKind {
    Alerts,
    Silences,
    Failures,
    History,
    Servers,
    Links,
    /// The links between two servers, aggregated into one row.
    Pairs,
    Streams,
    /// The streams that mirror or source one stream.
    Copies,
    /// The consumers of one stream, aggregated into one row.
    Flow,
    Stores,
    Consumers,
    /// The consumers that deliver to a client with the subscriptions in `inboxes`.
    ConsumersOfClient,
    /// The subjects that have dead letters.
    DeadLetters,
    Connections,
    /// The connections that have subscribed to one of `inboxes`.
    ClientsOfConsumer,
    Accounts,
}

/// The lists, each with its sort orders. The first order is the default.
const LISTS: &[(&str, ListKind, &[&str])] = &[
    ("troubles", ListKind::Alerts, &["trouble"]),
    ("silences", ListKind::Silences, &["name"]),
    ("failures", ListKind::Failures, &["count", "last"]),
    ("history", ListKind::History, &["time"]),
    ("servers", ListKind::Servers, &["name"]),
    (
        "links",
        ListKind::Links,
        &["name", "pending", "in_msgs", "out_msgs", "dropped"],
    ),
    ("pairs", ListKind::Pairs, &["trouble"]),
    ("streams", ListKind::Streams, STREAM_SORTS),
    ("copies", ListKind::Copies, &["trouble"]),
    ("flow", ListKind::Flow, &["name"]),
    ("stores", ListKind::Stores, STREAM_SORTS),
    ("consumers", ListKind::Consumers, CONSUMER_SORTS),
    (
        "consumers_of_client",
        ListKind::ConsumersOfClient,
        CONSUMER_SORTS,
    ),
    ("letters", ListKind::DeadLetters, &["messages"]),
    ("connections", ListKind::Connections, CONNECTION_SORTS),
    (
        "clients_of_consumer",
        ListKind::ClientsOfConsumer,
        CONNECTION_SORTS,
    ),
    (
        "accounts",
        ListKind::Accounts,
        &[
            "connections",
            "name",
            "subscriptions",
            "in_msgs",
            "out_msgs",
            "slow_consumers",
            "streams",
            "bytes",
        ],
    ),
];
const CONSUMER_SORTS: &[&str] = &[
    "trouble",
    "name",
    "pending",
    "ack_pending",
    "redelivered",
    "waiting",
];
const CONNECTION_SORTS: &[&str] = &[
    "pending",
    "cid",
    "subs",
    "msgs_from",
    "msgs_to",
    "bytes_from",
    "bytes_to",
    "rtt",
    "idle",
];
const STREAM_SORTS: &[&str] = &[
    "trouble",
    "name",
    "messages",
    "bytes",
    "full",
    "rate",
    "consumers",
    "lag",
];

#[derive(Debug)]
pub(super) struct ListQuery {
    pub(super) list: ListKind,
    pub(super) sort: &'static str,
    pub(super) is_reversed: bool,
    /// The search term, in lowercase.
    search: String,
    /// The search term, if it is a valid subject pattern.
    subject: Option<SearchedSubject>,
    offset: usize,
    limit: usize,
}

#[derive(Debug)]
struct SearchedSubject {
    /// In its original case.
    text: String,
    is_literal: bool,
}

/// The sort key of a row: a number, then a unique name. Rows sort in ascending order.
pub(super) type SortKey = (u64, String);

/// One server's contribution to a list: its first rows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Part {
    /// The total number of matching rows on that server.
    pub(super) total: usize,
    pub(super) rows: Vec<(SortKey, Value)>,
    /// The age of the data, in seconds.
    pub(super) age: u64,
}

impl Part {
    /// Removes the rows of other accounts.
    pub(super) fn retain_account(&mut self, account: &str) {
        let before = self.rows.len();
        self.rows.retain(|(_, row)| row["account"] == account);
        if self.rows.len() < before {
            self.total = self.rows.len();
        }
    }
}

/// Maps a value to a sort key that puts large values first.
pub(super) fn largest_first(value: u64) -> u64 {
    u64::MAX - value
}

impl ListQuery {
    pub(super) fn parse(query: &Query) -> Result<ListQuery, Rejection> {
        let invalid = |parameter: &str, choices: &[&str]| {
            Rejection::BadRequest(format!("{parameter} must be one of {}", choices.join(", ")))
        };
        let found = LISTS.iter().find(|(name, ..)| *name == query.text("of"));
        let names = || LISTS.iter().map(|(name, ..)| *name).collect::<Vec<_>>();
        let (_, list, sorts) = found.ok_or_else(|| invalid("of", &names()))?;
        // An empty `sort` parameter matches the first order, which is the default.
        let sort = sorts
            .iter()
            .find(|sort| [**sort, ""].contains(&query.text("sort")));

        let number =
            |name| Ok::<_, Rejection>(usize::try_from(query.unsigned(name)?).unwrap_or(usize::MAX));
        let limit = Some(number("limit")?).filter(|limit| *limit > 0);
        let offset = number("offset")?;
        let limit = limit.unwrap_or(LIMIT_DEFAULT).min(LIMIT_MAX);
        if offset > ROWS_MAX - limit {
            return Err(Rejection::BadRequest(format!(
                "a list ends after {ROWS_MAX} rows: search, or sort the other way"
            )));
        }

        let search = query.text("search").trim();
        Ok(ListQuery {
            list: *list,
            sort: sort.ok_or_else(|| invalid("sort", sorts))?,
            is_reversed: query.boolean("reverse")?,
            search: search.to_lowercase(),
            subject: Pattern::new(search.as_bytes()).map(|pattern| SearchedSubject {
                text: search.to_owned(),
                is_literal: pattern.is_literal(),
            }),
            offset,
            limit,
        })
    }

    /// The number of rows that each part must supply.
    pub(super) fn rows_needed(&self) -> usize {
        self.offset + self.limit
    }

    /// Whether each word of the search occurs in `text`, which must be lowercase.
    pub(super) fn matches_search(&self, text: &str) -> bool {
        let mut words = self.search.split_whitespace();
        words.all(|word| text.contains(word))
    }

    /// Like `matches_search`, for a row that also shows an alert.
    pub(super) fn matches_with_alert(&self, text: &str, alert: Option<&Alert>) -> bool {
        if self.matches_search(text) {
            return true;
        }
        alert.is_some_and(|alert| {
            let level = if alert.is_silenced() {
                json!("silenced")
            } else {
                json!(alert.level)
            };
            self.matches_search(&format!("{text} {level} {}", alert.text).to_lowercase())
        })
    }

    /// Whether the search term is a subject that a stream with these `subjects` would store.
    pub(super) fn matches_subject<'a>(
        &self,
        mut subjects: impl Iterator<Item = &'a String>,
    ) -> bool {
        let Some(search) = &self.subject else {
            return false;
        };
        let text = search.text.as_bytes();
        if search.is_literal {
            subjects.any(|subject| matches(subject.as_bytes(), text))
        } else {
            subjects.any(|subject| intersection(subject.as_bytes(), text).is_some())
        }
    }

    /// Builds a part from the first rows in the requested order. Each item holds the sort key's
    /// number, the sort key's name, and the row.
    pub(super) fn build_part<'a, T>(
        &self,
        rows: impl Iterator<Item = (u64, &'a str, T)>,
        to_json: impl Fn(T) -> Value,
    ) -> Part {
        let mut rows: Vec<_> = rows.collect();
        let total = rows.len();
        let compare = |left: &(u64, &str, T), right: &(u64, &str, T)| {
            self.apply_direction((left.0, left.1).cmp(&(right.0, right.1)))
        };

        if total > self.rows_needed() {
            rows.select_nth_unstable_by(self.rows_needed(), compare);
            rows.truncate(self.rows_needed());
        }
        let rows = rows
            .into_iter()
            .map(|(sort_value, name, row)| ((sort_value, name.to_owned()), to_json(row)));
        Part {
            total,
            rows: rows.collect(),
            age: 0,
        }
    }

    /// Merges the parts into the requested page. `unresponsive` is the number of servers that did
    /// not respond.
    pub(super) fn merge(&self, parts: impl Iterator<Item = Part>, unresponsive: usize) -> Value {
        let mut rows = Vec::new();
        let mut total = 0_usize;
        let mut age = 0;
        for part in parts {
            total = total.saturating_add(part.total);
            age = age.max(part.age);
            rows.extend(part.rows);
        }

        let received_count = rows.len();
        if self.list == ListKind::Accounts {
            rows = self.sum_rows_by_name(rows);
        }

        rows.sort_cold_by(|(left, _), (right, _)| self.apply_direction(left.cmp(right)));
        // Several servers may report the same alert.
        rows.dedup_by(|(key, row), (previous_key, previous)| {
            // Of two equal alerts, keep the one with a `reached` field. It is a replica's own
            // report of its progress, which is preferred to its leader's report.
            if key == previous_key && row.get("reached").is_some() {
                std::mem::swap(row, previous);
            }
            key == previous_key
        });
        if self.list == ListKind::Alerts {
            // Duplicates may also differ in their sort keys: in their level, or in their rank among
            // similar alerts.
            let mut names = BTreeSet::new();
            rows.retain(|((_, name), _)| names.insert(name.clone()));
        }

        // Do not count the rows that were merged or removed as duplicates.
        let total = total.saturating_sub(received_count - rows.len());
        let page = rows.into_iter().skip(self.offset).take(self.limit);
        let rows: Vec<Value> = page.map(|(_, row)| row).collect();
        json!({"total": total, "offset": self.offset, "limit": self.limit, "age": age, "silent": unresponsive, "rows": rows})
    }

    /// Combines rows with the same name by summing their numeric fields.
    fn sum_rows_by_name(&self, rows: Vec<(SortKey, Value)>) -> Vec<(SortKey, Value)> {
        let mut sums: BTreeMap<String, Value> = BTreeMap::new();
        for ((_, name), row) in rows {
            let Some(Value::Object(sum)) = sums.get_mut(&name) else {
                sums.insert(name, row);
                continue;
            };
            for (field, value) in sum {
                if let Some((left, right)) = value.as_u64().zip(row[field].as_u64()) {
                    *value = left.saturating_add(right).into();
                }
            }
        }

        let sort_value = |row: &Value| row[self.sort].as_u64().map_or(0, largest_first);
        sums.into_iter()
            .map(|(name, row)| ((sort_value(&row), name), row))
            .collect()
    }

    fn apply_direction(&self, order: std::cmp::Ordering) -> std::cmp::Ordering {
        if self.is_reversed {
            order.reverse()
        } else {
            order
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(query: &str, servers: &[&[(u64, &'static str)]]) -> Value {
        let search = ListQuery::parse(&Query::parse(query)).expect("a valid query");
        let part = |rows: &&[(u64, &'static str)]| {
            let rows = rows
                .iter()
                .map(|(count, name)| (largest_first(*count), *name, (*count, *name)));
            search.build_part(
                rows,
                |(count, name)| json!({"name": name, "connections": count}),
            )
        };
        search.merge(servers.iter().map(part), 0)
    }

    fn names(page: &Value) -> String {
        let rows = page["rows"].as_array().expect("rows");
        rows.iter().filter_map(|row| row["name"].as_str()).collect()
    }

    #[test]
    fn a_page_has_the_rows_of_all_servers_in_one_order() {
        let servers: [&[_]; 2] = [
            &[(1, "a"), (5, "e"), (3, "c"), (7, "g")],
            &[(6, "f"), (2, "b"), (4, "d")],
        ];
        let second = page("of=streams&offset=1&limit=2", &servers);
        assert_eq!(
            (names(&second), &second["total"]),
            ("fe".to_owned(), &json!(7))
        );
        assert_eq!(
            names(&page("of=streams&limit=3&reverse=1", &servers)),
            "abc"
        );
    }

    #[test]
    fn an_account_is_one_row_with_the_sums_of_the_servers() {
        let page = page("of=accounts", &[&[(3, "a"), (2, "b")], &[(2, "b")]]);
        assert_eq!((names(&page), &page["total"]), ("ba".to_owned(), &json!(2)));
        assert_eq!(page["rows"][0]["connections"], 4);
    }

    #[test]
    fn a_search_finds_the_stream_that_takes_a_subject() {
        let subjects = ["billing".to_owned(), "orders.>".to_owned()];
        for (search, is_found) in [
            ("orders.new.7", true),
            ("*.new", true),
            ("order.new", false),
            ("Orders.new", false),
            ("orders..", false),
        ] {
            let query = Query::parse(&format!("of=streams&search={search}"));
            let wanted = ListQuery::parse(&query).expect("a valid query");
            assert_eq!(
                wanted.matches_subject(subjects.iter()),
                is_found,
                "{search}"
            );
        }
    }

    #[test]
    fn wrong_arguments_are_named() {
        for (query, cause) in [
            ("of=x", "of must"),
            ("of=streams&sort=x", "sort must"),
            ("of=streams&offset=20000", "ends after"),
        ] {
            let rejection = ListQuery::parse(&Query::parse(query)).expect_err("it is wrong");
            assert!(
                matches!(rejection, Rejection::BadRequest(text) if text.contains(cause)),
                "{query}"
            );
        }
    }
}
