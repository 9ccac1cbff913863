//! Parses the bodies of requests to the catalog. *Control path.*

use crate::api::{self, Kind, RestoreRequest, Server};
use crate::config::{self, StreamConfig};
use crate::errors::{self, ApiError};
use crate::json;
use crate::stream::Request;
use serde::de::DeserializeOwned;

/// Parses the JSON body of a request.
pub fn read<T: DeserializeOwned>(body: &[u8], server: &Server) -> Result<T, ApiError> {
    json::read(body, server.unknown_fields).map_err(|text| errors::INVALID_JSON.with(text))
}

/// Parses a body that the client may leave out.
pub fn read_options<T: DeserializeOwned + Default>(
    body: &[u8],
    server: &Server,
) -> Result<T, ApiError> {
    if json::has_options(body) {
        read(body, server)
    } else {
        Ok(T::default())
    }
}

/// Parses the body of a create or update request.
pub(super) fn read_config(
    request: &Request<'_>,
    server: &Server,
) -> Result<StreamConfig, ApiError> {
    let mut config: StreamConfig = read(request.body, server)?;
    if !api::is_dry_run(request.headers) {
        return Ok(config);
    }

    if !config.name.is_empty() {
        return Err(errors::STREAM_INVALID_CONFIG
            .with("leave out the name in a dry run, or other servers would make the change"));
    }
    request.call.stream.clone_into(&mut config.name);
    Ok(config)
}

/// Parses the configuration in a create or restore request, and runs the checks that involve no
/// other stream.
pub(super) fn read_new_config(
    request: &Request<'_>,
    server: &Server,
) -> Result<StreamConfig, ApiError> {
    let is_restore = request.call.kind == Kind::Restore;
    let config = if is_restore {
        read_backup_config(request, server)?
    } else {
        read_config(request, server)?
    };

    if config.name != request.call.stream {
        return Err(errors::STREAM_MISMATCH);
    }
    if config.name.contains(['/', '\\']) {
        return Err(errors::STREAM_NAME_CONTAINS_PATH_SEPARATORS);
    }
    config::filling::check_new(&config)?;

    // A backup holds the configuration of an existing stream, which the remaining checks are not
    // for.
    if is_restore {
        return Ok(config);
    }
    let reject = |text: &str| Err(errors::STREAM_INVALID_CONFIG.with(text));
    if config.sealed {
        return reject("stream configuration for create can not be sealed");
    }
    if config.mirror_direct && config.mirror.is_none() {
        return reject("stream has no mirror but does have mirror direct");
    }
    config::check_extension_values(None, &config)?;
    Ok(config)
}

/// Parses the configuration in a restore request, which may omit the stream's name.
fn read_backup_config(request: &Request<'_>, server: &Server) -> Result<StreamConfig, ApiError> {
    if json::is_empty(request.body) {
        return Err(errors::BAD_REQUEST);
    }
    let mut config = read::<RestoreRequest>(request.body, server)?.config;
    if config.name.is_empty() {
        request.call.stream.clone_into(&mut config.name);
    }
    Ok(config)
}
