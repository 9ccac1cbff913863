//! The command line of `trunkline archive`.

use std::path::PathBuf;
use trunkline_archive::format::names;

pub(super) struct Arguments {
    pub(super) command: Command,
    pub(super) config: String,
    /// Nanoseconds since the Unix epoch. `u64::MAX` means the end.
    pub(super) at: u64,
    pub(super) deployment: Option<u64>,
    pub(super) discarded: Vec<u64>,
}

pub(super) enum Command {
    List,
    Verify,
    Restore(PathBuf),
    Export(String, PathBuf),
    Resolve,
}

pub(super) fn usage(program: &str) -> String {
    format!(
        "Usage: {program} archive COMMAND -c FILE [options]

Commands:
    list                      Show the streams, and how far back each can be restored
    verify                    Read and check all objects
    restore DIR               Write all streams as a new store, with DIR as its store_dir
    export [ACCOUNT/]NAME DIR Write one stream as a snapshot for `nats backup restore stream`
    resolve                   End a fork, and let the servers upload what is missing

Options:
    -c, --config FILE         A configuration with the block `archive`
    --at TIME                 Restore or export the last point up to this time
    --deployment ID           Choose one, if the prefix has several
    --discard WRITER          Leave out the points of this writer; with resolve, for ever

Example:
    {program} archive export -c nats.conf --at 2027-01-05T09:30:00Z SHOP/ORDERS orders"
    )
}

impl Arguments {
    pub(super) fn read(program: &str, words: &[String]) -> Result<Arguments, String> {
        let wrong = |what: &str| format!("{what}\n\n{}", usage(program));
        let (mut config, mut at, mut deployment) = (None, None, None);
        let (mut words, mut plain, mut discarded) =
            (words.iter().map(String::as_str), Vec::new(), Vec::new());
        while let Some(word) = words.next() {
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
                "at" => at = Some(time(value?)?),
                "deployment" => deployment = Some(id(value?)?),
                "discard" => discarded.push(id(value?)?),
                _ => return Err(wrong(&format!("archive has no flag {flag}"))),
            }
        }
        let command = match plain[..] {
            ["list" | "verify" | "resolve"] if at.is_some() => {
                return Err("--at is for restore and export".to_owned());
            }
            ["list"] => Command::List,
            ["verify"] => Command::Verify,
            ["resolve"] => Command::Resolve,
            ["restore", to] if !to.is_empty() => Command::Restore(to.into()),
            ["export", stream, to] if !to.is_empty() => {
                Command::Export(stream.to_owned(), to.into())
            }
            _ => {
                return Err(wrong(
                    "archive needs one of these commands, with its arguments",
                ));
            }
        };
        let config =
            config.ok_or("archive needs -c FILE, a configuration with the block `archive`")?;
        Ok(Arguments {
            command,
            config,
            at: at.unwrap_or(u64::MAX),
            deployment,
            discarded,
        })
    }
}

fn time(text: &str) -> Result<u64, String> {
    let nanos = text
        .parse::<jiff::Timestamp>()
        .ok()
        .and_then(|it| it.as_nanosecond().try_into().ok());
    nanos.ok_or_else(|| format!("--at needs a time with its zone, such as 2027-01-05T09:30:00Z or 2027-01-05T10:30:00+01:00, not {text:?}"))
}
