//! The command line of `trunkline archive`.

use super::DESCRIPTION;
use std::path::PathBuf;
use trunkline_archive::format::names;

pub(super) struct Arguments {
    pub(super) command: Command,
    pub(super) config: String,
    /// The time to restore to, in nanoseconds since the Unix epoch. `u64::MAX` means the newest
    /// point.
    pub(super) at: u64,
    /// `--bucket-at`: read a versioned bucket as it was at this time.
    pub(super) bucket_at: Option<u64>,
    /// `--latest-acks`: each stream keeps the acks of its last restore point.
    pub(super) has_latest_acks: bool,
    pub(super) deployment: Option<u64>,
    pub(super) discarded: Vec<u64>,
    /// The ids given with `--forget`. Each names either a recorded loss, which is dismissed, or a
    /// vanished stream, whose deletion is then recorded.
    pub(super) forgotten: Vec<u64>,
}

pub(super) enum Command {
    List,
    /// The restore points of one stream.
    Points(String),
    Verify,
    Restore(PathBuf),
    Export(String, PathBuf),
    Resolve,
}

impl Arguments {
    pub(super) fn read(program: &str, words: &[String]) -> Result<Arguments, String> {
        let refusal = || DESCRIPTION.refusal(program, words);
        let mut config = None;
        let mut at = None;
        let mut deployment = None;
        let mut words = words.iter().map(String::as_str);
        let mut plain = Vec::new();
        let mut discarded = Vec::new();
        let mut bucket_at = None;
        let mut has_latest_acks = false;
        let mut forgotten = Vec::new();
        while let Some(word) = words.next() {
            if word == "--latest-acks" {
                has_latest_acks = true;
                continue;
            }
            if !word.starts_with('-') {
                plain.push(word);
                continue;
            }
            let (flag, value) = word
                .split_once('=')
                .map_or_else(|| (word, words.next()), |(flag, value)| (flag, Some(value)));
            let value = value.ok_or_else(|| format!("{flag} needs a value"));
            let id = |text| {
                names::number(text)
                    .ok_or_else(|| format!("{flag} needs the 16 digits that `archive list` shows"))
            };
            match flag.trim_start_matches('-') {
                "c" | "config" => config = Some(value?.to_owned()),
                "at" => at = Some(time(flag, value?)?),
                "bucket-at" => bucket_at = Some(time(flag, value?)?),
                "forget" => forgotten.push(id(value?)?),
                "deployment" => deployment = Some(id(value?)?),
                "discard" => discarded.push(id(value?)?),
                _ => return Err(refusal()),
            }
        }
        let command = match plain[..] {
            ["resolve"] if at.or(bucket_at).is_some() => {
                return Err("resolve takes neither --at nor --bucket-at".to_owned());
            }
            [command, ..] if has_latest_acks && command != "restore" => {
                return Err("--latest-acks is for restore".to_owned());
            }
            [command, ..] if !forgotten.is_empty() && command != "resolve" => {
                return Err("--forget is for resolve".to_owned());
            }
            ["list"] => Command::List,
            ["list", stream] => Command::Points(stream.to_owned()),
            ["verify"] => Command::Verify,
            ["resolve"] => Command::Resolve,
            ["restore", to] if !to.is_empty() => Command::Restore(to.into()),
            ["export", stream, to] if !to.is_empty() => {
                Command::Export(stream.to_owned(), to.into())
            }
            _ => return Err(refusal()),
        };
        let config =
            config.ok_or("archive needs -c FILE, a configuration with an `archive` block")?;
        Ok(Arguments {
            command,
            config,
            at: at.unwrap_or(u64::MAX),
            bucket_at,
            has_latest_acks,
            deployment,
            discarded,
            forgotten,
        })
    }
}

fn time(flag: &str, text: &str) -> Result<u64, String> {
    let nanos = text
        .parse::<jiff::Timestamp>()
        .ok()
        .and_then(|it| it.as_nanosecond().try_into().ok());
    nanos.ok_or_else(|| format!("{flag} needs a time with its zone, such as 2027-01-05T09:30:00Z or 2027-01-05T10:30:00+01:00, not {text:?}"))
}
