//! Scenario options as users write them on the command line and in files. All are optional.
//!
//! Several sets of options can be applied to a [`Scenario`], and the last one wins. This module
//! only checks that a single set does not contradict itself.

use super::jetstream::{Ack, JetStream, Storage, Work};
use super::mqtt::{Session, Version};
use super::quantity::{Bytes, Count, Number, Parsed, Seconds};
use super::{Exchange, Length, Pick, Rate, ReadRate, Scenario, Sharing, Size, Slow, one_or_many};
use crate::thresholds::{ErrorBudget, Thresholds};
use serde::Deserialize;

/// In files, the names have hyphens instead of underscores.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, clap::Args)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct ScenarioOptions {
    #[arg(skip)]
    pub about: Option<String>,
    /// Run these scenarios at the same time, each as a load with its own result. The options for
    /// the duration, the warm-up, the prefixes and the replicas apply to all of them
    #[arg(long, value_name = "SCENARIOS", value_delimiter = ',', help_heading = LOAD)]
    pub loads: Option<Vec<String>>,
    /// Connections that publish, or that send requests
    #[arg(long, value_name = "COUNT", help_heading = LOAD)]
    pub publishers: Option<Parsed<Count>>,
    /// Connections that subscribe, or that answer requests
    #[arg(long, value_name = "COUNT", help_heading = LOAD)]
    pub subscribers: Option<Parsed<Count>>,
    /// Which subscribers receive a message: all of them, or only one, with the subjects
    /// partitioned among them [all, dealt]
    #[arg(long, value_name = "HOW", help_heading = LOAD, conflicts_with = "queue_groups")]
    pub sharing: Option<Parsed<Sharing>>,
    /// Number of queue groups; a message goes to one subscriber of each group
    #[arg(long, value_name = "COUNT", help_heading = LOAD)]
    pub queue_groups: Option<Parsed<Count>>,
    /// Add a slow subscriber that reads this many messages (5k) or payload bytes (20MiB) per
    /// second. Its fate is reported, but it counts neither in the latency nor as a loss
    #[arg(long, value_name = "RATE", help_heading = LOAD)]
    pub slow_rate: Option<Parsed<ReadRate>>,
    /// Number of slow subscribers [default: 1 with --slow-rate]
    #[arg(long, value_name = "COUNT", help_heading = LOAD)]
    pub slow_subscribers: Option<Parsed<Count>>,
    #[arg(skip)]
    pub request: Option<bool>,
    /// Maximum requests in flight per publisher (implies --request)
    #[arg(long, value_name = "COUNT", help_heading = LOAD)]
    pub in_flight: Option<Parsed<Count>>,
    /// Use streams [publish, fetch, consume, live, queue; for key-value buckets: put, get]
    #[arg(long, value_name = "WORK", help_heading = STREAMS, conflicts_with_all = ["in_flight", "queue_groups", "sharing"])]
    pub jetstream: Option<Parsed<Work>>,
    /// Storage type of the streams [file, memory]
    #[arg(long, value_name = "KIND", help_heading = STREAMS)]
    pub storage: Option<Parsed<Storage>>,
    /// Number of streams
    #[arg(long, value_name = "COUNT", help_heading = STREAMS)]
    pub streams: Option<Parsed<Count>>,
    /// Replicas per stream, 1 to 5; --start starts this many servers as a cluster
    #[arg(long, value_name = "COUNT", help_heading = STREAMS)]
    pub replicas: Option<Parsed<Count>>,
    /// Maximum unacknowledged messages in flight per publisher; also applies with --qos
    #[arg(long, value_name = "COUNT", help_heading = STREAMS)]
    pub window: Option<Parsed<Count>>,
    /// Messages in the streams before subscribers read them
    #[arg(long, value_name = "COUNT", help_heading = STREAMS)]
    pub stored: Option<Parsed<Count>>,
    /// Messages that a subscriber requests per batch
    #[arg(long, value_name = "COUNT", help_heading = STREAMS)]
    pub batch: Option<Parsed<Count>>,
    /// Whether subscribers acknowledge each message [none, explicit]
    #[arg(long, value_name = "HOW", help_heading = STREAMS)]
    pub ack: Option<Parsed<Ack>>,
    /// Partition each stream's subjects among this many filters; each consumer uses one
    #[arg(long, value_name = "COUNT", help_heading = STREAMS)]
    pub filters: Option<Parsed<Count>>,
    /// Share of messages with a Nats-Msg-Id header, 0 to 1; no two have the same id
    #[arg(long, value_name = "SHARE", help_heading = STREAMS)]
    pub message_ids: Option<Parsed<Number>>,
    /// Size limit of each stream, such as 10GiB; a full stream rejects messages [default: none,
    /// unless the account requires one]
    #[arg(long, value_name = "BYTES", help_heading = STREAMS)]
    pub max_bytes: Option<Parsed<Bytes>>,
    /// Quality of service of publishers and subscribers: 0, 1 or 2
    #[arg(long, value_name = "LEVEL", help_heading = MQTT)]
    pub qos: Option<u8>,
    /// Version of the protocol
    #[arg(long, value_name = "VERSION", help_heading = MQTT)]
    pub mqtt_version: Option<Version>,
    /// Whether sessions outlive their connections. Persistent ones stay on the server after the run
    #[arg(long, value_name = "KIND", help_heading = MQTT)]
    pub session: Option<Session>,
    /// Number of subjects, or of keys
    #[arg(long, value_name = "COUNT", help_heading = LOAD)]
    pub subjects: Option<Parsed<Count>>,
    /// Tokens of a subject after the prefix
    #[arg(long, value_name = "COUNT", help_heading = LOAD)]
    pub depth: Option<Parsed<Count>>,
    /// Prefix of all subjects, such as orders.eu, for users who may only use orders.eu.>
    #[arg(long, value_name = "SUBJECT", help_heading = LOAD)]
    pub prefix: Option<String>,
    /// Use this subject instead of generated ones; may be repeated. No other client may publish to
    /// it during the run
    #[arg(long, value_name = "SUBJECT", help_heading = LOAD, conflicts_with_all = ["subjects", "depth", "wildcards"])]
    #[serde(deserialize_with = "one_or_many::deserialize")]
    pub subject: Vec<String>,
    /// Prefix of the reply subjects [default: _INBOX]
    #[arg(long, value_name = "SUBJECT", help_heading = LOAD)]
    pub inbox_prefix: Option<String>,
    /// Share of subscriptions with wildcards, 0 to 1
    #[arg(long, value_name = "SHARE", help_heading = LOAD)]
    pub wildcards: Option<Parsed<Number>>,
    /// The order of subjects [in-turn, own, uniform, zipf:EXPONENT]
    #[arg(long, value_name = "HOW", help_heading = LOAD, conflicts_with_all = ["zipf", "uniform"])]
    pub pick: Option<Parsed<Pick>>,
    /// Few subjects get most messages; the same as --pick zipf:EXPONENT
    #[arg(long, value_name = "EXPONENT", help_heading = LOAD, conflicts_with = "uniform")]
    pub zipf: Option<Parsed<Number>>,
    /// Payload size in bytes: 128, 16KiB, 16..4096 (random), 16:0.9,4096:0.1 (weighted)
    #[arg(long, value_name = "BYTES", help_heading = LOAD)]
    pub size: Option<Parsed<Size>>,
    /// Share of messages with headers, 0 to 1: a trace id and a content type
    #[arg(long, value_name = "SHARE", help_heading = LOAD)]
    pub headers: Option<Parsed<Number>>,
    /// Share of messages with a reply subject that no client answers, 0 to 1
    #[arg(long, value_name = "SHARE", help_heading = LOAD)]
    pub reply_subjects: Option<Parsed<Number>>,
    /// Messages per second of all publishers together, or max
    #[arg(long, value_name = "RATE", help_heading = LOAD)]
    pub rate: Option<Parsed<Rate>>,
    /// Duration of the measurement: 10s, 500ms, 2m
    #[arg(long, value_name = "TIME", help_heading = LOAD, conflicts_with = "messages")]
    pub duration: Option<Parsed<Seconds>>,
    /// Number of measured messages, instead of a duration: 1M
    #[arg(long, value_name = "COUNT", help_heading = LOAD)]
    pub messages: Option<Parsed<Count>>,
    /// Duration of the load before the measurement
    #[arg(long, value_name = "TIME", help_heading = LOAD)]
    pub warm_up: Option<Parsed<Seconds>>,
    /// Subscriptions created and cancelled per second, on another connection
    #[arg(long, value_name = "RATE", help_heading = LOAD)]
    pub churn: Option<Parsed<Number>>,
    /// Additional idle connections
    #[arg(long, value_name = "COUNT", help_heading = LOAD)]
    pub idle: Option<Parsed<Count>>,
    #[arg(skip)]
    pub verify: Option<bool>,
    #[arg(skip)]
    pub latency: Option<bool>,
    // On the command line, only `run` and `merge` have these.
    #[arg(skip)]
    pub min_rate: Option<Parsed<Number>>,
    #[arg(skip)]
    pub max_p99: Option<Parsed<Seconds>>,
    #[arg(skip)]
    pub max_cpu: Option<Parsed<Seconds>>,
    #[arg(skip)]
    pub max_errors: Option<Parsed<ErrorBudget>>,
}

