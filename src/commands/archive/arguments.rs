//! The command line of `trunkline archive`.

use super::DESCRIPTION;
use std::path::PathBuf;
use trunkline_archive::format::names;

pub(super) struct Arguments {
    pub(super) command: Command,
    pub(super) config: String,
    /// The time to restore to, in nanoseconds since the Unix epoch. `u64::MAX` means the newest
    /// point.
    pub(super) restore_time: u64,
    /// `--bucket-at`: read a versioned bucket as it was at this time.
    pub(super) bucket_time: Option<u64>,
    /// `--latest-acks`: each stream keeps the acks of its last restore point.
    pub(super) has_latest_acks: bool,
    pub(super) deployment: Option<u64>,
    pub(super) discarded_writers: Vec<u64>,
    /// The ids given with `--forget`. Each names either a recorded loss, which is dismissed, or a
    /// vanished stream, whose deletion is then recorded.
    pub(super) forget_ids: Vec<u64>,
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
    pub(super) fn parse(program: &str, args: &[String]) -> Result<Arguments, String> {
        let usage_error = || DESCRIPTION.usage_error(program, args);
        let mut config = None;
        let mut restore_time = None;
        let mut deployment = None;
        let mut args = args.iter().map(String::as_str);
        let mut operands = Vec::new();
        let mut discarded_writers = Vec::new();
        let mut bucket_time = None;
        let mut has_latest_acks = false;
        let mut forget_ids = Vec::new();

        while let Some(arg) = args.next() {
            if arg == "--latest-acks" {
                has_latest_acks = true;
                continue;
            }
            if !arg.starts_with('-') {
                operands.push(arg);
                continue;
            }

            let (flag, value) = arg
                .split_once('=')
                .map_or_else(|| (arg, args.next()), |(flag, value)| (flag, Some(value)));
            let value = value.ok_or_else(|| format!("{flag} needs a value"));
            let parse_id = |text| {
                names::parse_number(text)
                    .ok_or_else(|| format!("{flag} needs the 16 digits that `archive list` shows"))
            };
            match flag.trim_start_matches('-') {
                "c" | "config" => config = Some(value?.to_owned()),
                "at" => restore_time = Some(parse_time(flag, value?)?),
                "bucket-at" => bucket_time = Some(parse_time(flag, value?)?),
                "forget" => forget_ids.push(parse_id(value?)?),
                "deployment" => deployment = Some(parse_id(value?)?),
                "discard" => discarded_writers.push(parse_id(value?)?),
                _ => return Err(usage_error()),
            }
        }

        let command = match operands[..] {
            ["resolve"] if restore_time.or(bucket_time).is_some() => {
                return Err("resolve takes neither --at nor --bucket-at".to_owned());
            }
            [command, ..] if has_latest_acks && command != "restore" => {
                return Err("--latest-acks is for restore".to_owned());
            }
            [command, ..] if !forget_ids.is_empty() && command != "resolve" => {
                return Err("--forget is for resolve".to_owned());
            }
            ["list"] => Command::List,
            ["list", stream] => Command::Points(stream.to_owned()),
            ["verify"] => Command::Verify,
            ["resolve"] => Command::Resolve,
            ["restore", dir] if !dir.is_empty() => Command::Restore(dir.into()),
            ["export", stream, dir] if !dir.is_empty() => {
                Command::Export(stream.to_owned(), dir.into())
            }
            _ => return Err(usage_error()),
        };

        let config =
            config.ok_or("archive needs -c FILE, a configuration with an `archive` block")?;
        Ok(Arguments {
            command,
            config,
            restore_time: restore_time.unwrap_or(u64::MAX),
            bucket_time,
            has_latest_acks,
            deployment,
            discarded_writers,
            forget_ids,
        })
    }
}

fn parse_time(flag: &str, text: &str) -> Result<u64, String> {
    let nanos = text
        .parse::<jiff::Timestamp>()
        .ok()
        .and_then(|timestamp| timestamp.as_nanosecond().try_into().ok());
    nanos.ok_or_else(|| format!("{flag} needs a time with its zone, such as 2027-01-05T09:30:00Z or 2027-01-05T10:30:00+01:00, not {text:?}"))
}
