//! The order of servers in a round, and the rate at which they are compared.

/// Returns the order of the servers in a round. Every second round is reversed (A B, B A, …), so
/// that drift in the machine's speed favours no server.
pub(crate) fn run_order(round: usize, servers: &[usize]) -> Vec<usize> {
    let mut order = servers.to_vec();
    if round % 2 == 1 {
        order.reverse();
    }
    order
}

/// Returns half of the slowest server's publish rate at saturation, rounded down to two significant
/// digits. Returns `None` if that is below one message per second.
pub(crate) fn shared_rate(saturation_per_s: impl IntoIterator<Item = f64>) -> Option<f64> {
    let slowest = saturation_per_s.into_iter().reduce(f64::min)?;
    let half = slowest / 2.0;
    if half < 1.0 {
        return None;
    }
    let step = 10f64.powf(half.log10().floor() - 1.0);
    Some(((half / step).floor() * step).round())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_turns_from_round_to_round() {
        let order: Vec<_> = (0..4).map(|round| run_order(round, &[0, 1])).collect();
        assert_eq!(order, [[0, 1], [1, 0], [0, 1], [1, 0]]);
        assert_eq!(run_order(1, &[0, 2, 3]), [3, 2, 0]);
    }

    #[test]
    fn the_shared_rate_is_half_of_the_slowest() {
        assert_eq!(shared_rate([2_000_000.0, 1_234_567.0]), Some(610_000.0));
        assert_eq!(shared_rate([84.0]), Some(42.0));
        assert_eq!(shared_rate([1.0]), None);
        assert_eq!(shared_rate([]), None);
    }
}