const LOAD: &str = "The load";
const STREAMS: &str = "JetStream";
const MQTT: &str = "MQTT";

impl ScenarioOptions {
    /// All keys allowed in files, for suggesting the closest one after a typo.
    pub(crate) const NAMES: [&str; 47] = [
        "about",
        "loads",
        "publishers",
        "subscribers",
        "sharing",
        "queue-groups",
        "slow-rate",
        "slow-subscribers",
        "request",
        "in-flight",
        "jetstream",
        "storage",
        "streams",
        "replicas",
        "window",
        "stored",
        "batch",
        "ack",
        "filters",
        "message-ids",
        "max-bytes",
        "qos",
        "mqtt-version",
        "session",
        "subjects",
        "depth",
        "prefix",
        "subject",
        "inbox-prefix",
        "wildcards",
        "pick",
        "zipf",
        "size",
        "headers",
        "reply-subjects",
        "rate",
        "duration",
        "messages",
        "warm-up",
        "churn",
        "idle",
        "verify",
        "latency",
        "min-rate",
        "max-p99",
        "max-cpu",
        "max-errors",
    ];

    /// The name of a [`Scenario`] field in files and on the command line, for error texts.
    pub(crate) fn option_name(field: &str) -> &str {
        match field {
            "in_flight" => "in-flight",
            "subjects.count" => "subjects",
            "subjects.depth" => "depth",
            "subjects.prefix" => "prefix",
            "subjects.name" => "subject",
            "subjects.inbox_prefix" => "inbox-prefix",
            "subjects.wildcard_share" => "wildcards",
            "subjects.pick.exponent" => "zipf",
            "size.weight" => "size",
            "header_share" => "headers",
            "id_share" => "message-ids",
            "reply_share" => "reply-subjects",
            "idle_connections" => "idle",
            "warm_up_s" => "warm-up",
            "churn_per_s" => "churn",
            "length" => "duration",
            other => other,
        }
    }

