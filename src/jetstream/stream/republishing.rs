//! Moves a dead letter back into the stream that it came from. *Control path.*
//!
//! That stream does the work, with ordinary API requests to the stream that has the letter. It
//! checks that letters may be deleted there, gets the letter, stores its message, and deletes the
//! letter once that is committed. So a failure at any step loses nothing.
//!
//! The stream records the letter together with its message, until the deletion is confirmed. A
//! retry after a failure in the last step therefore only deletes.

use super::core::{Core, LetterId};
use super::intake::Intake;
use super::replies::outcome_unknown;
use super::{
    OutboundMessage, Publication, Quota, Request, Stream, StreamEffect, StreamSubscription,
};
use crate::api::{self, RepublishRequest, RepublishResponse};
use crate::config::{StreamConfig, overlap};
use crate::consumer::Moment;
use crate::errors::{self, ApiError};
use crate::json::Base64Bytes;
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use trunkline_base::budget::cost;
use trunkline_base::subject::{Pattern, Subject};
use trunkline_log::{Log, Position, Sequence};
use trunkline_protocols::protocol::headers;

/// Maximum number of letters that one stream moves at a time. Each may hold a message.
const MOVES_MAX: usize = 16;
/// How long the other stream has for each response. That covers an election.
const RESPONSE_TIMEOUT_NS: u64 = 10_000_000_000;

/// The letters that a stream is moving.
#[derive(Debug, Default)]
pub(super) struct Republishing {
    /// The prefix of the reply subjects, which end with the number of a move. `None` while the
    /// stream is not subscribed.
    inbox: Option<String>,
    moves: BTreeMap<u64, Move>,
    last_number: u64,
    effects: VecDeque<StreamEffect>,
}

#[derive(Debug)]
struct Move {
    /// The stream that has the letter.
    holder: String,
    request: RepublishRequest,
    /// The letter's timestamp, once it is known.
    letter_time: String,
    reply: Box<[u8]>,
    response_type: &'static str,
    step: Step,
    deadline: u64,
}

#[derive(Debug)]
enum Step {
    AwaitingInfo,
    AwaitingLetter,
    Storing { headers: Vec<u8>, payload: Vec<u8> },
    Committing(Sequence, Position),
    AwaitingDeletion(Sequence),
}

/// The parts of the holder's responses that a move needs.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Response {
    error: Option<HolderError>,
    config: HolderConfig,
    message: Letter,
}

