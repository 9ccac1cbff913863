//! `trunkline dead-letters`: lists dead letters, and republishes or deletes them.

use super::session::{Result, Session, accepted, account_flag, with_common_flags};
use super::table::{Column, account, text, time};
use crate::description::{Description, operand, option};
use crate::output::show_error;
use clap::{Arg, value_parser};
use serde::Deserialize;
use serde_json::{Value, json};
use trunkline_configuration::config::Identity;
use trunkline_jetstream::config::{SubjectTransform, is_asset_name};
use trunkline_jetstream::errors::NO_MESSAGE_FOUND;
use trunkline_jetstream::json::Base64Bytes;
use trunkline_protocols::protocol::headers;

pub(crate) const DESCRIPTION: Description = Description {
    name: "dead-letters",
    summary: "List dead letters, and republish or delete them",
    details: "Republishing stores a letter's message in its stream again, and then deletes the\n\
              letter. Exits with 1 if that fails for a letter, and with 2 on error.",
    usages: &[
        "[--json]",
        "SUBJECT [--from SEQUENCE] [--limit N] [--json]",
        "SUBJECT --republish SEQUENCES | --delete SEQUENCES",
    ],
    examples: &[
        ("List the subjects that have dead letters", "dead-letters"),
        ("Retry two jobs", "dead-letters dead.orders --republish 7,9"),
    ],
    arguments,
    commands: &[],
};

/// The server finds the subjects in the configurations of consumers.
const NO_KNOWN_LETTERS: &str = "No consumer's dead-letter subject has letters. To see those of a \
                                deleted consumer, name the subject.";

const SUBJECT_COLUMNS: &[Column] = &[
    ("subject", |row| text(&row["subject"])),
    ("account", account),
    ("stream", |row| text(&row["stream"])),
    ("letters", letter_count),
    ("oldest", |row| time(&row["oldest"])),
    ("newest", |row| time(&row["newest"])),
];

const LETTER_COLUMNS: &[Column] = &[
    ("sequence", |row| text(&row["seq"])),
    ("time", |row| time(&row["time"])),
    ("stream", |row| text(&row["origin"]["stream"])),
    ("consumer", |row| text(&row["origin"]["consumer"])),
    ("subject", |row| text(&row["origin"]["subject"])),
    ("deliveries", |row| text(&row["origin"]["deliveries"])),
    ("reason", |row| text(&row["origin"]["reason"])),
    ("detail", |row| text(&row["origin"]["detail"])),
];

const RESULT_COLUMNS: &[Column] = &[
    ("sequence", |row| text(&row["seq"])),
    ("result", |row| text(&row["result"])),
];

/// The letters that an action applies to.
#[derive(Clone, Debug)]
enum Selection {
    All,
    Sequences(Vec<u64>),
}

fn arguments() -> Vec<Arg> {
    let actions = [
        option(
            "republish",
            "SEQUENCES",
            "Republish these letters, as in 7,9, or all",
        ),
        option(
            "delete",
            "SEQUENCES",
            "Delete these letters, as in 7,9, or all",
        ),
    ];

    let mut arguments = vec![
        operand("subject", "SUBJECT", "A dead-letter subject"),
        option("from", "SEQUENCE", "The first letter to list")
            .value_parser(value_parser!(u64).range(1..))
            .default_value("1")
            .conflicts_with("action"),
        option("limit", "N", "The number of letters to list")
            .value_parser(value_parser!(u32).range(1..))
            .default_value("100")
            .conflicts_with("action"),
        option(
            "stream",
            "NAME",
            "The stream of the letters, if it transforms their subject",
        )
        .requires("subject"),
        account_flag().conflicts_with("subject"),
    ];

    for flag in actions {
        arguments.push(
            flag.value_parser(selection)
                .group("action")
                .requires("subject"),
        );
    }
    with_common_flags(arguments)
}