    /// Overwrites each field of `scenario` for which an option is set. The caller resolves
    /// `loads` first, because that needs the other scenarios of the file.
    pub fn apply(&self, scenario: &mut Scenario) -> Result<(), String> {
        self.check_conflicts()?;
        set(&mut scenario.about, self.about.clone());
        scenario.thresholds = self.thresholds()?.or(scenario.thresholds);
        if scenario.is_combined() {
            return self.apply_to_loads(scenario);
        }

        set_count(&mut scenario.publishers, "publishers", &self.publishers)?;
        set_count(&mut scenario.subscribers, "subscribers", &self.subscribers)?;
        set_count(&mut scenario.idle_connections, "idle", &self.idle)?;
        set(&mut scenario.size, parsed_value(&self.size));
        let share = |value| parsed_value(value).map(|Number(share)| share);
        set(&mut scenario.header_share, share(&self.headers));
        set(&mut scenario.reply_share, share(&self.reply_subjects));
        set(&mut scenario.rate, parsed_value(&self.rate));
        set(
            &mut scenario.churn_per_s,
            parsed_value(&self.churn).map(|Number(rate)| rate),
        );
        set(&mut scenario.verify, self.verify);
        set(&mut scenario.latency, self.latency);
        self.apply_sharing(scenario)?;
        self.apply_slow(scenario)?;
        self.apply_exchange(scenario)?;
        self.apply_mqtt(scenario)?;
        self.apply_jetstream(scenario)?;
        self.apply_subjects(scenario)?;
        self.apply_length(scenario);
        Ok(())
    }

