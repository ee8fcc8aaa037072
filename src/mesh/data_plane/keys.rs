//! The result of a handshake.

use zeroize::Zeroizing;

use crate::data_plane::suite::Suite;

/// One secret for each direction. All keys are derived from them.
pub struct DirectionKeys {
    /// For packets that this side sends.
    pub sending: Zeroizing<[u8; 32]>,
    /// For packets that this side receives.
    pub receiving: Zeroizing<[u8; 32]>,
    /// The agreed cipher for data packets.
    pub suite: Suite,
}
