//! The two directions of a connection.

/// The direction in which payload goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// From the outside to the guest.
    ToGuest,
    /// From the guest to the outside.
    FromGuest,
}

impl Flow {
    /// The opposite direction.
    #[must_use]
    pub fn reverse(self) -> Self {
        match self {
            Self::ToGuest => Self::FromGuest,
            Self::FromGuest => Self::ToGuest,
        }
    }
}
