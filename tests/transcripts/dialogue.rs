//! Runs the steps of a transcript against a server, and reports the line of a difference.
//!
//! - One thread runs the steps one after another, in the order of the file.
//! - A connection with unread data at the end is a failure: the file must contain every answer.

use crate::support::{RawClient, wait_until};
use crate::transcripts::script::{Act, Field, Line, Pattern, Script, Step};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

/// The time limit of each step. Only a hanging server takes longer.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The open connections by name.
type Connections = BTreeMap<String, RawClient>;

/// The server under test.
pub(crate) trait Peer {
    fn address(&self) -> SocketAddr;

    /// Its log so far.
    fn log(&self) -> String;

    /// Reloads it with this configuration. Returns whether it was accepted.
    fn reload(&self, config: &str) -> Result<bool, String>;
}

/// Runs `script`. The error contains the line, and what was expected and received.
pub(crate) fn run(script: &Script, peer: &dyn Peer) -> Result<(), String> {
    let mut connections = Connections::new();
    let mut reply = Vec::new();
    let mut config = String::new();
    let is_about_pings = script
        .lines
        .iter()
        .any(|line| line.text.ends_with("< PING"));
    for line in &script.lines {
        let done = match &line.step {
            Step::File(line) => {
                config.push_str(line);
                config.push('\n');
                Ok(())
            }
            Step::Reload { is_taken } => reload(peer, &std::mem::take(&mut config), *is_taken),
            _ => step(line, peer, &mut connections, &mut reply),
        };
        done.map_err(|why| format!(":{}: {}\n    {why}", line.number, line.text))?;
        if is_about_pings {
            for client in connections.values_mut() {
                client.leave_pings();
            }
        }
    }
    for (name, client) in &mut connections {
        if !client.has_ended() {
            client
                .silence(Duration::ZERO)
                .map_err(|error| format!(": at the end, {name}: {error}"))?;
        }
    }
    Ok(())
}

fn reload(peer: &dyn Peer, config: &str, is_taken: bool) -> Result<(), String> {
    match peer.reload(config)? {
        found if found == is_taken => Ok(()),
        true => Err("the server took it".to_owned()),
        false => Err("the server refused it".to_owned()),
    }
}

fn step(
    line: &Line,
    peer: &dyn Peer,
    connections: &mut Connections,
    reply: &mut Vec<u8>,
) -> Result<(), String> {
    match &line.step {
        Step::File(_) | Step::Reload { .. } => Err("this step is about the file".to_owned()),
        Step::Logged(wanted) => {
            let is_there = || {
                peer.log()
                    .lines()
                    .any(|line| wanted.matches(line.as_bytes()))
            };
            let found = wait_until(TEST_TIMEOUT, is_there);
            found
                .then_some(())
                .ok_or_else(|| "it is not in the log".to_owned())
        }
        Step::NotLogged(text) => match peer.log().lines().find(|line| line.contains(text.as_str()))
        {
            Some(line) => Err(format!("the log has: {line}")),
            None => Ok(()),
        },
        Step::Sleep(span) => {
            thread::sleep(*span);
            Ok(())
        }
        Step::Share {
            connections: names,
            count,
            head,
        } => share(connections, names, *count, head),
        Step::On { connection, act } => match act {
            Act::Connect => open(connections, connection, peer.address()).map(drop),
            Act::Join(options) => join(open(connections, connection, peer.address())?, options),
            Act::JoinSoon(options) => {
                let client = join_soon(peer, options)?;
                connections.insert(connection.clone(), client);
                Ok(())
            }
            Act::Close => connections
                .remove(connection)
                .map(drop)
                .ok_or_else(|| absent(connection)),
            act => perform(named(connections, connection)?, act, reply),
        },
    }
}

