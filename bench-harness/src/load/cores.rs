//! Selects the cores for the load threads.

use super::LoadError;

/// Returns the cores for generating load next to a local server: up to half of this process's
/// cores, taken from the end of those that the server is not pinned to. Empty if there is no core
/// to spare.
pub fn spare_cores(pinned_by_server: &[usize]) -> Vec<usize> {
    select_spare(&allowed_cores().unwrap_or_default(), pinned_by_server)
}

/// The cores of this process that [`spare_cores`] leaves to an unpinned server.
pub fn server_cores() -> Vec<usize> {
    let mut cores = allowed_cores().unwrap_or_default();
    let load_cores = select_spare(&cores, &[]);
    cores.retain(|core| !load_cores.contains(core));
    cores
}

/// Rejects cores outside this process's affinity mask.
pub(super) fn check(pin: &[usize]) -> Result<(), LoadError> {
    let Some(allowed) = allowed_cores().filter(|_| !pin.is_empty()) else {
        return Ok(());
    };
    match pin.iter().find(|core| !allowed.contains(core)) {
        None => Ok(()),
        Some(core) => Err(LoadError::Settings(format!(
            "core {core} does not exist or is not allowed. This process may use {allowed:?}"
        ))),
    }
}

fn select_spare(allowed_cores: &[usize], pinned_by_server: &[usize]) -> Vec<usize> {
    let mut free = allowed_cores.to_vec();
    free.retain(|core| !pinned_by_server.contains(core));
    free.split_off(free.len().saturating_sub(allowed_cores.len() / 2))
}

fn allowed_cores() -> Option<Vec<usize>> {
    let cores = core_affinity::get_core_ids()?;
    Some(cores.into_iter().map(|core| core.id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_threads_get_the_last_half_of_the_cores() {
        assert_eq!(select_spare(&[0, 1], &[]), [1]);
        assert_eq!(select_spare(&[0, 1, 4, 5, 6], &[]), [5, 6]);
        assert_eq!(
            select_spare(&[3], &[]),
            [0; 0],
            "one core is for the server too"
        );
    }

    #[test]
    fn load_threads_stay_off_the_cores_of_a_pinned_server() {
        assert_eq!(select_spare(&[0, 1], &[1]), [0]);
        assert_eq!(select_spare(&[0, 1, 2, 3], &[1, 2, 3]), [0]);
        assert_eq!(select_spare(&[0, 1], &[0, 1]), [0; 0]);
    }

    #[test]
    fn a_missing_core_is_rejected() {
        let error = check(&[usize::MAX]).unwrap_err();
        assert!(error.to_string().contains("does not exist"), "{error}");
        assert!(check(&[]).is_ok());
    }
}