    fn thresholds(&self) -> Result<Thresholds, String> {
        let positive = |name: &str, value: Option<f64>| match value {
            Some(value) if value <= 0.0 => Err(format!("`{name}` must be above 0")),
            other => Ok(other),
        };
        let nanos = |time| parsed_value(time).map(|Seconds(seconds)| seconds * 1e9);
        let min_per_s = parsed_value(&self.min_rate).map(|Number(rate)| rate);

        Ok(Thresholds {
            min_per_s: positive("min-rate", min_per_s)?,
            max_p99_ns: positive("max-p99", nanos(&self.max_p99))?,
            max_server_ns_per_message: positive("max-cpu", nanos(&self.max_cpu))?,
            max_errors: parsed_value(&self.max_errors),
        })
    }

    /// Applies the options that all loads of a combined scenario share, and rejects the others.
    fn apply_to_loads(&self, scenario: &mut Scenario) -> Result<(), String> {
        let shared = ScenarioOptions {
            prefix: self.prefix.clone(),
            inbox_prefix: self.inbox_prefix.clone(),
            verify: self.verify,
            latency: self.latency,
            mqtt_version: self.mqtt_version,
            ..ScenarioOptions::default()
        };
        let with_replicas = ScenarioOptions {
            replicas: self.replicas.clone(),
            ..shared.clone()
        };
        let allowed = ScenarioOptions {
            about: self.about.clone(),
            loads: self.loads.clone(),
            duration: self.duration.clone(),
            warm_up: self.warm_up.clone(),
            min_rate: self.min_rate.clone(),
            max_p99: self.max_p99.clone(),
            max_cpu: self.max_cpu.clone(),
            max_errors: self.max_errors.clone(),
            ..with_replicas.clone()
        };
        if *self != allowed {
            return Err(
                "a scenario with `loads` takes only `duration`, `warm-up`, `prefix`, `inbox-prefix`, \
                 `replicas`, `mqtt-version`, `verify`, `latency` and thresholds. Set other options \
                 in the scenario of each load"
                    .to_owned(),
            );
        }
        if self.replicas.is_some() && !scenario.has_streams() {
            return Err("`replicas` needs a load with streams".to_owned());
        }

        for load in &mut scenario.loads {
            if load.jetstream.is_some() {
                with_replicas.apply(load)?;
            } else {
                shared.apply(load)?;
            }
        }

        self.apply_length(scenario);
        scenario.synchronize_loads();
        Ok(())
    }

    fn check_conflicts(&self) -> Result<(), String> {
        // Each entry holds two mutually exclusive options: a name and whether it is set, twice.
        let conflicting_pairs = [
            (
                "sharing",
                self.sharing.is_some(),
                "queue-groups",
                self.queue_groups.is_some(),
            ),
            (
                "subject",
                !self.subject.is_empty(),
                "subjects",
                self.subjects.is_some(),
            ),
            ("pick", self.pick.is_some(), "zipf", self.zipf.is_some()),
            (
                "duration",
                self.duration.is_some(),
                "messages",
                self.messages.is_some(),
            ),
            (
                "jetstream",
                self.jetstream.is_some(),
                "request",
                self.request.is_some() || self.in_flight.is_some(),
            ),
            (
                "request = false",
                self.request == Some(false),
                "in-flight",
                self.in_flight.is_some(),
            ),
        ];
        match conflicting_pairs
            .iter()
            .find(|(_, first, _, second)| *first && *second)
        {
            None => Ok(()),
            Some((first, _, second, _)) => Err(format!(
                "`{first}` and `{second}` cannot both be given: leave one out"
            )),
        }
    }

