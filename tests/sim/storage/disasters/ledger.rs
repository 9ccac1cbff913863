//! What the cluster has confirmed to its clients, and the rules that compare it with the streams.

use super::{Disaster, Run};
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline::log::LossCause;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The last number that a message, a job or a consumer has got.
    last_number: u64,
    /// After a loss, several may have one sequence.
    messages: Vec<Acknowledged>,
    /// By id, the sequences of the jobs in `Q`.
    pub(super) jobs: BTreeMap<u64, u64>,
    /// The consumers of `S`, and whether the catalog has had time to copy each.
    durables: BTreeMap<String, bool>,
}

#[derive(Debug)]
struct Acknowledged {
    sequence: u64,
    subject: String,
}

const NO_MESSAGE: u64 = 10_037;
const NO_CONSUMER: u64 = 10_014;

impl Ledger {
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn add_message(&mut self, sequence: u64, subject: String) {
        self.messages.push(Acknowledged { sequence, subject });
    }

    pub(super) fn add_durable(&mut self, name: &str) {
        self.durables.insert(name.to_owned(), false);
    }

    pub(super) fn mark_catalogued(&mut self, name: &str) {
        self.durables.insert(name.to_owned(), true);
    }

    /// All stores were lost.
    pub(super) fn forget_streams(&mut self) {
        *self = Ledger {
            last_number: self.last_number,
            ..Ledger::default()
        };
    }
}

impl Run {
    pub(super) async fn check_at_rest(&self) -> Checked {
        let app = &self.app;
        app.sleep(Duration::from_secs(1)).await;
        app.await_quiet().await?;
        self.check_messages().await?;
        self.check_durables().await?;
        self.check_pulls().await?;
        app.await_quiet().await?;

        let mut outages = self.outages.borrow_mut();
        if outages.may_have_lost_majority(app.plan.replicas) {
            self.ledger.borrow_mut().jobs.clear();
        }
        outages.wiped.clear();
        Ok(())
    }

    /// Each acknowledged sequence holds its message, or lies in a reported loss.
    async fn check_messages(&self) -> Checked {
        let stored = self.read_subjects().await?;
        let led = self.await_leader("S").await?;
        let mut losses = led.info.state.losses.all().to_vec();
        if self.app.plan.mutant == Mutant::TrustSurvivor {
            losses.retain(|loss| loss.cause != LossCause::Uncommitted);
        }
        let has_cause = self.disaster == Disaster::LostStores;
        Rule::LossIsReported.check(losses.is_empty() || has_cause, || {
            format!("S reports a loss without a cause: {losses:?}")
        })?;

        for Acknowledged { sequence, subject } in &self.ledger.borrow().messages {
            let found = stored.get(sequence);
            if found == Some(subject) {
                continue;
            }
            self.app.count(match found {
                Some(_) => "reused sequences",
                None => "lost messages",
            });
            let is_reported = losses.iter().any(|loss| loss.sequences.contains(sequence));
            Rule::LossIsReported.check(is_reported, || {
                format!("S has {found:?} at {sequence}, not {subject}, and reports {losses:?}")
            })?;
        }
        Ok(())
    }

    /// By sequence, the subjects of the messages in `S`.
    async fn read_subjects(&self) -> Checked<BTreeMap<u64, String>> {
        let mut subjects = BTreeMap::new();
        let mut from = 1;
        loop {
            let body = json!({"seq": from, "next_by_subj": ">"});
            let answer = self.find("STREAM.MSG.GET.S", &body, NO_MESSAGE).await?;
            let message = &answer["message"];
            let Some(sequence) = message["seq"].as_u64() else {
                return Ok(subjects);
            };
            let subject = message["subject"].as_str().expect("a subject");
            subjects.insert(sequence, subject.to_owned());
            from = sequence + 1;
        }
    }

    /// A confirmed durable exists, unless both the stream and the catalog may have lost it.
    async fn check_durables(&self) -> Checked {
        let plan = &self.app.plan;
        let is_stream_whole = !self.outages.borrow().may_have_lost_majority(plan.replicas);
        let is_catalog_whole = !self.outages.borrow().may_have_lost_majority(plan.servers);

        let durables = self.ledger.borrow().durables.clone();
        for (name, is_catalogued) in durables {
            let call = format!("CONSUMER.INFO.S.{name}");
            let info = self.find(&call, &Value::Null, NO_CONSUMER).await?;
            if info["error"].is_null() {
                continue;
            }
            let must_exist = is_stream_whole || is_catalog_whole && is_catalogued;
            Rule::Changes.check(!must_exist, || format!("S.{name} is gone"))?;
            self.ledger.borrow_mut().durables.remove(&name);
        }
        Ok(())
    }

    /// All workers have left, so no pull may wait for the next job.
    async fn check_pulls(&self) -> Checked {
        let info = self.app.insist("CONSUMER.INFO.Q.C", &Value::Null).await?;
        let waiting = &info["num_waiting"];
        Rule::NothingStays.check(*waiting == 0, || {
            format!("Q.C keeps {waiting} pulls of clients that have left")
        })
    }

    /// Repeats a call until it succeeds, or has the error code `not_found`.
    async fn find(&self, call: &str, body: &Value, not_found: u64) -> Checked<Value> {
        let is_clear =
            |answer: &Value| answer["error"].is_null() || answer["error"]["err_code"] == not_found;
        self.app.call_until(call, body, is_clear).await
    }
}
