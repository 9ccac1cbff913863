//! Signs S3 requests. `reqsign` fetches and renews the credentials, and this file supplies it with
//! HTTP, file access and hashes. Any call may block.
//!
//! Invariant: only the configured credential source is queried. The usual default chain of sources
//! is not used, because it ends by contacting the instance metadata address.

use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use reqsign_aws_v4::{
    AssumeRoleWithWebIdentityCredentialProvider, Credential, ECSCredentialProvider,
    EnvCredentialProvider, IMDSv2CredentialProvider, RequestSigner,
};
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{Context, Error, FileRead, HttpSend, OsEnv, Signer};
use std::path::PathBuf;
use std::time::Duration;
use trunkline_configuration::config::archive::{Archive, CredentialSource};
use trunkline_configuration::model::ResolverTls;
use trunkline_net::https;
use trunkline_net::tls_files::ThisMachine;
use trunkline_protocols::wire::tls::acceptor::TlsEnv;
use ureq::Agent;
use ureq::http::request::Parts;
use ureq::http::{Request, Response};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Inactivity timeout. A request may take long on a slow link, but must not stall for longer than
/// this.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_CONNECTIONS: usize = 16;

#[derive(Debug)]
pub(super) struct Signing {
    signer: Signer<Credential>,
    /// What an operator should check if there are no credentials.
    advice: &'static str,
}

/// Supplies `reqsign` with HTTP, file access and hashes.
#[derive(Clone, Copy, Debug)]
struct SigningEnv;

impl Signing {
    pub(super) fn new(options: &Archive) -> Signing {
        let context = Context::new()
            .with_env(OsEnv)
            .with_file_read(SigningEnv)
            .with_http_send(SigningEnv)
            .with_crypto(SigningEnv);

        let s3_signer = RequestSigner::new("s3", &options.region);
        let (signer, advice) = match options.credentials {
            CredentialSource::Environment => (
                Signer::new(context, EnvCredentialProvider::new(), s3_signer),
                "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ),
            CredentialSource::WebIdentity => {
                let provider = AssumeRoleWithWebIdentityCredentialProvider::new()
                    .with_region(options.region.clone())
                    .with_regional_sts_endpoint();
                (
                    Signer::new(context, provider, s3_signer),
                    "check AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE",
                )
            }
            CredentialSource::Container => (
                Signer::new(context, ECSCredentialProvider::new(), s3_signer),
                "check AWS_CONTAINER_CREDENTIALS_FULL_URI or AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
            ),
            CredentialSource::Instance => (
                Signer::new(context, IMDSv2CredentialProvider::new(), s3_signer),
                "check the role of the instance, and the hop limit of its metadata service",
            ),
        };
        Signing { signer, advice }
    }

    pub(super) fn sign(&self, request: &mut Parts) -> Result<(), String> {
        futures_lite::future::block_on(self.signer.sign(request, None)).map_err(|error| {
            format!(
                "there are no valid credentials: {} ({:.200})",
                self.advice,
                error.to_string().escape_debug().to_string()
            )
        })
    }
}

/// Builds an HTTP client for the host of `url`. It follows no redirects, and uses no proxy.
pub(super) fn agent_for(url: &str, ca_file: Option<PathBuf>) -> Result<Agent, String> {
    let config = Agent::config_builder()
        .timeout_resolve(Some(CONNECT_TIMEOUT))
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_per_read(Some(STALL_TIMEOUT))
        .timeout_per_write(Some(STALL_TIMEOUT))
        .max_idle_connections(MAX_IDLE_CONNECTIONS)
        .max_idle_connections_per_host(MAX_IDLE_CONNECTIONS)
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .build();

    if url.starts_with("https:") {
        let tls = ResolverTls {
            ca_file,
            ..ResolverTls::default()
        };
        https::agent(config, &tls, |path| ThisMachine.read(path))
    } else {
        Ok(config.new_agent())
    }
}

impl HttpSend for SigningEnv {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let to_error = |error: ureq::Error| Error::unexpected(error.to_string());
        let agent = agent_for(&request.uri().to_string(), None).map_err(Error::unexpected)?;
        let response = if request.method() == "GET" {
            agent.run(request.map(|_| ()))
        } else {
            agent.run(request.map(|body| body.to_vec()))
        };

        let (head, mut body) = response.map_err(to_error)?.into_parts();
        let body = body.read_to_vec().map_err(to_error)?;
        Ok(Response::from_parts(head, body.into()))
    }
}

impl FileRead for SigningEnv {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>, Error> {
        std::fs::read(path).map_err(Error::from)
    }
}

impl CryptoProvider for SigningEnv {
    fn sha256(&self, input: &[u8]) -> Result<[u8; 32], Error> {
        Ok(digest::digest(&digest::SHA256, input)
            .as_ref()
            .try_into()
            .expect("SHA-256 has 32 bytes"))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32], Error> {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input);
        Ok(tag.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    fn sha1(&self, _input: &[u8]) -> Result<[u8; 20], Error> {
        Err(Error::unexpected(
            "signatures of version 4 do not use SHA-1",
        ))
    }

    fn hmac_sha1(&self, _key: &[u8], input: &[u8]) -> Result<[u8; 20], Error> {
        self.sha1(input)
    }
}