/// `reply` is the reply subject of the last message that had one.
fn perform(client: &mut RawClient, act: &Act, reply: &mut Vec<u8>) -> Result<(), String> {
    match act {
        Act::Connect | Act::Join(_) | Act::JoinSoon(_) | Act::Close => {
            Err("this act is not about an open connection".to_owned())
        }
        Act::Sign {
            field,
            seed,
            options,
        } => sign(client, field, seed, options),
        Act::Send(bytes) => client.send(&with_reply(bytes, reply)).map_err(told),
        Act::Trickle(bytes) => client.trickle(bytes).map_err(told),
        Act::Sync => {
            client.send(b"PING\r\n").map_err(told)?;
            expect(client, b"PONG")
        }
        Act::Line(pattern) => {
            let line = line(client)?;
            if pattern.matches(&line) {
                if let Some(found) = reply_of(&line) {
                    *reply = found.to_vec();
                }
                Ok(())
            } else {
                Err(format!("got: {}", shown(&line)))
            }
        }
        Act::Bytes(wanted) => {
            let found = client.as_many_as(wanted).map_err(told)?;
            if found == *wanted {
                Ok(())
            } else {
                Err(format!("got: {}", shown(&found)))
            }
        }
        Act::Info(fields) => info(client, fields).map(drop),
        Act::End => client.end().map_err(told),
        Act::Leave => client
            .finish_sending()
            .and_then(|()| client.end())
            .map_err(told),
        Act::Silence(span) => client.silence(*span).map_err(told),
    }
}

/// The reply subject of a message's line.
fn reply_of(line: &[u8]) -> Option<&[u8]> {
    let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    match words[..] {
        [b"MSG", _, _, reply, _] | [b"HMSG", _, _, reply, _, _] if !reply.is_empty() => Some(reply),
        _ => None,
    }
}

/// Replaces every `{reply}` by that subject.
fn with_reply(bytes: &[u8], reply: &[u8]) -> Vec<u8> {
    const PLACE: &[u8] = b"{reply}";
    let mut whole = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while let Some(at) = rest.windows(PLACE.len()).position(|window| window == PLACE) {
        whole.extend_from_slice(&rest[..at]);
        whole.extend_from_slice(reply);
        rest = &rest[at + PLACE.len()..];
    }
    whole.extend_from_slice(rest);
    whole
}

/// Reads the `INFO`, sends `CONNECT` and waits for the answers to these options.
fn join(client: &mut RawClient, options: &str) -> Result<(), String> {
    info(client, &[])?;
    client
        .send(format!("CONNECT {options}\r\nPING\r\n").as_bytes())
        .map_err(told)?;
    let options: serde_json::Value =
        serde_json::from_str(options).map_err(|error| format!("{options}: {error}"))?;
    if options["verbose"] != false {
        expect(client, b"+OK")?;
    }
    expect(client, b"PONG")?;
    if options["protocol"] == 1 {
        info(client, &[]).map(drop)
    } else {
        Ok(())
    }
}

/// Joins again and again until the server has room.
fn join_soon(peer: &dyn Peer, options: &str) -> Result<RawClient, String> {
    let mut joined = Err(String::new());
    wait_until(TEST_TIMEOUT, || {
        let client = RawClient::connect(peer.address()).map_err(told);
        joined = client.and_then(|mut client| join(&mut client, options).map(|()| client));
        joined.is_ok()
    });
    joined
}

/// Sends `CONNECT` with a signature of the nonce in `INFO`.
fn sign(client: &mut RawClient, field: &str, seed: &str, options: &str) -> Result<(), String> {
    let info = info(client, &[("nonce".to_owned(), Field::Text)])?;
    let nonce = info["nonce"].as_str().unwrap_or_default();
    let key = nkeys::KeyPair::from_seed(seed).map_err(|error| error.to_string())?;
    let signature = key
        .sign(nonce.as_bytes())
        .map_err(|error| error.to_string())?;
    let mut options: serde_json::Value =
        serde_json::from_str(options).map_err(|error| format!("{options}: {error}"))?;
    options[field] = data_encoding::BASE64URL_NOPAD.encode(&signature).into();
    client
        .send(format!("CONNECT {options}\r\n").as_bytes())
        .map_err(told)
}

