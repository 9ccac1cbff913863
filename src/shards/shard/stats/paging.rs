//! Derives the query for the next page from a query and its page. *Control path.*

use super::{StatsPage, StatsQuery};
use trunkline_base::limits::{MONITOR_CONSUMERS_PER_TURN, MONITOR_FAILURES_PER_PAGE};

impl StatsQuery {
    /// The query for the page that follows `page`, the response to this query. Returns `None` after
    /// the last page.
    pub fn next(mut self, page: &StatsPage) -> Option<StatsQuery> {
        use StatsPage as Page;
        use StatsQuery as Query;

        match (&mut self, page) {
            (Query::ConnectionTotals { from }, Page::ConnectionTotals { next, .. })
            | (Query::Accounts { from }, Page::Accounts { next, .. })
            | (Query::Connections { from, .. }, Page::Connections { next, .. })
            | (Query::Subjects { from, .. }, Page::Subjects { next, .. }) => *from = (*next)?,
            (Query::Closed { from }, Page::Closed { next, .. }) => *from = (*next)?,
            (Query::StreamTotals { from }, Page::StreamTotals { next, .. }) => *from = (*next)?,
            (Query::Edges { from, .. }, Page::Edges { next, .. }) => *from = next.clone()?,
            (Query::Streams { from, .. }, Page::Streams { next, .. })
            | (Query::Replicas { from }, Page::Replicas { next, .. }) => *from = next.clone()?,
            (Query::UnservedStreams { after }, Page::UnservedStreams { next, .. }) => {
                *after = next.clone()?;
            }
            (Query::ConsumersOfClient { after, .. }, Page::ConsumersOfClient { next, .. }) => {
                *after = next.clone()?;
            }
            (Query::AllConsumers { stream, after, .. }, Page::AllConsumers { next, .. }) => {
                [*stream, *after] = next.clone()?;
            }
            (Query::DeadLetterSubjects { from }, Page::DeadLetterSubjects(page)) => {
                *from = page.next.clone()?;
            }
            (
                Query::Subscriptions {
                    from, skip, take, ..
                },
                Page::Subscriptions {
                    matching,
                    records,
                    next,
                },
            ) => {
                *from = (*next)?;
                *skip = skip.saturating_sub(*matching);
                *take -= records.len();
            }

            // These pages have no cursor. Only a full one can be followed by another.
            (Query::Failures { after, .. }, Page::Failures(rows)) => {
                let (key, _) = rows.get(MONITOR_FAILURES_PER_PAGE - 1)?;
                *after = Some(Box::new(key.clone()));
            }
            (Query::Consumers { after, .. }, Page::Consumers(consumers)) => {
                let last = consumers.get(MONITOR_CONSUMERS_PER_TURN - 1)?;
                *after = last.name.as_str().into();
            }

            // The other queries have one page, except that the monitor decides how many pages of
            // NATS Streaming clients it needs.
            _ => return None,
        }
        Some(self)
    }
}