#[derive(Debug, Deserialize)]
struct HolderError {
    err_code: u16,
    description: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct HolderConfig {
    /// A sealed stream has this too.
    deny_delete: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Letter {
    hdrs: Base64Bytes,
    data: Base64Bytes,
    time: String,
}

fn rejection(reason: impl Display) -> ApiError {
    ApiError {
        code: 400,
        ..errors::STREAM_GENERAL.with(reason)
    }
}

impl Stream {
    pub(super) fn start_republish(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        let options: RepublishRequest = request.required_body(&self.core.server)?;
        let holder = String::from_utf8_lossy(request.call.rest).into_owned();
        if options.sequence == 0 || holder.contains(['.', '*', '>']) {
            return Err(errors::BAD_REQUEST);
        }
        check_subject(&self.core.config, &options.subject)?;

        let republishing = self.republishing.get_or_insert_default();
        if republishing.moves.len() >= MOVES_MAX {
            return Err(errors::STREAM_TOO_MANY_REQUESTS);
        }
        let mut others = republishing.moves.values();
        if others.any(|other| other.holder == holder && other.request.sequence == options.sequence)
        {
            return Err(rejection("this dead letter is being republished"));
        }

        let new_move = Move {
            holder,
            request: options,
            letter_time: String::new(),
            reply: request.reply.into(),
            response_type: request.call.response_type,
            step: Step::AwaitingInfo,
            deadline: 0,
        };
        republishing.start(&mut self.core, new_move);
        Ok(())
    }

    /// Handles a response of the stream that has a letter.
    pub fn handle_republish_response(&mut self, message: &Publication<'_>, time: Moment) {
        self.core.time = time;
        let last_token = message.subject.tokens().last().unwrap_or_default();
        let number = String::from_utf8_lossy(last_token).parse();
        if let (Some(republishing), Ok(number)) = (&mut self.republishing, number) {
            republishing.handle_response(&mut self.core, number, message.payload);
        }
    }

    /// Stores the letters that have arrived, and fails the moves that have waited too long.
    #[cold]
    pub(super) fn run_republishing(&mut self, quota: &Quota) {
        let intake = &mut Intake::new(&mut self.core, &mut self.admission, self.jobs.len());
        if let Some(republishing) = &mut self.republishing {
            republishing.run(intake, quota);
        }
    }

    /// Fails all moves, because the stream stops serving on this server.
    pub fn stop_republishing(&mut self) {
        let Some(republishing) = &mut self.republishing else {
            return;
        };
        while let Some((number, stopped)) = republishing.moves.first_key_value() {
            let error = match stopped.step {
                Step::Committing(..) => outcome_unknown(),
                _ => stopped.failure("the stream has changed its leader or was deleted"),
            };
            republishing.finish(&mut self.core, *number, Err(error));
        }
    }

    pub fn is_republishing(&self) -> bool {
        self.republishing.is_some()
    }

    pub(super) fn poll_republishing_effect(&mut self) -> Option<StreamEffect> {
        let republishing = self.republishing.as_mut()?;
        republishing.delete_committed(&self.core.log, self.core.time.wall);
        let effect = republishing.effects.pop_front();

        if republishing.inbox.is_none() && republishing.effects.is_empty() {
            self.republishing = None;
        }
        effect
    }
}

impl Republishing {
    fn start(&mut self, core: &mut Core, new_move: Move) {
        if self.inbox.is_none() {
            let inbox = format!("$JSC.R.{}", core.random.next_name());
            let subject = Some(format!("{inbox}.*"));
            let effect = StreamEffect::Subscribe(StreamSubscription::Republishing, subject);
            self.effects.push_back(effect);
            self.inbox = Some(inbox);
        }

        self.last_number += 1;
        self.moves.insert(self.last_number, new_move);
        self.send(self.last_number, core.time.wall);
    }

    /// Sends the request whose response the move's step awaits.
    fn send(&mut self, number: u64, now: u64) {
        let inbox = self.inbox.as_ref().expect("a move has an inbox");
        let current = self.moves.get_mut(&number).expect("the move exists");
        let sequence = current.request.sequence;
        let (call, body) = match current.step {
            Step::AwaitingInfo => ("INFO", json!({})),
            Step::AwaitingLetter => ("MSG.GET", json!({ "seq": sequence })),
            Step::AwaitingDeletion(_) => {
                ("MSG.DELETE", json!({ "seq": sequence, "no_erase": true }))
            }
            Step::Storing { .. } | Step::Committing(..) => unreachable!("it awaits no response"),
        };

        current.deadline = now + RESPONSE_TIMEOUT_NS;
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: format!("$JS.API.STREAM.{call}.{}", current.holder).into_bytes(),
            reply: format!("{inbox}.{number}"),
            headers: String::new(),
            payload: body.to_string().into_bytes(),
            is_for_origin: true,
        }));
    }

    fn handle_response(&mut self, core: &mut Core, number: u64, payload: &[u8]) {
        let Some(current) = self.moves.get_mut(&number) else {
            return;
        };
        core.log.meter.count(payload.len() * cost::JSON_BYTE);
        let Ok(response) = serde_json::from_slice(payload) else {
            let error = current.failure(format_args!("{} is not available", current.holder));
            return self.finish(core, number, Err(error));
        };

        match current.advance(core, response) {
            Ok(Some(sequence)) => {
                core.forget_republished(&current.letter_id());
                self.finish(core, number, Ok(sequence));
            }
            Ok(None) if matches!(current.step, Step::AwaitingLetter) => {
                self.send(number, core.time.wall);
            }
            Ok(None) => {}
            Err(error) => self.finish(core, number, Err(error)),
        }
    }

    fn run(&mut self, intake: &mut Intake<'_>, quota: &Quota) {
        let mut failed = Vec::new();
        for (number, current) in &mut self.moves {
            if let Err(error) = current.run(intake, quota) {
                failed.push((*number, error));
            }
        }
        for (number, error) in failed {
            self.finish(intake.core, number, Err(error));
        }
    }

    /// Deletes the letters whose messages are committed.
    fn delete_committed(&mut self, log: &Log, now: u64) {
        let mut committed = Vec::new();
        for (number, current) in &mut self.moves {
            if let Step::Committing(sequence, position) = current.step
                && position <= log.durable()
            {
                current.step = Step::AwaitingDeletion(sequence);
                committed.push(*number);
            }
        }
        for number in committed {
            self.send(number, now);
        }
    }

    fn finish(&mut self, core: &mut Core, number: u64, result: Result<Sequence, ApiError>) {
        let finished = self.moves.remove(&number).expect("the move exists");
        let response = result.map(|sequence| RepublishResponse { sequence });
        let payload = api::serialize_response(finished.response_type, response);
        core.respond_informational(&finished.reply, b"", &payload);

        if self.moves.is_empty() {
            self.inbox = None;
            let effect = StreamEffect::Subscribe(StreamSubscription::Republishing, None);
            self.effects.push_back(effect);
        }
    }

    /// Returns the size of the messages that wait to be stored.
    pub(super) fn bytes(&self) -> usize {
        let sizes = self.moves.values().map(|current| match &current.step {
            Step::Storing { headers, payload } => headers.len() + payload.len(),
            _ => 0,
        });
        sizes.sum()
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.moves
            .values()
            .filter(|current| !matches!(current.step, Step::Committing(..)))
            .map(|current| current.deadline)
            .min()
    }
}

