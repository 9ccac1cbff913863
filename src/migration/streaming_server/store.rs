//! A nats-streaming-server directory as the source of an import: its channels, and the settings
//! needed to read its files.

use crate::nats_server::reader::{list_dir, open_file};
use crate::streaming_server::ServerInfo;
use crate::streaming_server::old_channels::SUBSCRIPTIONS_FILE;
use crate::streaming_server::records::{Crc, RecordError};
use crate::{Conversion, STORE, StreamEntry, directory, path_error};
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
    /// Opens the store. `report` receives notes for the operator that concern the whole store.
    pub(crate) fn open(
        root: &Path,
        conversion: &Conversion,
        report: &mut dyn FnMut(&str),
    ) -> Result<StreamingStore, String> {
        let mut record_loss = |description: String| {
            if conversion.accepts_loss {
                report(&format!("LOST: {description}"));
                Ok(())
            } else {
                Err(format!("{description}. --accept-loss moves what is intact"))
            }
        };

        let path = root.join(SERVER_FILE);
        let (crc, info) = read_info(&path, conversion.crc_polynomial)?;
        match &info {
            Ok(info) if info.node_id.is_empty() => {}
            Ok(_) => record_loss(format!(
                "{} belongs to a cluster node. Its durables, and perhaps its newest messages, are \
                 in a Raft log, which is not read",
                root.display()
            ))?,
            Err(reason) => record_loss(format!("{}: {reason}", path.display()))?,
        }

        let configured = conversion.streaming.as_deref();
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
        store.report_notes(info.ok(), report)?;
        Ok(store)
    }

    fn report_notes(
        &self,
        info: Option<ServerInfo>,
        report: &mut dyn FnMut(&str),
    ) -> Result<(), String> {
        report(&format!(
            "{} is a nats-streaming-server store. Its clients, and subscriptions that are not \
             durable, do not move",
            self.root.display()
        ));

        if !self.are_limits_known {
            report(
                "Its limits are not known, so messages that they have removed may come back. To \
                 name them, add the flags of the old server, or its file",
            );
        }
        if let Some(info) = info.filter(|info| info.cluster_id != self.options.cluster_id) {
            let id = info.cluster_id;
            report(&format!("Its cluster id is {id:?}: start with -cid {id:?}"));
        }

        let channel_count = self.list()?.0.len() as u64;
        let max_channels = self.options.max_channels;
        if max_channels > 0 && channel_count > max_channels {
            report(&format!(
                "It has {channel_count} channels, and all move. With max_channels {max_channels}, clients \
                 cannot create another one"
            ));
        }
        Ok(())
    }

    /// Lists the channels, and the directories that are not channels.
    pub(crate) fn list(&self) -> Result<(Vec<StreamEntry>, Vec<PathBuf>), String> {
        let mut entries = Vec::new();
        let mut non_channels = Vec::new();
        for (name, path) in list_dir(&self.root)? {
            if !path.is_dir() || name == "lost+found" {
                continue;
            }

            // nats-streaming-server treats every directory as a channel, and creates a `subs.dat`
            // in it. So a JetStream store in this directory may look like a channel, and must be
            // excluded.
            let is_jetstream_store = name == STORE
                && (directory::is_store(&path)
                    || directory::is_nats_server_store(&path).map_err(path_error(&path))?);
            let is_channel_file =
                |(name, _): &(String, _)| name == SUBSCRIPTIONS_FILE || name.starts_with("msgs.");
            if is_jetstream_store || !list_dir(&path)?.iter().any(is_channel_file) {
                non_channels.push(path);
                continue;
            }

            entries.push(StreamEntry {
                account: self.options.account.clone(),
                name: mapping::stream_name(&name),
                path,
                origins: Vec::new(),
            });
        }
        Ok((entries, non_channels))
    }
}

/// Reads `server.dat`, and infers the store's CRC polynomial from its checksum. `polynomial` is
/// tried first. The inner error describes damage, which the operator may accept.
fn read_info(
    path: &Path,
    polynomial: Option<u32>,
) -> Result<(Crc, Result<ServerInfo, String>), String> {
    let default_crc = Crc::new(polynomial.unwrap_or(Crc::KNOWN[0]));
    let Some(file) = open_file(path)? else {
        return Ok((default_crc, Err("it is missing".to_owned())));
    };
    for crc in polynomial.into_iter().chain(Crc::KNOWN).map(Crc::new) {
        match ServerInfo::read(&file, &crc).map_err(path_error(path))? {
            Err(RecordError::Checksum) => {}
            read => return Ok((crc, read.map_err(|flaw| flaw.to_string()))),
        }
    }
    let reason =
        "its checksum is wrong. If the server had a file_crc_poly, name it with --crc-poly";
    Ok((default_crc, Err(reason.to_owned())))
}
