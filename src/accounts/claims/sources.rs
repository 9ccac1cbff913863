//! CIDR ranges from which a user may connect, such as `10.0.0.0/8`.

use std::net::IpAddr;

/// Whether `address` is in one of the ranges. An empty list allows every address.
pub fn is_allowed_source(ranges: &[String], address: Option<IpAddr>) -> bool {
    if ranges.is_empty() {
        return true;
    }
    let Some(address) = address.map(|address| address.to_canonical()) else {
        return false;
    };
    let mut ranges = ranges.iter().filter_map(|range| parse(range));
    ranges.any(|(network, prefix_len)| match (network, address) {
        (IpAddr::V4(network), IpAddr::V4(address)) => {
            let common_bits = (u32::from(network) ^ u32::from(address)).leading_zeros();
            common_bits >= prefix_len
        }
        (IpAddr::V6(network), IpAddr::V6(address)) => {
            let common_bits = (u128::from(network) ^ u128::from(address)).leading_zeros();
            common_bits >= prefix_len
        }
        _ => false,
    })
}

/// Whether `text` is a valid CIDR range.
pub(super) fn is_range(text: &str) -> bool {
    parse(text).is_some()
}

/// Parses a CIDR range into its network address and prefix length.
fn parse(range: &str) -> Option<(IpAddr, u32)> {
    let (network, prefix_len) = range.split_once('/')?;
    let network: IpAddr = network.parse().ok()?;
    if !prefix_len.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let prefix_len: u32 = prefix_len.parse().ok()?;
    let prefix_len_max = if network.is_ipv4() { 32 } else { 128 };

    // As in Go, a range within `::ffff:0:0/96` is treated as an IPv4 range.
    let range = match (network, prefix_len.checked_sub(96)) {
        (IpAddr::V6(_), Some(rest)) if network.to_canonical().is_ipv4() => {
            (network.to_canonical(), rest)
        }
        _ => (network, prefix_len),
    };
    (prefix_len <= prefix_len_max).then_some(range)
}
