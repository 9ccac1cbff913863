//! Reads a context of the `nats` CLI: a JSON file with URLs, a login and JetStream settings.

use super::{Failure, failure};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// The contents of a context file. The CLI writes an empty string for each unused setting.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Context {
    pub(super) url: String,
    pub(super) user: String,
    pub(super) password: String,
    pub(super) token: String,
    pub(super) creds: String,
    pub(super) nkey: String,
    pub(super) user_jwt: String,
    pub(super) user_seed: String,
    pub(super) cert: String,
    pub(super) key: String,
    pub(super) ca: String,
    pub(super) tls_first: bool,
    pub(super) inbox_prefix: String,
    pub(super) jetstream_domain: String,
    pub(super) jetstream_api_prefix: String,
    socks_proxy: String,
    nsc: String,
}

impl Context {
    /// Reads a context. `name` is a name listed by `nats context ls`, or the path of a context
    /// file.
    pub(super) fn read(name: &str) -> Result<Context, Failure> {
        let path = if name.contains('/') || Path::new(name).is_file() {
            PathBuf::from(name)
        } else {
            context_dir().join(format!("{name}.json"))
        };
        let context_error =
            |text: String| failure(format!("context {name} ({}): {text}", path.display()));
        let text = fs::read_to_string(&path).map_err(|error| context_error(error.to_string()))?;
        // Skip a byte order mark, if there is one.
        let context: Context = serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| context_error(error.to_string()))?;
        if !context.socks_proxy.is_empty() {
            return Err(context_error("`socks_proxy` is not supported".to_owned()));
        }
        if !context.nsc.is_empty() {
            let text = "`nsc` lookups are not supported; set `url` and `creds` instead";
            return Err(context_error(text.to_owned()));
        }
        Ok(context)
    }
}

fn context_dir() -> PathBuf {
    let config = env::var_os("XDG_CONFIG_HOME").filter(|path| !path.is_empty());
    let config = config.map_or_else(|| home().join(".config"), PathBuf::from);
    config.join("nats/context")
}

fn home() -> PathBuf {
    env::home_dir().unwrap_or_default()
}

/// Returns the setting, or `None` if it is empty.
pub(super) fn text(setting: &str) -> Option<String> {
    (!setting.is_empty()).then(|| setting.to_owned())
}

/// Returns a setting as a path. Like the CLI, this expands `~` and environment variables.
pub(super) fn file(setting: &str) -> Option<PathBuf> {
    let expand = |part: &str| match part.strip_prefix('$') {
        Some(name) => env::var_os(name.trim_matches(['{', '}'])).map(PathBuf::from),
        None => (part == "~").then(home),
    };
    let parts = text(setting)?;
    let parts = parts.split('/').map(|part| match expand(part) {
        Some(expanded) => expanded.to_string_lossy().into_owned(),
        None => part.to_owned(),
    });
    Some(parts.collect::<Vec<_>>().join("/").into())
}