impl Move {
    /// Takes the step that follows a response. Returns the new message's sequence once it is done.
    fn advance(&mut self, core: &Core, response: Response) -> Result<Option<Sequence>, ApiError> {
        let holder = &self.holder;
        if let Some(error) = response.error {
            let is_gone = error.err_code == errors::NO_MESSAGE_FOUND.err_code
                || error.err_code == errors::SEQUENCE_NOT_FOUND.err_code
                || error.description.ends_with("no message found");
            if !is_gone {
                return Err(self.failure(format_args!("{holder}: {}", error.description)));
            }
            if let Step::AwaitingDeletion(sequence) = self.step {
                return Ok(Some(sequence));
            }
            return Err(ApiError {
                description: "the dead letter was already republished or deleted".into(),
                ..errors::NO_MESSAGE_FOUND
            });
        }

        match self.step {
            Step::AwaitingInfo if response.config.deny_delete => {
                return Err(rejection(format_args!(
                    "{holder} does not allow deleting a message"
                )));
            }
            Step::AwaitingInfo => self.step = Step::AwaitingLetter,
            Step::AwaitingLetter => {
                let letter = response.message;
                let headers = self.original_headers(&core.config.name, &letter)?;
                let payload = letter.data.0;
                core.check_growth(0, headers.len() + payload.len())?;

                self.letter_time = letter.time;
                self.step = Step::Storing { headers, payload };
            }
            Step::AwaitingDeletion(sequence) => return Ok(Some(sequence)),
            Step::Storing { .. } | Step::Committing(..) => {}
        }
        Ok(None)
    }

