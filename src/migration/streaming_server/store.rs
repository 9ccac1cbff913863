//! A nats-streaming-server directory as the source of an import: its channels, and the settings
//! needed to read its files.

use crate::nats_server::reader::{names_in, open_file};
use crate::streaming_server::ServerInfo;
use crate::streaming_server::old_channels::SUBSCRIPTIONS_FILE;
use crate::streaming_server::records::{Crc, Flaw};
use crate::{Entry, STORE, Transfer, directory, failure};
use std::path::{Path, PathBuf};
use trunkline_configuration::config::streaming::Streaming;
use trunkline_stan::mapping;

const SERVER_FILE: &str = "server.dat";

#[derive(Debug)]
pub(crate) struct StreamingStore {
    pub(crate) root: PathBuf,
    pub(crate) crc: Crc,
    pub(crate) options: Streaming,
    /// Whether the operator supplied the options. If so, their limits are assumed to be those that
    /// nats-streaming-server ran with.
    pub(crate) are_limits_known: bool,
}

impl StreamingStore {
    /// Opens the store. `say` receives notes for the operator that concern the whole store.
    pub(crate) fn open(
        root: &Path,
        transfer: &Transfer,
        say: &mut dyn FnMut(&str),
    ) -> Result<StreamingStore, String> {
        let mut lose = |what: String| {
            if transfer.accepts_loss {
                say(&format!("LOST: {what}"));
                Ok(())
            } else {
                Err(format!("{what}. --accept-loss moves what is intact"))
            }
        };
        let path = root.join(SERVER_FILE);
        let (crc, info) = read_info(&path, transfer.crc_polynomial)?;
        match &info {
            Ok(info) if info.node_id.is_empty() => {}
            Ok(_) => lose(format!(
                "{} belongs to a cluster node. Its durables, and perhaps its newest messages, are \
                 in a Raft log, which is not read",
                root.display()
            ))?,
            Err(why) => lose(format!("{}: {why}", path.display()))?,
        }

        let configured = transfer.streaming.as_deref();
        let store = StreamingStore {
            root: root.to_owned(),
            crc,
            // The new store is for a standalone server.
            options: Streaming {
                is_in_memory: false,
                replicas: 1,
                ..configured.cloned().unwrap_or_default()
            },
            are_limits_known: configured.is_some(),
        };
        store.advise(info.ok(), say)?;
        Ok(store)
    }

    fn advise(&self, info: Option<ServerInfo>, say: &mut dyn FnMut(&str)) -> Result<(), String> {
        say(&format!(
            "{} is a store of nats-streaming-server. Its clients, and subscriptions that are not \
             durable, do not move",
            self.root.display()
        ));
        if !self.are_limits_known {
            say(
                "Its limits are not known, so messages that they have removed may come back. To \
                 name them, add the flags of the old server, or its file",
            );
        }
        if let Some(info) = info.filter(|info| info.cluster_id != self.options.cluster_id) {
            let id = info.cluster_id;
            say(&format!("Its cluster id is {id:?}: start with -cid {id:?}"));
        }
        let channels = self.list()?.0.len() as u64;
        let most = self.options.max_channels;
        if most > 0 && channels > most {
            say(&format!(
                "It has {channels} channels, and all move. With max_channels {most}, clients \
                 cannot create another one"
            ));
        }
        Ok(())
    }

    /// Lists the channels, and the directories that are not channels.
    pub(crate) fn list(&self) -> Result<(Vec<Entry>, Vec<PathBuf>), String> {
        let mut entries = Vec::new();
        let mut others = Vec::new();
        for (name, path) in names_in(&self.root)? {
            if !path.is_dir() || name == "lost+found" {
                continue;
            }
            // nats-streaming-server treats every directory as a channel, and creates a `subs.dat`
            // in it. So a JetStream store in this directory may look like a channel, and must be
            // excluded.
            let is_store = name == STORE
                && (directory::is_store(&path)
                    || directory::is_nats_server_store(&path).map_err(failure(&path))?);
            let is_own =
                |(name, _): &(String, _)| name == SUBSCRIPTIONS_FILE || name.starts_with("msgs.");
            if is_store || !names_in(&path)?.iter().any(is_own) {
                others.push(path);
                continue;
            }
            entries.push(Entry {
                account: self.options.account.clone(),
                name: mapping::stream_name(&name),
                path,
                origins: Vec::new(),
            });
        }
        Ok((entries, others))
    }
}

/// Reads `server.dat`, and infers the store's CRC polynomial from its checksum. `polynomial` is
/// tried first. The inner error describes damage, which the operator may accept.
fn read_info(path: &Path, named: Option<u32>) -> Result<(Crc, Result<ServerInfo, String>), String> {
    let likely = Crc::new(named.unwrap_or(Crc::KNOWN[0]));
    let Some(file) = open_file(path)? else {
        return Ok((likely, Err("it is missing".to_owned())));
    };
    for crc in named.into_iter().chain(Crc::KNOWN).map(Crc::new) {
        match ServerInfo::read(&file, &crc).map_err(failure(path))? {
            Err(Flaw::Checksum) => {}
            read => return Ok((crc, read.map_err(|flaw| flaw.to_string()))),
        }
    }
    let why = "its checksum is wrong. If the server had a file_crc_poly, name it with --crc-poly";
    Ok((likely, Err(why.to_owned())))
}
