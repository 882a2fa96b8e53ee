//! The two directions of a connection.

/// The direction of payload relative to the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    ToGuest,
    FromGuest,
}

impl Flow {
    #[must_use]
    pub fn reverse(self) -> Self {
        match self {
            Self::ToGuest => Self::FromGuest,
            Self::FromGuest => Self::ToGuest,
        }
    }
}