    /// Checks that the letter is the one that the request describes. Returns the headers of its
    /// message, without the directives that the stream has obeyed once.
    fn original_headers(&self, stream: &str, letter: &Letter) -> Result<Vec<u8>, ApiError> {
        let RepublishRequest { sequence, subject } = &self.request;
        let has_header = |name: &str, value: &str| {
            headers::iter(&letter.hdrs.0)
                .any(|header| header == (name.as_bytes(), value.as_bytes()))
        };
        if !has_header("Nats-Dead-Letter-Stream", stream)
            || !has_header("Nats-Dead-Letter-Subject", subject)
        {
            return Err(rejection(format_args!(
                "message {sequence} of {} is not a dead letter of {stream} with that subject",
                self.holder
            )));
        }

        let mut lines = Vec::new();
        for (name, value) in headers::iter(&letter.hdrs.0) {
            let lowercase = name.to_ascii_lowercase();
            if !lowercase.starts_with(b"nats-") && !lowercase.starts_with(b"original-nats-") {
                lines.extend([name, b": ", value, b"\r\n"].concat());
            }
        }
        if lines.is_empty() {
            return Ok(lines);
        }
        Ok([&b"NATS/1.0\r\n"[..], &lines, b"\r\n"].concat())
    }

    fn run(&mut self, intake: &mut Intake<'_>, quota: &Quota) -> Result<(), ApiError> {
        if let Step::Storing { headers, payload } = &self.step {
            let message = Publication {
                subject: Subject::new(self.request.subject.as_bytes()).expect("it was checked"),
                reply: b"",
                headers,
                payload,
            };
            if let Some(sequence) = self.store_once(intake, &message, quota)? {
                intake.core.log.require_sync();
                self.step = Step::Committing(sequence, intake.core.log.end());
            }
        }

        if intake.core.time.wall < self.deadline {
            return Ok(());
        }

        match self.step {
            Step::Committing(..) => Ok(()),
            Step::Storing { .. } => Err(errors::STREAM_TOO_MANY_REQUESTS),
            _ => Err(self.failure(format_args!("{} has not responded", self.holder))),
        }
    }

    /// Stores the message, unless an earlier move has. Returns `None` if it has to wait.
    fn store_once(
        &self,
        intake: &mut Intake<'_>,
        message: &Publication<'_>,
        quota: &Quota,
    ) -> Result<Option<Sequence>, ApiError> {
        let letter = self.letter_id();
        let mut records = intake.core.load_republished();
        if let Some(sequence) = records.stored_as(&letter) {
            return Ok(Some(sequence));
        }

        let stored = intake.store_dead_letter(message, quota)?;
        if let Some(sequence) = stored {
            records.insert(letter, sequence);
            intake.core.save_republished(records);
        }
        Ok(stored)
    }

    fn letter_id(&self) -> LetterId {
        LetterId {
            holder: self.holder.clone(),
            sequence: self.request.sequence,
            time: self.letter_time.clone(),
        }
    }

    /// An error that says how far the move has come.
    fn failure(&self, cause: impl Display) -> ApiError {
        match self.step {
            Step::AwaitingDeletion(sequence) => errors::STREAM_GENERAL.with(format_args!(
                "the message is stored again as {sequence}, but its dead letter may remain, so \
                 repeat the request: {cause}"
            )),
            _ => errors::STREAM_GENERAL.with(format_args!("nothing was republished: {cause}")),
        }
    }
}

/// Checks that the stream can have stored this subject, because a client can forge a letter.
fn check_subject(config: &StreamConfig, subject: &str) -> Result<(), ApiError> {
    if config.mirror.is_some() {
        return Err(rejection("a mirror stores only the messages of its origin"));
    }

    let is_literal = Pattern::new(subject.as_bytes()).is_some_and(|pattern| pattern.is_literal());
    let renames = config.subject_transform.is_some() || !config.sources.is_empty();
    let is_own = renames || config.subjects.iter().any(|own| overlap(own, subject));
    if !is_literal || !is_own || Subject::new(subject.as_bytes()).is_none() {
        return Err(rejection(format_args!(
            "{} does not store the subject {subject:?}",
            config.name
        )));
    }
    Ok(())
}
