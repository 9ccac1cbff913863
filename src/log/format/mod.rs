//! The forms in which a log writes to files and to other replicas.

pub(crate) mod body;
pub(crate) mod changes;
pub(crate) mod checkpoint;
pub(crate) mod file_op;
pub(crate) mod head;
pub(crate) mod manifest;
pub(crate) mod ranges;
pub(crate) mod record;
pub(crate) mod scan;
