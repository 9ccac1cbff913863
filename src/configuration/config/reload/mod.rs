//! Determines which options a reload changes, and whether those changes are allowed.
//!
//! *Control path.* No I/O. Each table row defines how a change to its option is handled
//! ([`super::table::Reload`]).

use super::table::{Options, Row, TABLE};
use trunkline_base::cold::SortCold;

/// Compares the old and new options, and returns log lines that describe the changes.
///
/// # Errors
/// nats-server's message for the first changed option that cannot be reloaded.
pub fn changes(old: &Options, new: &Options) -> Result<Vec<String>, String> {
    let mut rows: Vec<(usize, &Row)> = TABLE
        .iter()
        .filter_map(|row| Some((field_order(row.nats_field_name()?), row)))
        .collect();
    rows.sort_cold_by_key(|(order, _)| *order);
    let mut lines = Vec::new();
    for (_, row) in rows {
        lines.extend(row.compare(old, new)?);
    }
    Ok(lines)
}

/// Whether nothing other than accounts and users has changed.
pub fn changes_accounts_only(old: &Options, new: &Options) -> bool {
    let with_old_accounts = Options {
        config_file: old.config_file.clone(),
        accounts: old.accounts.clone(),
        auth: old.auth.clone(),
        ..new.clone()
    };
    with_old_accounts == *old
}

/// The index of a field in nats-server's `Options`. Fields that nats-server lacks sort last.
fn field_order(field: &str) -> usize {
    let fields = FIELDS.split_ascii_whitespace();
    fields.take_while(|fields| *fields != field).count()
}

/// The fields of nats-server's `Options` (2.15.1), in declaration order. nats-server reports
/// changes in this order, and fails on the first one that it cannot apply.
const FIELDS: &str = "
    ConfigFile ServerName Host Port DontListen ClientAdvertise Trace Debug TraceVerbose
    TraceHeaders NoLog NoSigs NoSublistCache NoHeaderSupport DisableShortFirstPing Logtime
    LogtimeUTC MaxConn MaxSubs MaxSubTokens Nkeys Users Accounts NoAuthUser DefaultSentinel
    SystemAccount NoSystemAccount Username Password ProxyRequired ProxyProtocol Authorization
    AuthCallout PingInterval MaxPingsOut HTTPHost HTTPPort HTTPBasePath HTTPSPort AuthTimeout
    MaxControlLine MaxPayload MaxPending NoFastProducerStall Cluster Gateway LeafNode JetStream
    NoJetStreamStrict JetStreamMaxMemory JetStreamMaxStore JetStreamDomain JetStreamExtHint
    JetStreamKey JetStreamOldKey JetStreamCipher JetStreamUniqueTag JetStreamLimits JetStreamTpm
    JetStreamMaxCatchup JetStreamRequestQueueLimit JetStreamInfoQueueLimit JetStreamMetaCompact
    JetStreamMetaCompactSize JetStreamMetaCompactSync JetStreamConcurrentIOs
    StreamMaxBufferedMsgs StreamMaxBufferedSize StoreDir SyncInterval SyncAlways
    JsAccDefaultDomain Websocket MQTT ProfPort ProfBlockRate PidFile PortsFileDir LogFile
    LogSizeLimit LogMaxFiles Syslog RemoteSyslog Routes RoutesStr TLSTimeout TLS TLSVerify
    TLSMap TLSCert TLSKey TLSCaCert TLSConfig TLSPinnedCerts TLSRateLimit TLSHandshakeFirst
    TLSHandshakeFirstFallback AllowNonTLS WriteDeadline WriteTimeout MaxClosedClients
    LameDuckDuration LameDuckGracePeriod MaxTracedMsgLen TrustedKeys TrustedOperators
    AccountResolver AccountResolverTLSConfig AlwaysEnableNonce CustomClientAuthentication
    CustomRouterAuthentication CheckConfig DisableJetStreamBanner ConnectErrorReports
    ReconnectErrorReports Tags Metadata FeatureFlags OCSPConfig Proxies OCSPCacheConfig";

#[cfg(test)]
mod tests;