    fn apply_sharing(&self, scenario: &mut Scenario) -> Result<(), String> {
        set(&mut scenario.sharing, parsed_value(&self.sharing));
        let mut groups = 0;
        set_count(&mut groups, "queue-groups", &self.queue_groups)?;
        if self.queue_groups.is_some() {
            scenario.sharing = Sharing::Groups(groups);
        }
        Ok(())
    }

    fn apply_slow(&self, scenario: &mut Scenario) -> Result<(), String> {
        if self.slow_subscribers == Some(Parsed(Count(0))) {
            scenario.slow = None;
            return Ok(());
        }

        if let Some(rate) = parsed_value(&self.slow_rate) {
            let subscribers = scenario.slow.map_or(1, |slow| slow.subscribers);
            scenario.slow = Some(Slow { subscribers, rate });
        }

        match &mut scenario.slow {
            Some(slow) => set_count(
                &mut slow.subscribers,
                "slow-subscribers",
                &self.slow_subscribers,
            ),
            None if self.slow_subscribers.is_some() => {
                Err("`slow-subscribers` needs `slow-rate`, such as 5k or 20MiB".to_owned())
            }
            None => Ok(()),
        }
    }

    fn apply_exchange(&self, scenario: &mut Scenario) -> Result<(), String> {
        let mut in_flight = match scenario.exchange {
            Exchange::Request { in_flight } => in_flight,
            Exchange::Publish => 1,
        };
        set_count(&mut in_flight, "in-flight", &self.in_flight)?;
        let was_request = matches!(scenario.exchange, Exchange::Request { .. });
        let is_request_implied = was_request || self.in_flight.is_some();
        let is_request = self.request.unwrap_or(is_request_implied);
        scenario.exchange = if is_request {
            Exchange::Request { in_flight }
        } else {
            Exchange::Publish
        };
        Ok(())
    }

    fn apply_mqtt(&self, scenario: &mut Scenario) -> Result<(), String> {
        if self.qos.is_some() || self.mqtt_version.is_some() || self.session.is_some() {
            scenario.mqtt.get_or_insert_default();
        }
        let Some(mqtt) = &mut scenario.mqtt else {
            return Ok(());
        };
        set(&mut mqtt.qos, self.qos);
        set(&mut mqtt.version, self.mqtt_version);
        set(&mut mqtt.session, self.session);
        set_count(&mut mqtt.window, "window", &self.window)
    }

    /// Applies the JetStream options. Unless set explicitly, publishers and subscribers exist only
    /// if the workload needs them.
    fn apply_jetstream(&self, scenario: &mut Scenario) -> Result<(), String> {
        if let Some(work) = parsed_value(&self.jetstream) {
            let current = scenario.jetstream.unwrap_or_default();
            scenario.jetstream = Some(JetStream { work, ..current });
            if self.publishers.is_none() {
                scenario.publishers = u32::from(!work.reads_prefilled());
            }
            if self.subscribers.is_none() {
                scenario.subscribers = u32::from(!work.is_request_reply());
            }
        }
        let Some(jetstream) = &mut scenario.jetstream else {
            let options = [
                ("storage", self.storage.is_some()),
                ("streams", self.streams.is_some()),
                ("replicas", self.replicas.is_some()),
                ("window", self.window.is_some() && scenario.mqtt.is_none()),
                ("stored", self.stored.is_some()),
                ("batch", self.batch.is_some()),
                ("ack", self.ack.is_some()),
                ("filters", self.filters.is_some()),
                ("message-ids", self.message_ids.is_some()),
                ("max-bytes", self.max_bytes.is_some()),
            ];
            return match options.iter().find(|(_, is_set)| *is_set) {
                Some((name, _)) => Err(format!("`{name}` needs `jetstream`, such as publish")),
                None => Ok(()),
            };
        };
        set(&mut jetstream.storage, parsed_value(&self.storage));
        set_count(&mut jetstream.streams, "streams", &self.streams)?;
        set_count(&mut jetstream.replicas, "replicas", &self.replicas)?;
        set_count(&mut jetstream.window, "window", &self.window)?;
        set_count(&mut jetstream.stored, "stored", &self.stored)?;
        set_count(&mut jetstream.batch, "batch", &self.batch)?;
        set(&mut jetstream.ack, parsed_value(&self.ack));
        set_count(&mut jetstream.filters, "filters", &self.filters)?;
        let id_share = parsed_value(&self.message_ids).map(|Number(share)| share);
        set(&mut jetstream.id_share, id_share);
        let max_bytes = parsed_value(&self.max_bytes).map(|Bytes(bytes)| bytes);
        set(&mut jetstream.max_bytes, max_bytes);
        scenario.exchange = jetstream.exchange();
        Ok(())
    }

