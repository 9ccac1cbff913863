//! The handshake phase that reads the WebSocket upgrade request, over TLS if there is any.

use super::{Established, Greeting, Handshake, Next, Phase, Refusal, Step};
use crate::wire::tls::TlsInfo;
use crate::wire::tls::stream::{KeysExhausted, Opened, Stream};
use crate::wire::websocket::framing::Framing;
use crate::wire::websocket::upgrade::{self, REQUEST_BYTES_MAX};
use std::sync::Arc;
use trunkline_base::clock::Now;

/// A partially received upgrade request.
#[derive(Debug)]
pub(super) struct Upgrade {
    secure: Option<(Box<Stream>, Box<TlsInfo>)>,
    request: Vec<u8>,
}

impl Upgrade {
    pub(super) fn new(secure: Option<(Box<Stream>, Box<TlsInfo>)>) -> Upgrade {
        Upgrade {
            secure,
            request: Vec::new(),
        }
    }

    /// Consumes received bytes from `kept`, decrypting them if there is TLS.
    ///
    /// # Errors
    /// If the TLS stream has ended.
    fn receive(&mut self, kept: &mut Vec<u8>, outgoing: &mut Vec<u8>) -> Result<(), String> {
        let Some((stream, _)) = &mut self.secure else {
            self.request.append(kept);
            return Ok(());
        };
        let taken = stream.open(kept, outgoing, |record| {
            if let Opened::Data(plain) = record {
                self.request.extend_from_slice(plain);
            }
            self.request.len() < REQUEST_BYTES_MAX
        });
        let taken = taken.map_err(|_| "TLS was closed before the request".to_owned())?;
        kept.drain(..taken);
        Ok(())
    }

    fn respond(&mut self, response: &[u8], outgoing: &mut Vec<u8>) -> Result<(), KeysExhausted> {
        match &mut self.secure {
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
    pub(super) fn upgrade(&mut self, now: Now, outgoing: &mut Vec<u8>) -> Next {
        let Phase::Upgrade(mut upgrade) = std::mem::replace(&mut self.phase, Phase::Over) else {
            return Next::Wait;
        };
        let Some(policy) = &self.listener_policy.websocket else {
            return Next::Wait;
        };
        let before = upgrade.request.len();
        if let Err(why) = upgrade.receive(&mut self.kept, outgoing) {
            return self.refuse(Refusal::Upgrade(why));
        }
        let is_secure = upgrade.secure.is_some();
        let answer = if upgrade::may_be_complete(&upgrade.request, before) {
            upgrade::answer(&upgrade.request, is_secure, policy)
        } else {
            Ok(None)
        };
        let accepted = match answer {
            Ok(Some(accepted)) => accepted,
            Ok(None) if now >= self.deadline => {
                return self.refuse(Refusal::Upgrade(
                    "timed out waiting for the request".to_owned(),
                ));
            }
            Ok(None) => {
                self.phase = Phase::Upgrade(upgrade);
                return Next::Wait;
            }
            Err(refused) => {
                // The connection is closed whether or not this succeeds.
                let _ = upgrade.respond(&refused.response, outgoing);
                if let Some((stream, _)) = &mut upgrade.secure {
                    stream.close_notify(outgoing);
                }
                return self.refuse(Refusal::Upgrade(refused.reason));
            }
        };
        if upgrade.respond(&accepted.response, outgoing).is_err() {
            return self.refuse(Refusal::Upgrade(
                "TLS keys have reached their usage limit".to_owned(),
            ));
        }
        let framing = Framing::new(Arc::clone(policy), accepted.agreement);
        let greeting = Greeting {
            is_leaf: accepted.introduction.is_leaf,
            is_mqtt: accepted.introduction.is_mqtt,
            keeps_frames: accepted.introduction.keeps_frames,
            ..self.greeting(true)
        };
        Next::Do(Step::Open(Established {
            secure: upgrade.secure,
            websocket: Some((Box::new(framing), Box::new(accepted.introduction))),
            greeting: Some(greeting),
        }))
    }
}