fn selection(text: &str) -> std::result::Result<Selection, &'static str> {
    if text == "all" {
        return Ok(Selection::All);
    }
    let sequences = text.split(',').map(|number| number.trim().parse().ok());
    let sequences: Option<Vec<u64>> = sequences.collect();
    sequences
        .map(Selection::Sequences)
        .ok_or("expected sequences, as in 7,9, or all")
}

pub(crate) fn run(identity: &Identity, args: &[String]) -> u8 {
    Session::run(&DESCRIPTION, identity, args, |session| {
        if session.argument("subject").is_empty() {
            let subjects = session.list("letters", "")?;
            session.show(SUBJECT_COLUMNS, &subjects, NO_KNOWN_LETTERS);
            return Ok(());
        }

        let letters = Letters::find(session)?;
        if let Some(selection) = session.arguments.get_one("republish") {
            letters.apply(selection, |letter| letters.republish(letter))
        } else if let Some(selection) = session.arguments.get_one("delete") {
            letters.apply(selection, |letter| letters.delete(letter))
        } else {
            letters.list()
        }
    })
}

fn letter_count(row: &Value) -> String {
    let bound = if row["is_exact"] == true {
        ""
    } else {
        "up to "
    };
    format!("{bound}{}", row["messages"])
}

/// The letters on the subject that the user has named.
struct Letters<'a> {
    session: &'a Session,
    stream: String,
    /// The named subject, and its result under the stream's subject transform.
    filters: Vec<String>,
}

