//! Stores and archives of real nats-servers come to Trunkline, and go back.

mod bad_input;
mod content;
mod key_order;
mod live;
mod mqtt;
mod streaming;
mod ways;

use crate::support::jetstream::ApiClient;
use crate::support::{Folder, Launch, Server};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

/// The minor version of the program `nats-server`.
const LATEST: u32 = 15;
const COMMON: &str = "listen: \"127.0.0.1:-1\"
accounts {
    A { jetstream: enabled, users: [{user: a, password: p}] }
    B { jetstream: enabled, users: [{user: b, password: p}] }
}";

/// nats-server 2.`minor`, as `scripts/nats-server` names it.
fn nats(minor: u32) -> Launch {
    let latest = Launch::nats_server().expect("nats-server is installed");
    match minor {
        LATEST => latest,
        _ => latest.program(crate::support::require(&format!("nats-server-2.{minor}"))),
    }
}

fn trunkline() -> Launch {
    Launch::trunkline(2)
}

fn client(server: &Server, user: &str) -> ApiClient {
    ApiClient::join(server, &format!(r#","user":"{user}","pass":"p""#))
}

fn stop(mut server: Server, signal: &str) {
    let stopped = server.stop(signal, Duration::from_secs(60));
    stopped.expect("the server ends");
}

fn text_of(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// The content of all files below a directory, by their paths in it.
fn files(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(root).expect("a directory").flatten() {
        let name = PathBuf::from(entry.file_name());
        let path = entry.path();
        if path.is_dir() {
            all.extend(files(&path).into_iter().map(|(at, it)| (name.join(at), it)));
        } else {
            all.insert(name, fs::read(path).expect("a file"));
        }
    }
    all
}

/// A `store_dir`, and a configuration file for it that both servers take.
struct Site {
    store: PathBuf,
    config: PathBuf,
    _folder: Folder,
}

impl Site {
    /// `keys` are lines of the `jetstream` block.
    fn new(keys: &str) -> Site {
        let folder = Folder::create().expect("a folder");
        let site = Site {
            store: folder.path().join("store"),
            config: folder.path().join("nats.conf"),
            _folder: folder,
        };
        site.configure(keys);
        site
    }

    fn configure(&self, keys: &str) {
        let store = &self.store;
        let text = format!("jetstream {{\nstore_dir: {store:?}\n{keys}\n}}\n{COMMON}\n");
        fs::write(&self.config, text).expect("the folder exists");
    }

    fn try_start(&self, launch: Launch) -> Result<Server, String> {
        launch.flags(["-c", &self.config.to_string_lossy()]).start()
    }

    fn start(&self, launch: Launch) -> Server {
        let server = self.try_start(launch);
        server.unwrap_or_else(|error| panic!("{error}"))
    }

    fn path(&self) -> &str {
        self.store.to_str().expect("the path is text")
    }

    /// The store that a server would use.
    fn root(&self) -> PathBuf {
        self.store.join("jetstream")
    }

    /// What is beside that store.
    fn others(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.store).expect("a directory").flatten();
        let paths = entries.map(|entry| entry.path());
        paths.filter(|path| *path != self.root()).collect()
    }

    /// `trunkline WORDS -c FILE`.
    fn command(&self, words: &[&str]) -> Command {
        let program = trunkline().command();
        let mut command = Command::new(program.get_program());
        command.args(words).arg("-c").arg(&self.config);
        command
    }

    /// Runs a command that must end with this code. Returns all that it says.
    #[track_caller]
    fn run(&self, words: &[&str], code: i32) -> String {
        let output = self.command(words).output().expect("the command starts");
        let text = text_of(&output);
        assert_eq!(output.status.code(), Some(code), "{words:?}: {text}");
        text
    }
}
