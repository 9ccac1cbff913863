//! The handshake phase that reads the WebSocket upgrade request, over TLS if there is any.

use super::{Established, Greeting, Handshake, Phase, PollResult, Rejection, Step};
use crate::wire::tls::TlsInfo;
use crate::wire::tls::stream::{KeysExhausted, Opened, Stream};
use crate::wire::websocket::framing::Framing;
use crate::wire::websocket::upgrade::{self, REQUEST_BYTES_MAX};
use std::sync::Arc;
use trunkline_base::clock::MonoTime;

/// A partially received upgrade request.
#[derive(Debug)]
pub(super) struct Upgrade {
    tls: Option<(Box<Stream>, Box<TlsInfo>)>,
    request: Vec<u8>,
}

impl Upgrade {
    pub(super) fn new(tls: Option<(Box<Stream>, Box<TlsInfo>)>) -> Upgrade {
        Upgrade {
            tls,
            request: Vec::new(),
        }
    }

    /// Consumes received bytes from `input`, decrypting them if there is TLS.
    ///
    /// # Errors
    /// If the TLS stream has ended.
    fn receive(&mut self, input: &mut Vec<u8>, outgoing: &mut Vec<u8>) -> Result<(), String> {
        let Some((stream, _)) = &mut self.tls else {
            self.request.append(input);
            return Ok(());
        };
        let consumed = stream.open(input, outgoing, |record| {
            if let Opened::Data(plain) = record {
                self.request.extend_from_slice(plain);
            }
            self.request.len() < REQUEST_BYTES_MAX
        });
        let consumed = consumed.map_err(|_| "TLS was closed before the request".to_owned())?;
        input.drain(..consumed);
        Ok(())
    }

    fn respond(&mut self, response: &[u8], outgoing: &mut Vec<u8>) -> Result<(), KeysExhausted> {
        match &mut self.tls {
            None => outgoing.extend_from_slice(response),
            Some((stream, _)) => {
                stream.seal(std::iter::once(response), response.len(), outgoing)?;
            }
        }
        Ok(())
    }
}

impl Handshake {
    /// Responds to the upgrade request once it is complete.
    pub(super) fn upgrade(&mut self, now: MonoTime, outgoing: &mut Vec<u8>) -> PollResult {
        let Phase::Upgrade(mut upgrade) = std::mem::replace(&mut self.phase, Phase::Done) else {
            return PollResult::Wait;
        };
        let Some(policy) = &self.listener_policy.websocket else {
            return PollResult::Wait;
        };

        let len_before = upgrade.request.len();
        if let Err(reason) = upgrade.receive(&mut self.buffer, outgoing) {
            return self.reject(Rejection::Upgrade(reason));
        }

        let is_secure = upgrade.tls.is_some();
        let result = if upgrade::may_be_complete(&upgrade.request, len_before) {
            upgrade::respond(&upgrade.request, is_secure, policy)
        } else {
            Ok(None)
        };
        let accepted = match result {
            Ok(Some(accepted)) => accepted,
            Ok(None) if now >= self.deadline => {
                return self.reject(Rejection::Upgrade(
                    "timed out waiting for the request".to_owned(),
                ));
            }
            Ok(None) => {
                self.phase = Phase::Upgrade(upgrade);
                return PollResult::Wait;
            }
            Err(rejected) => {
                // The connection is closed whether or not this succeeds.
                let _ = upgrade.respond(&rejected.response, outgoing);
                if let Some((stream, _)) = &mut upgrade.tls {
                    stream.close_notify(outgoing);
                }
                return self.reject(Rejection::Upgrade(rejected.reason));
            }
        };

        if upgrade.respond(&accepted.response, outgoing).is_err() {
            return self.reject(Rejection::Upgrade(
                "TLS keys have reached their usage limit".to_owned(),
            ));
        }

        let framing = Framing::new(Arc::clone(policy), accepted.negotiated);
        let greeting = Greeting {
            is_leaf: accepted.info.is_leaf,
            is_mqtt: accepted.info.is_mqtt,
            disable_s2: accepted.info.disable_s2,
            ..self.greeting(true)
        };
        PollResult::Emit(Step::Open(Established {
            tls: upgrade.tls,
            websocket: Some((Box::new(framing), Box::new(accepted.info))),
            greeting: Some(greeting),
        }))
    }
}
