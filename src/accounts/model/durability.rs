//! The durability of a file stream: `flushed` or `written`. *Control path.* No I/O.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// A majority of the replicas has the message on stable storage.
    #[default]
    Flushed,
    /// A majority of the replicas has written the message to the kernel. The fsync follows later.
    Written,
}

impl Durability {
    pub fn from_name(name: &str) -> Option<Durability> {
        let mut variants = [Durability::Flushed, Durability::Written].into_iter();
        variants.find(|durability| durability.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Durability::Flushed => "flushed",
            Durability::Written => "written",
        }
    }
}
