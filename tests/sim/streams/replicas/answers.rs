//! Whether each request has got an answer, and whether a refusal was true.

use super::plan::{Checked, Rule};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Answers {
    /// By number: the subjects of the requests without an answer, however late it is.
    open: BTreeMap<u64, String>,
    /// By number: the value of each publish without an answer.
    publishes: BTreeMap<u64, u64>,
    /// The values that a stream may have, although their publishers have no ack.
    may_be_stored: BTreeSet<u64>,
    /// The first answer that has told of a trouble of the cluster.
    trouble: Option<String>,
}

/// Whether an answer says that the outcome of its request is not known.
pub(super) fn is_unknown(answer: &Value) -> bool {
    let description = answer["error"]["description"].as_str();
    description.is_some_and(|text| text.contains("may still take effect"))
}

impl Answers {
    /// A request has left. Pulls are given up by their clients, and acks never get an error.
    pub(super) fn expect(&mut self, number: u64, subject: &str, value: Option<u64>) {
        if !subject.starts_with("$JS.ACK.") && !subject.contains(".MSG.NEXT.") {
            self.open.insert(number, subject.to_owned());
        }
        self.publishes.extend(value.map(|value| (number, value)));
    }

    /// An answer has come. A publish that was refused each time so far cannot be a duplicate.
    pub(super) fn hear(&mut self, number: u64, head: &str, answer: &Value) -> Checked {
        let error = &answer["error"];
        let has_no_responder = head.starts_with("NATS/1.0 503");
        if let Some(subject) = self.open.remove(&number)
            && (has_no_responder || error["code"].as_u64() >= Some(500))
            && !subject.contains(".MSG.DELETE.")
        {
            self.trouble
                .get_or_insert_with(|| format!("#{number} {subject}: {head:?} {error}"));
        }
        let Some(value) = self.publishes.remove(&number) else {
            return Ok(());
        };
        let is_refused = has_no_responder || error.is_object() && !is_unknown(answer);
        let was_refused = !self.may_be_stored.contains(&value)
            && !self.publishes.values().any(|other| *other == value);
        if !is_refused {
            self.may_be_stored.insert(value);
        }
        Rule::TrueRefusals.check(answer["duplicate"] != true || !was_refused, || {
            format!("value {value} was refused, and is stored")
        })
    }

    /// A storm begins. Earlier requests do not count.
    pub(super) fn begin(&mut self) {
        (self.open, self.trouble) = (BTreeMap::new(), None);
    }

    pub(super) fn are_missing(&self) -> bool {
        !self.open.is_empty()
    }

    pub(super) fn check_all_came(&self) -> Checked {
        Rule::Answered.check(self.open.is_empty(), || format!("{:?}", self.open))
    }

    pub(super) fn check_no_trouble(&self) -> Checked {
        Rule::SlowIsNotDead.check(self.trouble.is_none(), || format!("{:?}", self.trouble))
    }
}
