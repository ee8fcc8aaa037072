//! Which links a member accepts. It reports this so that the others dial accordingly.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Which links a member has. Packets for others use them like any other link.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum LinkMode {
    /// It dials others, and others dial it.
    #[default]
    Full,
    /// It dials others, and nobody dials it.
    Outbound,
    /// It has one link, which it dials: to its parent.
    Leaf,
}

impl LinkMode {
    /// Reads the word in a member's facts. An unknown word of a newer version counts as `full`: such a member
    /// refuses unwanted links itself.
    ///
    /// # Errors
    /// Only those of the format.
    pub fn lenient<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let word = serde_json::Value::deserialize(from)?;
        Ok(serde_json::from_value(word).unwrap_or_default())
    }
}

impl fmt::Display for LinkMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Full => "full",
            Self::Outbound => "outbound",
            Self::Leaf => "leaf",
        })
    }
}
