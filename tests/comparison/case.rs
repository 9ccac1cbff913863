//! A value that differs between the servers, and the questions that the table of intended
//! differences asks about it.

use crate::generate::CONSUMERS;
use crate::observation::Observation;
use crate::script::Step;
use crate::side::header_lines;

/// The places of Trunkline and nats-server in arrays.
pub(crate) const OURS: usize = 0;
pub(crate) const THEIRS: usize = 1;

pub(crate) struct Case<'a> {
    /// The script up to the current step.
    pub(crate) steps: &'a [Step],
    /// The name of the value.
    pub(crate) name: &'a str,
    /// The current step with its values.
    pub(crate) resolved: &'a Step,
    /// What the servers showed before each step.
    pub(crate) history: &'a [[Observation; 2]],
    pub(crate) now: &'a [Observation; 2],
}

fn numbers(seen: &[Observation; 2], name: &str) -> [i64; 2] {
    seen.each_ref()
        .map(|side| side.get(name).parse().unwrap_or(0))
}

impl Case<'_> {
    pub(crate) fn before(&self) -> &[Observation; 2] {
        self.history.last().expect("a step has begun")
    }

    /// Whether this held after any step, the current one too.
    pub(crate) fn ever(&self, holds: impl Fn(&[Observation; 2]) -> bool) -> bool {
        self.history.iter().chain([self.now]).any(holds)
    }

    pub(crate) fn step_has(&self, text: &str) -> bool {
        self.resolved.to_string().contains(text)
    }

    /// The bytes of headers and payload, if the step publishes one message.
    pub(crate) fn published_bytes(&self) -> Option<i64> {
        let step = self.resolved;
        let size = step.words.get(2).filter(|_| self.verb() == "pub")?;
        let lines = header_lines(&step.fields);
        let frame = if lines.is_empty() {
            ""
        } else {
            "NATS/1.0\r\n\r\n"
        };
        let headers: usize = lines.iter().map(|line| line.len() + "\r\n".len()).sum();
        i64::try_from(frame.len() + headers + size.parse::<usize>().ok()?).ok()
    }

    /// Whether the answer says that the stream knows the id of the message.
    pub(crate) fn duplicates(&self) -> [bool; 2] {
        self.now.each_ref().map(|side| {
            side.get("answer.duplicate") == "true" || side.get("answer.error.err_code") == "10201"
        })
    }

    /// Whether the step is a purge, or a rollup, which nats-server does as a purge.
    pub(crate) fn is_purge(&self) -> bool {
        self.verb() == "purge" || self.step_has("Nats-Rollup")
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.steps[0].fields.contains_key("replicas")
    }

    pub(crate) fn is_restart(&self) -> bool {
        ["restart", "kill"].contains(&self.verb())
    }

    /// Whether a consumer has ever waited for a sequence above the next one of the stream.
    pub(crate) fn a_consumer_was_ahead(&self) -> bool {
        self.ever(|seen| {
            let position = |name| numbers(seen, &format!("{name}.delivered.stream_seq"))[OURS];
            let last = numbers(seen, "stream.state.last_seq")[OURS];
            CONSUMERS.into_iter().any(|name| position(name) > last)
        })
    }

    pub(crate) fn verb(&self) -> &str {
        self.resolved.verb()
    }

    /// Whether the value is one of these fields.
    pub(crate) fn is(&self, fields: &[&str]) -> bool {
        let mut starts = fields
            .iter()
            .filter_map(|field| self.name.strip_suffix(field));
        starts.any(|start| start.ends_with('.'))
    }

    /// A number in the state of the stream.
    pub(crate) fn stream(&self, field: &str) -> [i64; 2] {
        numbers(self.now, &format!("stream.state.{field}"))
    }

    /// Whether the stream limits its messages or its bytes.
    pub(crate) fn has_total_limit(&self) -> bool {
        let limits = ["stream.config.max_msgs", "stream.config.max_bytes"];
        limits.iter().any(|name| numbers(self.now, name)[OURS] > 0)
    }

    /// Whether a step up to now contains this text.
    pub(crate) fn script_has(&self, text: &str) -> bool {
        self.steps
            .iter()
            .any(|step| step.to_string().contains(text))
    }

    /// Whether the value is about the stream, and nats-server has more messages in it.
    pub(crate) fn they_keep_more(&self) -> bool {
        let [ours, theirs] = self.stream("messages");
        self.name.starts_with("stream.state") && theirs > ours
    }

    pub(crate) fn we_keep_more(&self) -> bool {
        let [ours, theirs] = self.stream("messages");
        self.name.starts_with("stream.state") && ours > theirs
    }

    /// Whether a sequence that the stream has given has no message now.
    pub(crate) fn stream_has_lost_messages(&self) -> bool {
        let first = numbers(self.now, "stream.config.first_seq")[OURS].max(1);
        self.stream("messages")[OURS] < self.stream("last_seq")[OURS] + 1 - first
    }

    /// Whether the current step has removed a message.
    pub(crate) fn step_removes(&self) -> bool {
        let gone = |seen| {
            numbers(seen, "stream.state.last_seq")[OURS]
                - numbers(seen, "stream.state.messages")[OURS]
        };
        gone(self.now) > gone(self.before())
    }

    /// The name of the consumer that the value belongs to. Other values have no such fields as
    /// the following functions look for.
    fn owner(&self) -> &str {
        self.name.split('.').next().unwrap_or_default()
    }

    /// The name of a value of the consumer.
    pub(crate) fn field(&self, field: &str) -> String {
        format!("{}.{field}", self.owner())
    }

    /// A number in the state of the consumer.
    pub(crate) fn consumer(&self, field: &str) -> [i64; 2] {
        numbers(self.now, &self.field(field))
    }

    pub(crate) fn consumer_text(&self, field: &str) -> [&str; 2] {
        self.now.each_ref().map(|side| side.get(&self.field(field)))
    }

    pub(crate) fn we_have_more(&self, field: &str) -> bool {
        self.consumer(field)[OURS] > self.consumer(field)[THEIRS]
    }

    pub(crate) fn they_have_more(&self, field: &str) -> bool {
        self.consumer(field)[OURS] < self.consumer(field)[THEIRS]
    }

    /// Whether the consumer's leader is on another server than the client.
    pub(crate) fn is_remote(&self) -> [bool; 2] {
        self.now
            .each_ref()
            .map(|side| side.remote.contains(self.owner()))
    }

    /// Whether the consumer has ever been at its `max_ack_pending`.
    pub(crate) fn was_full(&self) -> bool {
        self.ever(|seen| {
            let of = |field| numbers(seen, &self.field(field))[OURS];
            (1..=of("num_ack_pending")).contains(&of("config.max_ack_pending"))
        })
    }

    pub(crate) fn has_new_filter(&self) -> bool {
        let mut fields = self
            .steps_of_consumer("change")
            .flat_map(|step| step.fields.keys());
        fields.any(|field| field.starts_with("filter"))
    }

    /// A field of the consumer's configuration.
    pub(crate) fn setting(&self, field: &str) -> &str {
        self.now[OURS].get(&format!("{}.config.{field}", self.owner()))
    }

    pub(crate) fn is_filtered(&self) -> bool {
        !self.setting("filter_subject").is_empty() || !self.setting("filter_subjects").is_empty()
    }

    /// The steps with this verb since the consumer was created.
    pub(crate) fn steps_of_consumer(&self, verb: &str) -> impl Iterator<Item = &Step> {
        let is_own = |step: &&Step| step.words.get(1).is_some_and(|name| name == self.owner());
        let own = self.steps.iter().rev().filter(is_own);
        own.take_while(|step| step.verb() != "consumer")
            .filter(move |step| step.verb() == verb)
    }

    /// Whether nats-server holds back messages that it counts as pending, and Trunkline delivers.
    pub(crate) fn has_stalled(&self) -> bool {
        let [ours, theirs] = self.consumer("delivered.consumer_seq");
        ours > theirs && self.consumer("num_pending")[THEIRS] > 0
    }
}