    fn apply_subjects(&self, scenario: &mut Scenario) -> Result<(), String> {
        let subjects = &mut scenario.subjects;
        set_count(&mut subjects.count, "subjects", &self.subjects)?;
        set_count(&mut subjects.depth, "depth", &self.depth)?;
        set(&mut subjects.prefix, self.prefix.clone());
        if !self.subject.is_empty() {
            // A scenario with several generated subjects depends on their number, so it keeps that.
            if subjects.count == 1 || !subjects.names.is_empty() {
                subjects.count = u32::try_from(self.subject.len()).unwrap_or(u32::MAX);
            }
            subjects.names.clone_from(&self.subject);
        }
        set(&mut subjects.inbox_prefix, self.inbox_prefix.clone());
        set(
            &mut subjects.wildcard_share,
            parsed_value(&self.wildcards).map(|Number(share)| share),
        );
        set(&mut subjects.pick, parsed_value(&self.pick));
        if let Some(Parsed(Number(exponent))) = self.zipf {
            subjects.pick = Pick::Zipf { exponent };
        }
        Ok(())
    }

    fn apply_length(&self, scenario: &mut Scenario) {
        if let Some(Parsed(Seconds(seconds))) = self.warm_up {
            scenario.warm_up_s = seconds;
        }
        if let Some(Parsed(Seconds(seconds))) = self.duration {
            scenario.length = Length::Seconds(seconds);
        }
        if let Some(Parsed(Count(messages))) = self.messages {
            scenario.length = Length::Messages(messages);
        }
    }
}

fn parsed_value<T: Clone>(value: &Option<Parsed<T>>) -> Option<T> {
    value.as_ref().map(|Parsed(value)| value.clone())
}

fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