impl Letters<'_> {
    fn find(session: &Session) -> Result<Letters<'_>> {
        let subject = session.argument("subject");
        let stream = find_stream(session, subject)?;

        let info = session.api(&format!("STREAM.INFO.{stream}"), &json!({}))?;
        let transform = SubjectTransform::deserialize(&info["config"]["subject_transform"]);
        let transform = transform.unwrap_or_default();
        let mut letters = Letters {
            session,
            stream,
            filters: vec![subject.to_owned()],
        };

        let Some(filter) = transform.result_filter(subject) else {
            return Ok(letters);
        };
        if transform.is_reversible() {
            letters.filters.push(filter);
        } else if filter != subject && letters.next_matching(&filter, 1)?.is_some() {
            return Err(format!(
                "the stream stores these letters as {filter:?}, possibly with those of other \
                 subjects: name that subject, with --stream {}",
                letters.stream
            ));
        }
        Ok(letters)
    }

    fn request(&self, call: &str, body: &Value) -> Result<Value> {
        let request = format!("STREAM.{call}.{}", self.stream);
        self.session.api_response(&request, body)
    }

    /// The first letter from `sequence` on, with its dead-letter headers under `origin`.
    fn next(&self, sequence: u64) -> Result<Option<(u64, Value)>> {
        let mut found = Vec::new();
        for filter in &self.filters {
            found.extend(self.next_matching(filter, sequence)?);
        }
        Ok(found.into_iter().min_by_key(|(sequence, _)| *sequence))
    }

    fn next_matching(&self, filter: &str, sequence: u64) -> Result<Option<(u64, Value)>> {
        let body = json!({"seq": sequence, "next_by_subj": filter});
        let response = self.request("MSG.GET", &body)?;
        if response["error"]["err_code"] == NO_MESSAGE_FOUND.err_code {
            return Ok(None);
        }

        let mut letter = accepted(response)?["message"].take();
        let found = letter["seq"].as_u64().ok_or("a message has no sequence")?;
        let block = Base64Bytes::deserialize(&letter["hdrs"]).unwrap_or_default();
        for (name, value) in headers::iter(&block.0) {
            if let Some(field) = name.strip_prefix(b"Nats-Dead-Letter-") {
                let field = String::from_utf8_lossy(field).to_lowercase();
                letter["origin"][field] = json!(String::from_utf8_lossy(value));
            }
        }
        Ok(Some((found, letter)))
    }

    fn list(&self) -> Result<()> {
        let arguments = &self.session.arguments;
        let limit: u32 = *arguments.get_one("limit").expect("it has a default");
        let mut from: u64 = *arguments.get_one("from").expect("it has a default");

        let mut rows = Vec::new();
        while let Some((sequence, letter)) = self.next(from)? {
            if rows.len() == limit as usize {
                show_error(format_args!(
                    "There are more letters; --from {sequence} shows them."
                ));
                break;
            }
            rows.push(letter);
            from = sequence + 1;
        }
        self.session.show(LETTER_COLUMNS, &rows, "No dead letters.");
        Ok(())
    }

    /// Runs `action` on each selected letter. A failure does not stop the others.
    fn apply(
        &self,
        selection: &Selection,
        action: impl Fn(&Value) -> Result<String>,
    ) -> Result<()> {
        let mut rows = Vec::new();
        let mut record = |sequence: u64, result: Result<String>| match result {
            Ok(result) => rows.push(json!({"seq": sequence, "result": result})),
            Err(reason) => {
                if self.session.is_json() {
                    rows.push(json!({"seq": sequence, "error": reason}));
                }
                self.session
                    .report_incomplete(format!("Letter {sequence}: {reason}"));
            }
        };

        match selection {
            Selection::Sequences(sequences) => {
                for &sequence in sequences {
                    let result = self.next(sequence).and_then(|next| match next {
                        Some((found, letter)) if found == sequence => action(&letter),
                        _ => Err("there is no such letter on this subject".to_owned()),
                    });
                    record(sequence, result);
                }
            }
            Selection::All => {
                // A republished job may fail again at once, so later letters are left alone.
                let info = accepted(self.request("INFO", &json!({}))?)?;
                let last = info["state"]["last_seq"].as_u64().unwrap_or(0);
                let mut from = 1;
                loop {
                    match self.next(from) {
                        Ok(Some((sequence, letter))) if sequence <= last => {
                            record(sequence, action(&letter));
                            from = sequence + 1;
                        }
                        Ok(_) => break,
                        Err(reason) => break record(from, Err(format!("stopped here: {reason}"))),
                    }
                }
            }
        }

        self.session
            .show(RESULT_COLUMNS, &rows, "No letter was changed.");
        Ok(())
    }

    fn republish(&self, letter: &Value) -> Result<String> {
        let origin = origin_of(letter)?;
        let request = format!("STREAM.REPUBLISH.{origin}.{}", self.stream);
        let body = json!({"seq": letter["seq"], "subject": letter["origin"]["subject"]});
        let response = self.session.api(&request, &body)?;
        Ok(format!("republished as {} of {origin}", response["seq"]))
    }

    fn delete(&self, letter: &Value) -> Result<String> {
        origin_of(letter)?;
        accepted(self.request("MSG.DELETE", &json!({"seq": letter["seq"]}))?)?;
        Ok("deleted".to_owned())
    }
}

/// The stream that the user has named, or else the one that stores `subject`.
fn find_stream(session: &Session, subject: &str) -> Result<String> {
    let named = session.argument("stream");
    if is_asset_name(named) {
        return Ok(named.to_owned());
    }
    if !named.is_empty() {
        return Err(format!("{named:?} is not the name of a stream"));
    }

    let response = session.api("STREAM.NAMES", &json!({ "subject": subject }))?;
    match response["streams"].as_array().map(Vec::as_slice) {
        Some([stream]) => Ok(text(stream)),
        Some([_, _, ..]) => Err(format!("several streams store {subject:?}")),
        _ => Err(format!("no stream stores {subject:?}")),
    }
}

/// The stream that a letter came from. Any client can write the header, so the name is checked.
fn origin_of(letter: &Value) -> Result<&str> {
    match letter["origin"]["stream"].as_str() {
        Some(stream) if is_asset_name(stream) => Ok(stream),
        _ => Err("this message is not a dead letter".to_owned()),
    }
}
