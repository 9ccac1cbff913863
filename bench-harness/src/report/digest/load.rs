//! A scenario as text: short for a table, and as a list of parameters.

use super::Case;
use crate::report::quantity::{bytes, count, pluralize, rate, seconds};
use crate::scenario::{Exchange, JetStream, Length, Pick, Rate, ReadRate, Scenario, Sharing, Size};

impl Case<'_> {
    /// Returns a title such as `fan-out-8 at 200 k/s`. It includes the rate, because a comparison
    /// may run one scenario at several rates.
    pub(in crate::report) fn title(&self) -> String {
        format!("{} at {}", self.scenario.name, self.rate())
    }

    /// `saturation`, or the messages per second of all publishers.
    pub(in crate::report) fn rate(&self) -> String {
        match self.scenario.rate {
            Rate::Saturate => "saturation".to_owned(),
            Rate::PerSecond(per_s) => rate(per_s),
        }
    }

    /// Returns the publishers, subscribers and payload size in short form, such as `1 → 8, 128 B`.
    pub(in crate::report) fn summary(&self) -> String {
        let scenario = self.scenario;
        if scenario.is_combined() {
            return "all loads together".to_owned();
        }

        let mut text = format!(
            "{} → {}, {}",
            count(scenario.publishers.into()),
            count(scenario.subscribers.into()),
            size(&scenario.size)
        );
        match (scenario.exchange, &scenario.jetstream) {
            (_, Some(jetstream)) => {
                text.push_str(&format!(", stored ({})", storage(jetstream)));
            }
            (Exchange::Request { .. }, None) => text.push_str(", requests"),
            (Exchange::Publish, None) => {}
        }
        if let Some(mqtt) = scenario.mqtt {
            text.push_str(&format!(", {mqtt}"));
        }
        if let Some(slow) = scenario.slow {
            text.push_str(&format!(", {} slow", slow.subscribers));
        }
        if scenario.idle_connections > 0 {
            text.push_str(&format!(
                ", {} idle",
                count(scenario.idle_connections.into())
            ));
        }
        text
    }

    /// All parameters, as names and values.
    pub(in crate::report) fn parameters(&self) -> Vec<(&'static str, String)> {
        let scenario = self.scenario;
        if scenario.is_combined() {
            let names: Vec<&str> = scenario.loads.iter().map(|load| &*load.name).collect();
            return vec![("Loads", names.join(", ")), ("Duration", length(scenario))];
        }

        let mut list = vec![
            ("Publishers", count(scenario.publishers.into())),
            ("Subscribers", subscribers(scenario)),
            ("Messages", messages(scenario)),
            ("Subjects", subjects(scenario)),
            ("Payload", size(&scenario.size)),
            ("Rate", self.rate()),
            ("Duration", length(scenario)),
        ];
        if let Some(mqtt) = scenario.mqtt {
            list.push(("Protocol", mqtt.to_string()));
        }
        for (name, share) in [
            ("Headers", scenario.header_share),
            ("Reply subjects", scenario.reply_share),
            ("Message ids", scenario.id_share()),
        ] {
            if share > 0.0 {
                list.push((
                    name,
                    format!("{} % of messages", (share * 1e4).round() / 100.0),
                ));
            }
        }
        if let Some(filters @ 1..) = scenario.jetstream.map(|jetstream| jetstream.filters) {
            list.push(("Filters per stream", count(filters.into())));
        }
        if let Some(slow) = scenario.slow {
            let read_rate = match slow.rate {
                ReadRate::MessagesPerS(per_s) => rate(per_s),
                ReadRate::BytesPerS(per_s) => format!("{}/s", bytes(per_s)),
            };
            let text = format!("{}, reading {read_rate}", slow.subscribers);
            list.push(("Slow subscribers", text));
        }
        if scenario.churn_per_s > 0.0 {
            list.push(("Subscription changes", rate(scenario.churn_per_s)));
        }
        if scenario.idle_connections > 0 {
            list.push(("Idle connections", count(scenario.idle_connections.into())));
        }
        let verification = if scenario.verify {
            "count, order and checksum"
        } else {
            "count only"
        };
        list.push(("Verified", verification.to_owned()));
        list
    }
}

/// `file`, or `file, 3 replicas`.
fn storage(jetstream: &JetStream) -> String {
    match jetstream.replicas {
        1 => jetstream.storage.name().to_owned(),
        replicas => format!("{}, {replicas} replicas", jetstream.storage.name()),
    }
}

fn subscribers(scenario: &Scenario) -> String {
    let number = count(scenario.subscribers.into());
    match scenario.sharing {
        _ if scenario.subscribers == 0 => number,
        Sharing::All => format!("{number}, each gets all messages"),
        Sharing::Dealt => format!("{number}, each has its own subjects"),
        Sharing::Groups(groups) => {
            format!("{number} in {}", pluralize(groups as usize, "queue group"))
        }
    }
}

fn messages(scenario: &Scenario) -> String {
    if let Some(jetstream) = &scenario.jetstream {
        let streams = format!(
            "{} ({})",
            pluralize(jetstream.streams as usize, "stream"),
            storage(jetstream)
        );
        return if jetstream.work.reads_prefilled() {
            format!(
                "{} read from {streams}, {} at a time",
                count(jetstream.stored.into()),
                count(jetstream.batch.into())
            )
        } else {
            format!(
                "stored in {streams}, {} at a time per publisher",
                count(jetstream.window.into())
            )
        };
    }
    match scenario.exchange {
        Exchange::Publish => "published".to_owned(),
        Exchange::Request { in_flight } => {
            format!(
                "requests, {} at a time per publisher",
                count(in_flight.into())
            )
        }
    }
}

fn subjects(scenario: &Scenario) -> String {
    let subjects = &scenario.subjects;
    let pick = match subjects.pick {
        Pick::InTurn => "in turn".to_owned(),
        Pick::Own => "one per publisher".to_owned(),
        Pick::Uniform => "at random".to_owned(),
        Pick::Zipf { exponent } => format!("at random (Zipf {exponent})"),
    };
    let mut text = if subjects.names.is_empty() {
        let tokens = pluralize(subjects.depth as usize, "token");
        format!("{} with {tokens}", count(subjects.count.into()))
    } else {
        subjects.names.join(", ")
    };
    if subjects.count > 1 {
        text.push_str(&format!(", {pick}"));
    }
    if subjects.wildcard_share > 0.0 {
        let percent = (subjects.wildcard_share * 100.0).round();
        text.push_str(&format!(", {percent} % of subscriptions with wildcards"));
    }
    text
}

fn size(size: &Size) -> String {
    match size {
        Size::Fixed(fixed) => bytes(f64::from(*fixed)),
        Size::Between(min, max) => {
            format!("{}–{}", bytes(f64::from(*min)), bytes(f64::from(*max)))
        }
        Size::Mix(shares) => match shares.iter().map(|share| share.bytes).max() {
            Some(max) => format!("mix up to {}", bytes(f64::from(max))),
            None => "empty mix".to_owned(),
        },
    }
}

fn length(scenario: &Scenario) -> String {
    let length = match scenario.length {
        Length::Seconds(length) => seconds(length),
        Length::Messages(messages) => format!("{} messages", count(messages)),
    };
    format!("{length} after {} of warm-up", seconds(scenario.warm_up_s))
}
