//! The table of loads. A load runs in rounds, in which each sending client sends `depth` messages.

use std::time::Duration;

const SMALL_BYTES: usize = 128;
const LARGE_BYTES: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Load {
    pub name: &'static str,
    pub(super) kind: Kind,
    /// The clients that receive, or that send requests.
    pub(super) clients: u16,
    pub(super) depth: u32,
    pub(super) payload_bytes: usize,
    /// Whether the clients connect with `echo: false`.
    pub(super) no_echo: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Pairs,
    /// Pairs whose publishers are on one server, and whose subscribers are on another.
    Route,
    Requests,
    RequestsWithNewInbox,
    FanOut,
    AckingConsumers,
    Watchers,
    Gets,
    ConsumerInfo,
    ConsumerChurn,
    Fetch,
    Subscriptions(Shape),
    WaitingPublishers,
}

/// The form of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Literal,
    Wildcard,
    Queue,
}

/// How the rounds of a load follow each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    /// Several rounds are in flight, or each round is a backlog.
    Saturating,
    /// Each client waits for every reply.
    Waiting,
    /// One round at a time, with a pause after each.
    Paced,
    /// A fixed number of rounds, because each one uses more memory.
    Counted,
}

pub const LOADS: [Load; 19] = [
    Load::new("pairs", Kind::Pairs, 256, 16),
    Load::new("pairs-no-echo", Kind::Pairs, 256, 16).without_echo(),
    Load::new("requests", Kind::Requests, 256, 8),
    Load::new("requests-new-inbox", Kind::RequestsWithNewInbox, 256, 8),
    Load::new("fan-out", Kind::FanOut, 1000, 1),
    Load::new("fan-out-no-echo", Kind::FanOut, 1000, 1).without_echo(),
    Load::new("consumers", Kind::AckingConsumers, 100, 64),
    Load::new("watchers", Kind::Watchers, 200, 64),
    Load::new("watchers-16k", Kind::Watchers, 50, 4).large(),
    Load::new("gets", Kind::Gets, 64, 16),
    Load::new("gets-16k", Kind::Gets, 64, 4).large(),
    Load::new("route", Kind::Route, 256, 16),
    Load::new("consumer-info", Kind::ConsumerInfo, 64, 4),
    Load::new("consumer-churn", Kind::ConsumerChurn, 64, 2),
    Load::new("fetch", Kind::Fetch, 1, 1),
    Load::subscriptions("subs-literal", Shape::Literal),
    Load::subscriptions("subs-wildcard", Shape::Wildcard),
    Load::subscriptions("subs-queue", Shape::Queue),
    Load::new("waiting-publishers", Kind::WaitingPublishers, 64, 32),
];

impl Load {
    const fn new(name: &'static str, kind: Kind, clients: u16, depth: u32) -> Load {
        Load {
            name,
            kind,
            clients,
            depth,
            payload_bytes: SMALL_BYTES,
            no_echo: false,
        }
    }

    const fn subscriptions(name: &'static str, shape: Shape) -> Load {
        Load::new(name, Kind::Subscriptions(shape), 20, 500)
    }

    const fn without_echo(self) -> Load {
        Load {
            no_echo: true,
            ..self
        }
    }

    const fn large(self) -> Load {
        Load {
            payload_bytes: LARGE_BYTES,
            ..self
        }
    }

    /// Returns the load with this name.
    ///
    /// # Errors
    /// If there is none. The error lists all names.
    pub fn named(name: &str) -> Result<Load, String> {
        let found = LOADS.into_iter().find(|load| load.name == name);
        found.ok_or_else(|| {
            let names = LOADS.map(|load| load.name).join(", ");
            format!("--shards has no load `{name}`; choose from: {names}")
        })
    }

    pub(super) fn operations_per_round(&self) -> u64 {
        u64::from(self.clients) * u64::from(self.depth)
    }

    pub(super) fn pace(&self) -> Pace {
        match self.kind {
            Kind::ConsumerChurn | Kind::WaitingPublishers => Pace::Waiting,
            Kind::Fetch => Pace::Paced,
            Kind::Subscriptions(_) => Pace::Counted,
            _ => Pace::Saturating,
        }
    }

    /// The default length of the measurement. It is short at saturation, because a server that is
    /// often stopped seems idle to its balancer, which starts to merge shards after a second.
    pub(super) fn duration(&self) -> Duration {
        if self.pace() == Pace::Saturating {
            Duration::from_millis(400)
        } else {
            Duration::from_secs(1)
        }
    }
}