fn set_count(field: &mut u32, name: &str, value: &Option<Parsed<Count>>) -> Result<(), String> {
    if let Some(Parsed(Count(count))) = value {
        *field = u32::try_from(*count).map_err(|_| format!("{name}: {count} is too many"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(text: &str) -> ScenarioOptions {
        toml::from_str(text).expect(text)
    }

    fn applied(texts: &[&str]) -> Scenario {
        let mut scenario = Scenario::default();
        for text in texts {
            form(text).apply(&mut scenario).expect(text);
        }
        scenario
    }

    #[test]
    fn the_names_are_those_that_are_read() {
        let error = toml::from_str::<ScenarioOptions>("nonsense = 1").expect_err("no such name");
        let known: Vec<&str> = error.message().split('`').skip(3).step_by(2).collect();
        assert_eq!(known, ScenarioOptions::NAMES, "{error}");
    }

    #[test]
    fn an_empty_form_changes_nothing() {
        assert_eq!(applied(&["", ""]), Scenario::default());
    }

    #[test]
    fn numbers_are_read_bare_and_as_text() {
        let bare = applied(&["publishers = 4\nsize = 128\nrate = 1000\nduration = 2"]);
        let text = applied(&["publishers = '4'\nsize = '128B'\nrate = '1k'\nduration = '2s'"]);
        assert_eq!(bare, text);
        assert_eq!(bare.rate, Rate::PerSecond(1000.0));
    }

    #[test]
    fn the_later_form_wins() {
        let scenario = applied(&[
            "queue-groups = 1\nzipf = 1.1\nduration = '10s'\nin-flight = 64",
            "sharing = 'dealt'\npick = 'own'\nmessages = '1M'\nrequest = true",
        ]);
        assert_eq!(scenario.sharing, Sharing::Dealt);
        assert_eq!(scenario.subjects.pick, Pick::Own);
        assert_eq!(scenario.length, Length::Messages(1_000_000));
        assert_eq!(scenario.exchange, Exchange::Request { in_flight: 64 });
        let publishing = applied(&["in-flight = 64", "request = false"]);
        assert_eq!(publishing.exchange, Exchange::Publish);
    }

    #[test]
    fn contradicting_options_are_rejected() {
        for text in [
            "sharing = 'all'\nqueue-groups = 1",
            "subject = 'a'\nsubjects = 2",
            "pick = 'own'\nzipf = 1",
            "duration = '1s'\nmessages = 5",
            "request = false\nin-flight = 2",
            "jetstream = 'publish'\nin-flight = 2",
        ] {
            let mut scenario = Scenario::default();
            let error = form(text).apply(&mut scenario).expect_err(text);
            assert!(error.contains("cannot both be given"), "{error}");
        }
    }

    #[test]
    fn streams_answer_instead_of_subscribers() {
        let scenario = applied(&["jetstream = 'publish'\nwindow = '1k'", "storage = 'memory'"]);
        let expected = JetStream {
            storage: Storage::Memory,
            window: 1000,
            ..JetStream::default()
        };
        assert_eq!(scenario.jetstream, Some(expected));
        assert_eq!(scenario.exchange, Exchange::Request { in_flight: 1000 });
        assert_eq!(scenario.subscribers, 0);
        let error = form("window = 5").apply(&mut Scenario::default());
        assert!(error.is_err_and(|text| text.starts_with("`window` needs `jetstream`")));
    }

    #[test]
    fn named_subjects_are_one_or_a_list_in_files_and_records() {
        for (text, recorded) in [
            ("subject = 'a'", r#""name":"a""#),
            ("subject = ['a', 'b.c']", r#""name":["a","b.c"]"#),
        ] {
            let scenario = applied(&[text]);
            assert_eq!(scenario.check(), Ok(()));

            let json = serde_json::to_string(&scenario).unwrap();
            assert!(json.contains(recorded), "{json}");
            assert_eq!(serde_json::from_str::<Scenario>(&json).unwrap(), scenario);
        }

        assert!(toml::from_str::<ScenarioOptions>("subject = []").is_err());
        assert!(applied(&["subject = ['a', 'a']"]).check().is_err());
        let too_few = applied(&["subjects = 4", "subject = ['a', 'b']"]);
        assert!(too_few.check().is_err());
    }

    #[test]
    fn slow_subscribers_need_a_rate_and_one_way_messages() {
        let scenario = applied(&["slow-rate = 50\nslow-subscribers = 3", "slow-rate = '1KiB'"]);
        let expected = Slow {
            subscribers: 3,
            rate: ReadRate::BytesPerS(1024.0),
        };
        assert_eq!(scenario.slow, Some(expected));
        let removed = applied(&["slow-rate = 50", "slow-subscribers = 0"]);
        assert_eq!(removed.slow, None);

        let error = form("slow-subscribers = 2").apply(&mut Scenario::default());
        assert!(error.is_err_and(|text| text.contains("needs `slow-rate`")));
        for text in ["slow-rate = 0", "slow-rate = 5\nrequest = true"] {
            let error = applied(&[text]).check().expect_err(text);
            assert_eq!(error.field, "slow-rate");
        }
    }

    #[test]
    fn a_count_beyond_32_bits_is_rejected() {
        let error = form("publishers = '5G'").apply(&mut Scenario::default());
        assert_eq!(error, Err("publishers: 5000000000 is too many".to_owned()));
    }
}
