//! Validates a scenario. An error names the first invalid field.
//!
//! The limits of the machine and the server are checked when a run starts.

use super::jetstream::REPLICAS_MAX;
use super::quantity::Count;
use super::{Exchange, JetStream, Length, Pick, Rate, ReadRate, Scenario, Sharing, Size, Work};
use crate::stamp;
use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;

/// Why a scenario cannot be run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScenarioError {
    /// The field's name in a scenario file.
    pub field: &'static str,
    /// The rest of the sentence after the field's name.
    pub reason: String,
}

impl fmt::Display for ScenarioError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` {}", self.field, self.reason)
    }
}

impl Error for ScenarioError {}

impl Scenario {
    /// Checks that all numbers are in range and fit together.
    pub fn check(&self) -> Result<(), ScenarioError> {
        self.check_name()?;
        if self.is_combined() {
            self.check_rate_and_length()?;
            return self.check_loads();
        }

        let is_reading = |jetstream: &JetStream| jetstream.work.reads_prefilled();
        let min_publishers = u32::from(!self.jetstream.as_ref().is_some_and(is_reading));
        check_range(
            "publishers",
            self.publishers,
            min_publishers,
            PUBLISHERS_MAX,
        )?;
        check_range("subscribers", self.subscribers, 0, CONNECTIONS_MAX)?;
        check_range(
            "idle_connections",
            self.idle_connections,
            0,
            CONNECTIONS_MAX,
        )?;
        match &self.jetstream {
            Some(jetstream) => self.check_jetstream(jetstream)?,
            None => {
                self.check_sharing()?;
                self.check_exchange()?;
            }
        }
        self.check_mqtt()?;
        self.check_subjects()?;
        self.check_size()?;
        self.check_envelope("header_share", self.header_share)?;
        self.check_envelope("reply_share", self.reply_share)?;
        self.check_slow_subscribers()?;
        self.check_rate_and_length()?;
        self.check_memory_limits()
    }

    fn check_name(&self) -> Result<(), ScenarioError> {
        let is_word = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if self.name.chars().all(is_word) && self.name.starts_with(|c: char| c != '.') {
            Ok(())
        } else {
            invalid(
                "name",
                format!(
                    "is {:?}, but may only have letters, digits, `-`, `_` and `.`: it is used for file names",
                    self.name
                ),
            )
        }
    }

    fn check_mqtt(&self) -> Result<(), ScenarioError> {
        let Some(mqtt) = self.mqtt else {
            return Ok(());
        };
        if self.jetstream.is_some() {
            return invalid("jetstream", "does not work with the options of MQTT");
        }
        check_range("qos", u32::from(mqtt.qos), 0, 2)?;
        // MQTT has only this many packet ids.
        check_range("window", mqtt.window, 1, u16::MAX.into())
    }

    fn check_sharing(&self) -> Result<(), ScenarioError> {
        let Sharing::Groups(groups) = self.sharing else {
            return Ok(());
        };
        match groups {
            0 => invalid("sharing", "has 0 queue groups; use at least 1, or `all`"),
            _ if groups > self.subscribers => invalid(
                "sharing",
                format!(
                    "has {groups} queue groups, but only {} subscribers; each group needs one",
                    self.subscribers
                ),
            ),
            _ => Ok(()),
        }
    }

    fn check_exchange(&self) -> Result<(), ScenarioError> {
        let Exchange::Request { in_flight } = self.exchange else {
            return Ok(());
        };
        check_range("in_flight", in_flight, 1, IN_FLIGHT_MAX)?;
        if self.subscribers == 0 {
            return invalid(
                "subscribers",
                "is 0, but requests need a subscriber that answers",
            );
        }
        let responders = super::subjects::deliveries(self);
        match responders {
            1 => Ok(()),
            _ => invalid(
                "sharing",
                format!(
                    "lets {responders} subscribers answer each request; use `groups = 1` or `dealt`"
                ),
            ),
        }
    }

    fn check_jetstream(&self, jetstream: &JetStream) -> Result<(), ScenarioError> {
        check_range("streams", jetstream.streams, 1, STREAMS_MAX)?;
        check_range("replicas", jetstream.replicas, 1, REPLICAS_MAX.into())?;
        check_range("window", jetstream.window, 1, IN_FLIGHT_MAX)?;
        check_range("stored", jetstream.stored, 1, STORED_MAX)?;
        check_range("batch", jetstream.batch, 1, BATCH_MAX)?;
        check_range("filters", jetstream.filters, 0, FILTERS_MAX)?;
        check_float_range("id_share", jetstream.id_share, 0.0, 1.0)?;
        if self.exchange != jetstream.exchange() {
            return invalid("jetstream", "is incompatible with `exchange`");
        }
        self.check_roles(jetstream)?;
        self.check_filters(jetstream)?;
        if self.sharing != Sharing::All {
            return invalid("sharing", "does not apply to streams; remove it");
        }
        if self.subjects.count < jetstream.streams {
            return invalid(
                "streams",
                format!(
                    "is {}, but there are only {} `subjects`; each stream needs one",
                    jetstream.streams, self.subjects.count
                ),
            );
        }
        if self.subjects.wildcard_share > 0.0 {
            return invalid(
                "subjects.wildcard_share",
                "does not apply to streams; remove it",
            );
        }
        if jetstream.work.has_buckets() {
            self.check_keys(jetstream)
        } else {
            Ok(())
        }
    }

    fn check_filters(&self, jetstream: &JetStream) -> Result<(), ScenarioError> {
        let filters = jetstream.filters;
        let classes = jetstream.classes();
        let problem = match filters {
            0 => return Ok(()),
            _ if jetstream.work.is_request_reply() => {
                "this workload has no consumers; remove it".to_owned()
            }
            _ if !self.subjects.names.is_empty() => {
                "filters need generated subjects; use `subjects` instead of `subject`".to_owned()
            }
            _ if self.subjects.count < classes => format!(
                "there are only {} `subjects`; each filter of each stream needs one",
                self.subjects.count
            ),
            _ if !self.subscribers.is_multiple_of(classes) => format!(
                "there are {} `subscribers`; each filter of each stream needs the same number",
                self.subscribers
            ),
            _ => return Ok(()),
        };
        invalid("filters", format!("is {filters}, but {problem}"))
    }

    fn check_keys(&self, jetstream: &JetStream) -> Result<(), ScenarioError> {
        if jetstream.id_share > 0.0 {
            return invalid("id_share", "does not apply to keys; remove it");
        }
        if !self.subjects.names.is_empty() {
            return invalid("subjects.name", "does not apply to keys; use `subjects`");
        }
        if jetstream.work == Work::Get || self.publishers == 1 {
            return Ok(());
        }
        if self.subjects.count < self.publishers {
            return invalid(
                "subjects.count",
                format!(
                    "is {}, but each of the {} publishers needs a key of its own",
                    self.subjects.count, self.publishers
                ),
            );
        }
        match self.subjects.pick {
            Pick::Own | Pick::Uniform => Ok(()),
            Pick::InTurn | Pick::Zipf { .. } => invalid(
                "subjects.pick",
                "lets several publishers put the same key; use `uniform` or `own`, which give each its own keys",
            ),
        }
    }

    /// Checks that the JetStream workload has the publishers and subscribers that it needs, and no
    /// others.
    fn check_roles(&self, jetstream: &JetStream) -> Result<(), ScenarioError> {
        let streams = jetstream.streams;
        if jetstream.work.is_request_reply() {
            return match self.subscribers {
                0 => Ok(()),
                count => invalid(
                    "subscribers",
                    format!("is {count}, but the streams send the replies here; remove it"),
                ),
            };
        }
        if self.subscribers == 0 || !self.subscribers.is_multiple_of(streams) {
            return invalid(
                "subscribers",
                format!(
                    "is {}, but each of the `streams` ({streams}) needs the same number",
                    self.subscribers
                ),
            );
        }
        if !jetstream.work.reads_prefilled() {
            return Ok(());
        }
        if self.publishers > 0 {
            return invalid(
                "publishers",
                format!(
                    "is {}, but these messages are stored before the run; leave it out",
                    self.publishers
                ),
            );
        }
        match self.rate {
            Rate::Saturate => Ok(()),
            Rate::PerSecond(_) => invalid(
                "rate",
                "does not apply here: subscribers read as fast as they can; remove it",
            ),
        }
    }

    fn check_subjects(&self) -> Result<(), ScenarioError> {
        let subjects = &self.subjects;
        check_range("subjects.count", subjects.count, 1, SUBJECTS_MAX)?;
        check_range("subjects.depth", subjects.depth, 1, DEPTH_MAX)?;
        check_float_range("subjects.wildcard_share", subjects.wildcard_share, 0.0, 1.0)?;
        self.check_names()?;
        if subjects.wildcard_share > 0.0 && subjects.depth < 2 {
            return invalid(
                "subjects.wildcard_share",
                "needs subjects of at least two tokens (`depth`)",
            );
        }
        match subjects.pick {
            Pick::Zipf { exponent } => {
                check_float_range("subjects.pick.exponent", exponent, 0.01, 10.0)
            }
            Pick::InTurn | Pick::Own | Pick::Uniform => Ok(()),
        }
    }

    fn check_names(&self) -> Result<(), ScenarioError> {
        let subjects = &self.subjects;
        if !subjects.prefix.is_empty() {
            check_literal_subject("subjects.prefix", &subjects.prefix)?;
        }
        check_literal_subject("subjects.inbox_prefix", &subjects.inbox_prefix)?;
        if subjects.names.is_empty() {
            return Ok(());
        }

        let mut seen = BTreeSet::new();
        for name in &subjects.names {
            check_literal_subject("subjects.name", name)?;
            if name.parse::<Count>().is_ok() {
                return invalid(
                    "subjects.name",
                    format!(
                        "is {name:?}, which looks like a number; for a number of subjects, use `subjects`"
                    ),
                );
            }
            if !seen.insert(name) {
                return invalid("subjects.name", format!("has {name:?} twice"));
            }
        }

        let named = subjects.names.len();
        if named > NAMES_MAX {
            return invalid(
                "subjects.name",
                format!("names {named} subjects, but {NAMES_MAX} is the maximum; use `prefix`"),
            );
        }
        if subjects.count as usize != named || subjects.wildcard_share > 0.0 {
            return invalid(
                "subjects.name",
                format!(
                    "names {named}, but this scenario has {} `subjects`, or wildcards; use `prefix`",
                    subjects.count
                ),
            );
        }
        Ok(())
    }

    fn check_size(&self) -> Result<(), ScenarioError> {
        match &self.size {
            Size::Between(first, last) if first > last => {
                return invalid(
                    "size",
                    format!("goes from {first} to {last}; write the smaller number first"),
                );
            }
            Size::Mix(shares) => {
                for share in shares {
                    check_float_range("size.weight", share.weight, 0.0, 1e12)?;
                }
                if !shares.iter().any(|share| share.weight > 0.0) {
                    return invalid("size", "has no weight above 0");
                }
            }
            Size::Fixed(_) | Size::Between(..) => {}
        }
        check_range("size", self.size.max_bytes(), 0, PAYLOAD_BYTES_MAX)?;
        let min = self.size.min_bytes();
        let stamp_bytes = u32::try_from(stamp::LENGTH).unwrap_or(16);
        match (self.verify, self.latency) {
            (false, false) => Ok(()),
            _ if min >= stamp_bytes => Ok(()),
            (true, _) => invalid(
                "size",
                format!(
                    "has payloads of {min} bytes, but verification needs {stamp_bytes}; use longer ones, or turn `verify` and `latency` off"
                ),
            ),
            (false, true) => invalid(
                "size",
                format!(
                    "has payloads of {min} bytes, but latencies need {stamp_bytes}; use longer ones, or turn `latency` off"
                ),
            ),
        }
    }

    /// Checks the share of messages with headers or with unanswered reply subjects. Only one-way
    /// core NATS messages can have them.
    fn check_envelope(&self, field: &'static str, share: f64) -> Result<(), ScenarioError> {
        check_float_range(field, share, 0.0, 1.0)?;
        if share == 0.0 {
            return Ok(());
        }
        self.check_one_way(field)
    }

    fn check_slow_subscribers(&self) -> Result<(), ScenarioError> {
        let Some(slow) = self.slow else {
            return Ok(());
        };
        let (ReadRate::MessagesPerS(rate) | ReadRate::BytesPerS(rate)) = slow.rate;

        check_range(
            "slow-subscribers",
            slow.subscribers,
            1,
            SLOW_SUBSCRIBERS_MAX,
        )?;
        check_float_range("slow-rate", rate, 1e-3, 1e12)?;
        self.check_one_way("slow-rate")
    }

    /// Rejects the option `field` unless the load consists of one-way core NATS messages.
    fn check_one_way(&self, field: &'static str) -> Result<(), ScenarioError> {
        let exchange_kind = match self.exchange {
            _ if self.jetstream.is_some() => "streams",
            _ if self.mqtt.is_some() => "MQTT",
            Exchange::Request { .. } => "requests",
            Exchange::Publish => return Ok(()),
        };
        invalid(
            field,
            format!("is for one-way messages of NATS, not for {exchange_kind}; leave it out"),
        )
    }

    fn check_rate_and_length(&self) -> Result<(), ScenarioError> {
        if let Rate::PerSecond(rate) = self.rate {
            check_float_range("rate", rate, 1e-3, 1e9)?;
        }
        match self.length {
            Length::Seconds(seconds) => check_float_range("length", seconds, 1e-3, 86_400.0)?,
            Length::Messages(messages) if !(1..=MESSAGES_MAX).contains(&messages) => {
                return invalid(
                    "length",
                    format!("is {messages} messages; it can be 1 to {MESSAGES_MAX}"),
                );
            }
            Length::Messages(_) => {}
        }
        check_float_range("warm_up_s", self.warm_up_s, 0.0, 3600.0)?;
        check_float_range("churn_per_s", self.churn_per_s, 0.0, 1e6)
    }

    /// Rejects scenarios that need too much memory in the load generator.
    fn check_memory_limits(&self) -> Result<(), ScenarioError> {
        let publishers = u64::from(self.publishers);
        let subscribers = u64::from(self.subscribers);
        if self.verify && publishers * subscribers > TRACKS_MAX {
            return invalid(
                "verify",
                format!(
                    "must follow {publishers} publishers at each of {subscribers} subscribers, but \
                     {TRACKS_MAX} pairs is the maximum. Use fewer connections, or turn `verify` off"
                ),
            );
        }
        if self.jetstream.is_some() {
            return Ok(());
        }
        let subscribers_per_subject = match self.sharing {
            Sharing::Dealt => 1,
            Sharing::All | Sharing::Groups(_) => subscribers,
        };
        // This is an upper bound: wildcards reduce the number by an unknown amount. The limit is
        // waived if all subscriptions are wildcards.
        let subscriptions = u64::from(self.subjects.count) * subscribers_per_subject;
        if subscriptions > SUBSCRIPTIONS_MAX && self.subjects.wildcard_share < 1.0 {
            invalid(
                "subjects.count",
                format!(
                    "needs {subscriptions} subscriptions, but {SUBSCRIPTIONS_MAX} is the maximum. \
                     Use fewer subjects or subscribers, `dealt` sharing, or `wildcard_share = 1`"
                ),
            )
        } else {
            Ok(())
        }
    }
}

fn check_range(field: &'static str, value: u32, min: u32, max: u32) -> Result<(), ScenarioError> {
    if (min..=max).contains(&value) {
        Ok(())
    } else {
        invalid(field, format!("is {value}; it can be {min} to {max}"))
    }
}

/// Checks that `value` is in range. Also rejects NaN.
fn check_float_range(
    field: &'static str,
    value: f64,
    min: f64,
    max: f64,
) -> Result<(), ScenarioError> {
    if (min..=max).contains(&value) {
        Ok(())
    } else {
        invalid(field, format!("is {value}; it can be {min} to {max}"))
    }
}

/// Rejects wildcards and other characters that are special in any of the protocols.
fn check_literal_subject(field: &'static str, subject: &str) -> Result<(), ScenarioError> {
    let is_forbidden = |character: char| {
        character.is_whitespace() || character.is_control() || WILDCARD_CHARS.contains(character)
    };
    let is_plain = !subject.split('.').any(str::is_empty) && !subject.contains(is_forbidden);
    if !is_plain || subject.len() > SUBJECT_BYTES_MAX {
        return invalid(
            field,
            format!(
                "is {subject:?}; write words with single dots between them, such as orders.eu, without spaces and \
                 the characters {WILDCARD_CHARS} (at most {SUBJECT_BYTES_MAX} bytes)"
            ),
        );
    }
    Ok(())
}

pub(super) fn invalid(field: &'static str, reason: impl Into<String>) -> Result<(), ScenarioError> {
    Err(ScenarioError {
        field,
        reason: reason.into(),
    })
}

/// Maximum number of publishers. The stamp in each payload has 16 bits for the publisher's id.
const PUBLISHERS_MAX: u32 = 65_535;
const CONNECTIONS_MAX: u32 = 1_000_000;
const IN_FLIGHT_MAX: u32 = 100_000;
const STREAMS_MAX: u32 = 1000;
const FILTERS_MAX: u32 = 1000;
const STORED_MAX: u32 = 1_000_000_000;
const BATCH_MAX: u32 = 100_000;
const SUBJECTS_MAX: u32 = 10_000_000;
const DEPTH_MAX: u32 = 16;
/// Maximum number of named subjects. Before a run, each takes a request that looks for streams.
const NAMES_MAX: usize = 1000;
/// Maximum number of slow subscribers, which share one thread.
const SLOW_SUBSCRIBERS_MAX: u32 = 100;
/// Maximum length of a user-supplied subject. Well below the servers' control line limit.
const SUBJECT_BYTES_MAX: usize = 256;
/// Wildcards of NATS, MQTT and Redis.
const WILDCARD_CHARS: &str = "*>+#?[]\\";
/// The greatest `max_payload` of nats-server.
const PAYLOAD_BYTES_MAX: u32 = 64 << 20;
const MESSAGES_MAX: u64 = 1_000_000_000_000;
/// Maximum number of publisher and subscriber pairs to verify. Each takes 16 to 40 bytes.
const TRACKS_MAX: u64 = 1 << 26;
const SUBSCRIPTIONS_MAX: u64 = 20_000_000;

#[cfg(test)]
mod tests {
    use super::super::{Share, Subjects};
    use super::*;

    #[test]
    fn the_default_is_valid() {
        assert_eq!(Scenario::default().check(), Ok(()));
    }

    /// Changes one field of the default, and returns the field that the error names.
    fn blamed(change: impl FnOnce(&mut Scenario)) -> &'static str {
        let mut scenario = Scenario::default();
        change(&mut scenario);
        let error = scenario.check().expect_err("it is invalid");
        let text = error.to_string();
        assert!(
            text.starts_with(&format!("`{}` ", error.field)) && text.len() > 20,
            "{text}"
        );
        error.field
    }

    #[test]
    fn an_error_names_the_field() {
        assert_eq!(blamed(|s| s.name = "a/b".to_owned()), "name");
        assert_eq!(blamed(|s| s.name.clear()), "name");
        assert_eq!(blamed(|s| s.publishers = 0), "publishers");
        assert_eq!(blamed(|s| s.publishers = 65_536), "publishers");
        assert_eq!(blamed(|s| s.sharing = Sharing::Groups(2)), "sharing");
        assert_eq!(blamed(|s| s.sharing = Sharing::Groups(0)), "sharing");
        assert_eq!(blamed(|s| s.subjects.count = 0), "subjects.count");
        for wrong in [
            "a.",
            ".a",
            "a..b",
            "a b",
            "a.>",
            "a.*",
            "a\r",
            "a+b",
            &"a".repeat(257),
        ] {
            let blamed = |change: &dyn Fn(&mut Subjects)| blamed(|s| change(&mut s.subjects));
            let wrong = || wrong.to_owned();
            assert_eq!(blamed(&|s| s.prefix = wrong()), "subjects.prefix");
            assert_eq!(blamed(&|s| s.names = vec![wrong()]), "subjects.name");
            let field = blamed(&|s| s.inbox_prefix = wrong());
            assert_eq!(field, "subjects.inbox_prefix");
        }
        assert_eq!(
            blamed(|s| s.subjects.names = vec!["10k".to_owned()]),
            "subjects.name"
        );
        assert_eq!(
            blamed(|s| s.subjects.wildcard_share = f64::NAN),
            "subjects.wildcard_share"
        );
        assert_eq!(
            blamed(|s| s.subjects.pick = Pick::Zipf { exponent: 0.0 }),
            "subjects.pick.exponent"
        );
        assert_eq!(blamed(|s| s.size = Size::Fixed(15)), "size");
        assert_eq!(blamed(|s| s.size = Size::Between(30, 20)), "size");
        assert_eq!(blamed(|s| s.size = Size::Mix(Vec::new())), "size");
        let share = Share {
            bytes: 20,
            weight: -1.0,
        };
        assert_eq!(blamed(|s| s.size = Size::Mix(vec![share])), "size.weight");
        assert_eq!(blamed(|s| s.header_share = 30.0), "header_share");
        assert_eq!(blamed(|s| s.reply_share = f64::NAN), "reply_share");
        assert_eq!(blamed(|s| s.rate = Rate::PerSecond(0.0)), "rate");
        assert_eq!(
            blamed(|s| s.length = Length::Seconds(f64::INFINITY)),
            "length"
        );
        assert_eq!(blamed(|s| s.length = Length::Messages(0)), "length");
        assert_eq!(blamed(|s| s.warm_up_s = -1.0), "warm_up_s");
    }

    #[test]
    fn streams_need_subjects_and_no_subscribers() {
        let streams = |change: &dyn Fn(&mut Scenario)| {
            blamed(|s| {
                s.jetstream = Some(JetStream::default());
                s.subscribers = 0;
                s.exchange = Exchange::Request { in_flight: 1 };
                assert_eq!(s.check(), Ok(()));
                change(s);
            })
        };
        let several = JetStream {
            streams: 2,
            ..JetStream::default()
        };
        assert_eq!(streams(&|s| s.subscribers = 1), "subscribers");
        assert_eq!(streams(&|s| s.jetstream = Some(several)), "streams");
        assert_eq!(streams(&|s| s.exchange = Exchange::Publish), "jetstream");
        assert_eq!(streams(&|s| s.sharing = Sharing::Dealt), "sharing");
    }

    #[test]
    fn publishers_put_keys_of_their_own() {
        let putting = |change: &dyn Fn(&mut Scenario)| {
            blamed(|s| {
                s.jetstream = Some(JetStream {
                    work: Work::Put,
                    ..JetStream::default()
                });
                s.exchange = Exchange::Request { in_flight: 1 };
                s.subscribers = 0;
                s.publishers = 2;
                s.subjects.count = 2;
                s.subjects.pick = Pick::Uniform;
                assert_eq!(s.check(), Ok(()));
                change(s);
            })
        };
        assert_eq!(putting(&|s| s.subjects.count = 1), "subjects.count");
        assert_eq!(
            putting(&|s| s.subjects.pick = Pick::InTurn),
            "subjects.pick"
        );
        let name = |s: &mut Scenario| {
            s.subjects.names = vec!["a".to_owned()];
            s.subjects.count = 1;
        };
        assert_eq!(putting(&name), "subjects.name");
    }

    #[test]
    fn reading_streams_needs_subscribers_alone() {
        let reading = |change: &dyn Fn(&mut Scenario)| {
            blamed(|s| {
                s.jetstream = Some(JetStream {
                    work: Work::Consume,
                    ..JetStream::default()
                });
                s.publishers = 0;
                assert_eq!(s.check(), Ok(()));
                change(s);
            })
        };
        assert_eq!(reading(&|s| s.publishers = 1), "publishers");
        assert_eq!(reading(&|s| s.subscribers = 0), "subscribers");
        assert_eq!(reading(&|s| s.rate = Rate::PerSecond(5.0)), "rate");
    }

    #[test]
    fn filters_and_ids_need_work_that_uses_them() {
        let fine = JetStream {
            work: Work::Live,
            streams: 2,
            filters: 3,
            id_share: 1.0,
            ..JetStream::default()
        };
        let with = |jetstream: JetStream, subscribers, subjects| {
            let mut scenario = Scenario {
                jetstream: Some(jetstream),
                exchange: jetstream.exchange(),
                subscribers,
                ..Scenario::default()
            };
            scenario.subjects.count = subjects;
            scenario.check().map_err(|error| error.field)
        };
        assert_eq!(with(fine, 12, 6), Ok(()));
        assert_eq!(with(fine, 8, 6), Err("filters"));
        assert_eq!(with(fine, 12, 5), Err("filters"));
        let work = Work::Publish;
        let id_share = 2.0;
        assert_eq!(with(JetStream { work, ..fine }, 0, 6), Err("filters"));
        assert_eq!(with(JetStream { id_share, ..fine }, 12, 6), Err("id_share"));
        let work = Work::Put;
        let filters = 0;
        assert_eq!(
            with(
                JetStream {
                    work,
                    filters,
                    ..fine
                },
                0,
                6
            ),
            Err("id_share")
        );
    }

    #[test]
    fn contradicting_fields_are_rejected() {
        let request = Exchange::Request { in_flight: 1 };
        assert_eq!(
            blamed(|s| (s.exchange, s.subscribers) = (request, 0)),
            "subscribers"
        );
        assert_eq!(
            blamed(|s| (s.exchange, s.subscribers) = (request, 2)),
            "sharing"
        );
        assert_eq!(
            blamed(|s| s.exchange = Exchange::Request { in_flight: 0 }),
            "in_flight"
        );
        let flat = Subjects {
            depth: 1,
            wildcard_share: 0.5,
            ..Subjects::default()
        };
        assert_eq!(blamed(|s| s.subjects = flat), "subjects.wildcard_share");
        let several = Subjects {
            names: vec!["a".to_owned()],
            count: 2,
            ..Subjects::default()
        };
        assert_eq!(blamed(|s| s.subjects = several), "subjects.name");
        assert_eq!(
            blamed(|s| (s.publishers, s.subscribers) = (60_000, 60_000)),
            "verify"
        );
        assert_eq!(
            blamed(|s| (s.subjects.count, s.subscribers) = (1_000_000, 100)),
            "subjects.count"
        );
    }

    #[test]
    fn short_payloads_are_fine_when_nothing_is_checked() {
        let scenario = Scenario {
            size: Size::Fixed(0),
            verify: false,
            latency: false,
            ..Scenario::default()
        };
        assert_eq!(scenario.check(), Ok(()));
    }
}