/// Reads an `INFO` line and checks its fields.
fn info(
    client: &mut RawClient,
    wanted: &[(String, Field)],
) -> Result<serde_json::Map<String, serde_json::Value>, String> {
    let line = line(client)?;
    let json = line
        .strip_prefix(b"INFO ")
        .ok_or_else(|| format!("got: {}", shown(&line)))?;
    let info: serde_json::Value =
        serde_json::from_slice(json).map_err(|error| format!("{error} in: {}", shown(&line)))?;
    let info = info
        .as_object()
        .ok_or_else(|| format!("not an object: {}", shown(&line)))?;
    for (name, field) in wanted {
        let found = info.get(name);
        let right = match (field, found) {
            (Field::Absent, found) => found.is_none(),
            (Field::Text, Some(serde_json::Value::String(text))) => !text.is_empty(),
            (Field::Number, Some(serde_json::Value::Number(_))) => true,
            (Field::Value(value), Some(found)) => value == found,
            _ => false,
        };
        if !right {
            return Err(format!("{name} is {found:?} in: {}", shown(&line)));
        }
    }
    Ok(info.clone())
}

/// Reads messages until all have arrived, and then checks that there are no more: only a `PONG`
/// from each member proves that.
fn share(
    connections: &mut Connections,
    names: &[String],
    count: usize,
    head: &Pattern,
) -> Result<(), String> {
    let deadline = Instant::now() + TEST_TIMEOUT;
    let mut tally: BTreeMap<&str, usize> = BTreeMap::new();
    while tally.values().sum::<usize>() < count {
        if Instant::now() > deadline {
            return Err(format!("only these came: {tally:?}"));
        }
        for name in names {
            let client = named(connections, name)?;
            // Check the members in turn with short time limits: the server chooses one.
            client.patience(Duration::from_millis(10));
            let message = message(client, head);
            client.patience(TEST_TIMEOUT);
            *tally.entry(name).or_default() +=
                usize::from(message.map_err(|why| format!("{name}: {why}"))?);
        }
    }
    for name in names {
        let client = named(connections, name)?;
        client.send(b"PING\r\n").map_err(told)?;
        expect(client, b"PONG").map_err(|why| format!("{name}, after {tally:?}: {why}"))?;
    }
    Ok(())
}

/// Reads one message with its payload, if there is one.
fn message(client: &mut RawClient, head: &Pattern) -> Result<bool, String> {
    let line = match client.line() {
        Ok(line) => without_end(line)?,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => return Ok(false),
        Err(error) => return Err(told(error)),
    };
    let size = line
        .rsplit(|byte| *byte == b' ')
        .next()
        .and_then(|size| std::str::from_utf8(size).ok());
    match size.and_then(|size| size.parse::<usize>().ok()) {
        Some(size) if head.matches(&line) => {
            client.rest_of_message(size + 2).map_err(told)?;
            Ok(true)
        }
        _ => Err(format!("got: {}", shown(&line))),
    }
}

fn expect(client: &mut RawClient, wanted: &[u8]) -> Result<(), String> {
    let line = line(client)?;
    if line == wanted {
        Ok(())
    } else {
        Err(format!("wanted {}, got: {}", shown(wanted), shown(&line)))
    }
}

fn line(client: &mut RawClient) -> Result<Vec<u8>, String> {
    without_end(client.line().map_err(told)?)
}

/// Removes the CRLF at the end of a line. Its absence is an error.
fn without_end(mut line: Vec<u8>) -> Result<Vec<u8>, String> {
    if !line.ends_with(b"\r\n") {
        return Err(format!("this line does not end in CRLF: {}", shown(&line)));
    }
    line.truncate(line.len() - 2);
    Ok(line)
}

fn open<'c>(
    connections: &'c mut Connections,
    name: &str,
    address: SocketAddr,
) -> Result<&'c mut RawClient, String> {
    if connections.contains_key(name) {
        return Err(format!("{name} is connected already"));
    }
    let client = RawClient::connect(address).map_err(told)?;
    Ok(connections.entry(name.to_owned()).or_insert(client))
}

fn named<'c>(connections: &'c mut Connections, name: &str) -> Result<&'c mut RawClient, String> {
    connections.get_mut(name).ok_or_else(|| absent(name))
}

fn absent(name: &str) -> String {
    format!("{name} is not connected")
}

fn told(error: io::Error) -> String {
    error.to_string()
}

/// Bytes as text on one line, shortened if necessary.
fn shown(bytes: &[u8]) -> String {
    let text = bytes.escape_ascii().to_string();
    let end = text.len().min(400);
    format!(
        "{}{}",
        &text[..end],
        if end < text.len() { "…" } else { "" }
    )
}
