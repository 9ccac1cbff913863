//! A combined scenario: several loads that run at the same time against one server.
//!
//! Each load is an ordinary scenario with its own clients and subjects. The combined scenario sets
//! the duration and the warm-up of all of them, and its other fields only summarize the loads.

use super::check::{ScenarioError, invalid};
use super::file::describe_error;
use super::{Length, Rate, Scenario, Size};
use std::collections::BTreeMap;
use std::slice;

/// Maximum number of loads. Each has at least two threads.
const LOADS_MAX: usize = 64;

impl Scenario {
    pub fn is_combined(&self) -> bool {
        !self.loads.is_empty()
    }

    /// The loads of a combined scenario. Any other scenario is its own only load.
    pub fn all_loads(&self) -> &[Scenario] {
        if self.is_combined() {
            &self.loads
        } else {
            slice::from_ref(self)
        }
    }

    /// Whether any load uses streams.
    pub fn has_streams(&self) -> bool {
        self.all_loads().iter().any(|load| load.jetstream.is_some())
    }

    /// Gives the loads this scenario's duration and warm-up, and sums them up in its other fields.
    pub(crate) fn synchronize_loads(&mut self) {
        for load in &mut self.loads {
            load.length = self.length;
            load.warm_up_s = self.warm_up_s;
        }

        let loads = || self.loads.iter();
        self.publishers = loads().fold(0, |sum, load| sum.saturating_add(load.publishers));
        self.subscribers = loads().fold(0, |sum, load| sum.saturating_add(load.subscribers));
        self.verify = loads().all(|load| load.verify);
        self.latency = loads().all(|load| load.latency);

        let min_bytes = loads().map(|load| load.size.min_bytes()).min();
        let max_bytes = loads().map(|load| load.size.max_bytes()).max();
        self.size = Size::Between(min_bytes.unwrap_or(0), max_bytes.unwrap_or(0));

        let total_per_s: Option<f64> = loads()
            .map(|load| match load.rate {
                Rate::PerSecond(rate) => Some(rate),
                Rate::Saturate => None,
            })
            .sum();
        self.rate = total_per_s.map_or(Rate::Saturate, Rate::PerSecond);
    }

    /// Checks each load, and that the loads can run together.
    pub(super) fn check_loads(&self) -> Result<(), ScenarioError> {
        let count = self.loads.len();
        if !(2..=LOADS_MAX).contains(&count) {
            return invalid(
                "loads",
                format!("needs 2 to {LOADS_MAX} scenarios, but has {count}"),
            );
        }
        if matches!(self.length, Length::Messages(_)) {
            return invalid("loads", "need a `duration` instead of `messages`");
        }

        for (index, load) in self.loads.iter().enumerate() {
            let is_repeated = self.loads[..index]
                .iter()
                .any(|earlier| earlier.name == load.name);
            if is_repeated {
                return invalid("loads", format!("has `{}` twice", load.name));
            }
            check_load(load)?;
        }

        self.check_distinct_subjects()
    }

    /// Rejects a named subject that two loads use. Their subscribers would get each other's
    /// messages, which would fail the verification.
    fn check_distinct_subjects(&self) -> Result<(), ScenarioError> {
        let mut owners = BTreeMap::new();
        for load in &self.loads {
            for subject in &load.subjects.names {
                if let Some(owner) = owners.insert(subject, &load.name) {
                    return invalid(
                        "loads",
                        format!(
                            "has `{owner}` and `{}`, which both use the subject {subject}; give each its own",
                            load.name
                        ),
                    );
                }
            }
        }
        Ok(())
    }
}

fn check_load(load: &Scenario) -> Result<(), ScenarioError> {
    let name = &load.name;
    if load.is_combined() {
        return invalid(
            "loads",
            format!("has `{name}`, which has loads itself; name those instead"),
        );
    }

    let reads_prefilled = load
        .jetstream
        .is_some_and(|jetstream| jetstream.work.reads_prefilled());
    if reads_prefilled {
        return invalid(
            "loads",
            format!(
                "has `{name}`, which ends when it has read its stored messages, and not with the \
                 other loads; use `jetstream = \"live\"`"
            ),
        );
    }

    load.check().or_else(|error| {
        let reason = describe_error(&error);
        invalid("loads", format!("has `{name}`, whose {reason}"))
    })
}

#[cfg(test)]
mod tests {
    use crate::scenario::file::ScenarioFile;
    use crate::scenario::{Length, Rate};

    const LOADS: &str = "
        [scenario.feed]
        rate = '200k'
        subscribers = 2
        duration = '1h'
        subject = 'prices'
        [scenario.orders]
        jetstream = 'publish'
        rate = 200
        [scenario.flood]
        subject = ['news', 'prices']
        [scenario.reader]
        jetstream = 'consume'
        [scenario.pair]
        loads = ['feed', 'orders']
    ";

    fn parse(table: &str) -> Result<ScenarioFile, String> {
        let text = format!("[scenario.shop]\n{table}\n{LOADS}");
        ScenarioFile::parse("shop.toml", &text).map_err(|error| error.to_string())
    }

    #[test]
    fn the_shared_options_reach_each_load() {
        let table = "loads = ['orders', 'feed']\nduration = '2s'\nprefix = 'test'\nreplicas = 3";
        let file = parse(table).unwrap();
        let shop = file.named("shop").unwrap();

        let names: Vec<&str> = shop.loads.iter().map(|load| &*load.name).collect();
        assert_eq!(names, ["orders", "feed"]);
        for load in &shop.loads {
            assert_eq!(load.length, Length::Seconds(2.0));
            assert_eq!(load.subjects.prefix, "test");
        }
        assert_eq!(shop.replicas(), 3);
        assert_eq!(shop.rate, Rate::PerSecond(200_200.0));
        assert_eq!((shop.publishers, shop.subscribers), (2, 2));
    }

    #[test]
    fn loads_that_cannot_run_together_are_rejected() {
        for (table, expected) in [
            ("loads = []", "2:1: `loads` is empty"),
            ("loads = ['feed']", "2:1: `loads` needs 2 to 64 scenarios"),
            ("loads = ['feed', 'feed']", "has `feed` twice"),
            ("loads = ['feed', 'order']", "Did you mean `orders`?"),
            ("loads = ['feed', 'pair']", "`pair`, which has loads itself"),
            ("loads = ['feed', 'shop']", "`shop`, which has loads itself"),
            ("loads = ['feed', 'reader']", "`reader`, which ends when"),
            ("loads = ['feed', 'flood']", "both use the subject prices"),
            ("loads = ['feed', 'orders']\nrate = 5", "takes only"),
            ("loads = ['feed', 'orders']\nmessages = 5", "takes only"),
            ("loads = ['feed', 'flood']\nreplicas = 3", "with streams"),
            (
                "loads = ['feed', 'orders']\nprefix = 'a.>'",
                "has `feed`, whose `prefix` is",
            ),
        ] {
            let error = parse(table).expect_err(table);
            assert!(error.contains(expected), "{table}: {error}");
        }
    }
}
