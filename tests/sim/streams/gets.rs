//! Requests for single messages. They find their way through the index, which may be on a disk that
//! is slow or fails. An answer may be an error, but it never passes over a message that is there.

use super::client::Request;
use super::ledger::Ledger;
use super::mutant::Mutant;
use super::plan::SUBJECTS;
use super::rules::{Checked, Rule, broken};
use super::world::World;
use std::collections::BTreeMap;
use trunkline::base::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Get {
    At(u64),
    LastOf(u32),
    NextOf { subject: u32, from: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Got {
    Message(u64),
    Nothing,
    Error,
}

impl Get {
    pub(super) fn any(ledger: &Ledger, rng: &mut Rng) -> Get {
        let last = u32::try_from(ledger.last_seen()).expect("a short run");
        let (from, subject) = (u64::from(rng.below(last + 1)) + 1, rng.below(SUBJECTS));
        match rng.below(3) {
            0 => Get::At(from),
            1 => Get::LastOf(subject),
            _ => Get::NextOf { subject, from },
        }
    }

    pub(super) fn body(self) -> String {
        match self {
            Get::At(sequence) => format!(r#"{{"seq":{sequence}}}"#),
            Get::LastOf(subject) => format!(r#"{{"last_by_subj":"s.{subject}"}}"#),
            Get::NextOf { subject, from } => {
                format!(r#"{{"seq":{from},"next_by_subj":"s.{subject}"}}"#)
            }
        }
    }

    fn matches(self, sequence: u64, subject_there: u32) -> bool {
        match self {
            Get::At(at) => sequence == at,
            Get::LastOf(subject) => subject == subject_there,
            Get::NextOf { subject, from } => subject == subject_there && sequence >= from,
        }
    }

    /// The answer of a stream that has these messages.
    pub(super) fn among(self, messages: &BTreeMap<u64, usize>, ledger: &Ledger) -> Got {
        let mut matching = messages.iter().filter(|(sequence, number)| {
            self.matches(**sequence, ledger.messages[**number].subject)
        });
        let found = match self {
            Get::LastOf(_) => matching.next_back(),
            _ => matching.next(),
        };
        found.map_or(Got::Nothing, |(sequence, _)| Got::Message(*sequence))
    }
}

impl Ledger {
    /// Reads the answer to a direct get.
    pub(super) fn got(&mut self, headers: &str, payload: &[u8]) -> Checked<Got> {
        if let Some(status) = headers.strip_prefix("NATS/1.0 ") {
            return Ok(if status.starts_with("404") {
                Got::Nothing
            } else {
                Got::Error
            });
        }
        let sequence = header(headers, "Nats-Sequence").parse().unwrap_or(0);
        self.read(sequence, header(headers, "Nats-Subject"), payload)?;
        Ok(Got::Message(sequence))
    }

    /// Checks the answer to a request of the step `asked`, while other clients go on.
    fn check_get(&self, get: Get, asked: u64, got: Got) -> Checked {
        let subject = |sequence: u64| self.messages[self.seen[&sequence].message].subject;
        let passed_over = match (got, get) {
            (Got::Error, _) if self.plan.failures > 0 => return Ok(()),
            (Got::Error, _) => {
                return broken(Rule::Found, format!("{get:?} fails on a sound disk"));
            }
            (Got::Message(found), _) if !get.matches(found, subject(found)) => {
                return broken(Rule::Found, format!("{get:?} finds {found}"));
            }
            (Got::Message(found), Get::LastOf(_)) => found + 1..u64::MAX,
            (Got::Message(found), _) => 0..found,
            (Got::Nothing, _) => 0..u64::MAX,
        };
        // Each message that no client has seen may be stored by now.
        let last = self.last_seen() + self.messages.len().saturating_sub(self.seen.len()) as u64;
        for (sequence, seen) in self.seen.range(passed_over) {
            let was_there = seen.step < asked && get.matches(*sequence, subject(*sequence));
            if was_there && !self.may_be_gone(*sequence, last) {
                return broken(Rule::Found, format!("{get:?} gets {got:?}, not {sequence}"));
            }
        }
        Ok(())
    }
}

impl World {
    pub(super) fn get(&mut self, client: usize) {
        let get = Get::any(&self.ledger, &mut self.rngs.workload);
        let asked = self.ledger.step;
        self.ask(
            client,
            "DIRECT.GET.S",
            &get.body(),
            Request::Get { get, asked },
        );
    }

    pub(super) fn take_get(
        &mut self,
        get: Get,
        asked: u64,
        headers: &str,
        payload: &[u8],
    ) -> Checked {
        let got = match self.ledger.got(headers, payload)? {
            Got::Message(1) if self.mutant == Mutant::IndexAsAbsence => Got::Nothing,
            got => got,
        };
        match self.ledger.is_damaged {
            true => Ok(()),
            false => self.ledger.check_get(get, asked, got),
        }
    }
}

/// The value of a header. Empty if there is none.
pub(super) fn header<'a>(headers: &'a str, name: &str) -> &'a str {
    let value = |line: &'a str| line.strip_prefix(name)?.strip_prefix(": ");
    headers.lines().find_map(value).unwrap_or("")
}
