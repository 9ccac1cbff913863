//! Which options a reload of the configuration file changes, and whether it may.
//!
//! *Control path.* Pure. Each row of the table says what a change of its option means
//! ([`super::table::Reload`]).

use super::table::{Options, Row, TABLE};
use trunkline_base::cold::SortCold;

/// The changes from the old options to the new ones, as lines for the log.
///
/// # Errors
/// nats-server's text about the first option that cannot change while the server runs.
pub fn changes(old: &Options, new: &Options) -> Result<Vec<String>, String> {
    let mut rows: Vec<(usize, &Row)> = TABLE
        .iter()
        .filter_map(|row| Some((place(row.field()?), row)))
        .collect();
    rows.sort_cold_by_key(|(place, _)| *place);
    let mut lines = Vec::new();
    for (_, row) in rows {
        lines.extend(row.compare(old, new)?);
    }
    Ok(lines)
}

/// Whether accounts and users are all that has changed.
pub fn changes_accounts_only(old: &Options, new: &Options) -> bool {
    let with_old_accounts = Options {
        config_file: old.config_file.clone(),
        accounts: old.accounts.clone(),
        auth: old.auth.clone(),
        ..new.clone()
    };
    with_old_accounts == *old
}

/// The place of a field in nats-server's `Options`. Fields that nats-server does not have come
/// last.
fn place(field: &str) -> usize {
    let known = FIELDS.split_ascii_whitespace();
    known.take_while(|known| *known != field).count()
}

/// The fields of nats-server's `Options` in their order (2.15.1). nats-server reports changes in
/// this order, and refuses the first one that it cannot apply.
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
