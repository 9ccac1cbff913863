//! `trunkline top`: a live view of a server in the terminal, like nats-top.
//!
//! It reads the monitoring port of any NATS server. It is effectively a separate program in the
//! same binary: it is independent of the broker's components, and no shard runs in its process. Its
//! threads may therefore block and read the clock.
//!
//! | file | contents |
//! |---|---|
//! | `request` | the command-line arguments |
//! | `fetch` | the thread that polls the monitoring pages |
//! | `sample` | the fields of those pages |
//! | `names` | the threads that look up host names |
//! | `state` | rates, rows and their order |
//! | `streams`, `replicas` | the list of streams and consumers; leaders and replicas |
//! | `alerts` | the alerts and fsync times of the whole cluster |
//! | `edges` | the list of leaf nodes and gateways |
//! | `history` | the traffic of the session, as sparklines |
//! | `summary`, `table`, `number_format` | formatting of lines, cells and numbers |
//! | `snapshot` | the text that `-o` writes |
//! | `input`, `draw`, `screen` | key handling, rendering, and the event loop |

mod alerts;
mod draw;
mod edges;
mod fetch;
mod history;
mod input;
mod names;
mod number_format;
mod replicas;
mod request;
mod sample;
mod screen;
mod snapshot;
mod state;
mod streams;
mod summary;
mod table;

use super::output::{show, show_error};
use fetch::Fetcher;
use names::HostNameResolver;
use request::{Output, ParseError, Request};
use state::State;
use std::io::{self, IsTerminal, Write};

pub(crate) use request::DESCRIPTION;

/// Runs `trunkline top` with these arguments. Returns the exit code.
pub fn run(args: &[String]) -> u8 {
    let outcome = match request::parse(args) {
        Ok(request) => start(&request).map_err(|reason| format!("trunkline top: {reason}")),
        Err(ParseError::Help(text)) => {
            show(text);
            Ok(())
        }
        Err(ParseError::Invalid(text)) => Err(text),
    };
    match outcome {
        Ok(()) => 0,
        Err(reason) => {
            show_error(reason);
            1
        }
    }
}

fn start(request: &Request) -> Result<(), String> {
    let Request {
        source,
        options,
        interval,
        max_refreshes,
        output,
    } = request;
    if output.is_none() && !io::stdout().is_terminal() {
        return Err("standard output is not a terminal; use -o - to write to it".to_owned());
    }
    let state = State::new(source.base_url.clone(), options.clone(), *interval);
    let fetcher = Fetcher::start(source, options.clone(), *interval)?;
    match output {
        None => screen::show(state, &fetcher, *max_refreshes),
        Some(output) => write_snapshots(state, &fetcher, max_refreshes.unwrap_or(1), output),
    }
}

/// Writes `snapshot_count` snapshots. The first one needs two samples, because rates are
/// differences.
fn write_snapshots(
    mut state: State,
    fetcher: &Fetcher,
    snapshot_count: u32,
    output: &Output,
) -> Result<(), String> {
    let address = state.address.clone();
    let next_sample = || {
        let result = fetcher.recv();
        result.map_err(|reason| format!("no response from {address}: {reason}"))
    };

    let first = next_sample()?;
    let mut names = HostNameResolver::new();
    let mut file = open_output(output)?;
    state.update(first);

    for round in 0..snapshot_count {
        state.update(next_sample()?);
        if state.options.with_names {
            names.resolve_all(&mut state);
        }

        let text = snapshot::text(&state, output.delimiter.as_deref(), round);
        let written = file.write_all(text.as_bytes()).and_then(|()| file.flush());
        match written {
            // The reader closed the pipe, as `head` does.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            written => written.map_err(|error| format!("cannot write: {error}"))?,
        }
    }
    Ok(())
}

fn open_output(output: &Output) -> Result<Box<dyn Write>, String> {
    let Some(path) = &output.path else {
        return Ok(Box::new(io::stdout()));
    };
    let file = std::fs::File::create(path);
    let file = file.map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(Box::new(file))
}
