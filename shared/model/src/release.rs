//! The releases of Ursa, and their feature levels.

use std::{fmt, str::FromStr};

/// The text before Ursa's own number, in the version that control planes report to Kuma's tools.
const OWN_NUMBER: &str = ".ursa.";

/// A release of Ursa, such as 0.4. Releases that differ only in the third number know the same resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UrsaRelease(u16, u16);

impl UrsaRelease {
    pub const V0_1: Self = Self(0, 1);
    pub const V0_2: Self = Self(0, 2);
    pub const V0_3: Self = Self(0, 3);
    pub const V0_4: Self = Self(0, 4);
    pub const V0_5: Self = Self(0, 5);
    pub const V0_6: Self = Self(0, 6);
    pub const V0_7: Self = Self(0, 7);
    /// The release of this build.
    pub const CURRENT: Self = Self::V0_7;
    /// All releases with their feature levels, oldest first. A release that adds a kind, a value or a protecting field needs a new level.
    const LEVELS: [(Self, u32); 7] = [
        (Self::V0_1, 1),
        (Self::V0_2, 1),
        (Self::V0_3, 1),
        (Self::V0_4, 1),
        (Self::V0_5, 2),
        (Self::V0_6, 3),
        (Self::V0_7, 3),
    ];

    /// Returns all releases up to that of this build, oldest first.
    pub fn all() -> impl DoubleEndedIterator<Item = Self> {
        Self::LEVELS.into_iter().map(|(release, _)| release)
    }

    /// Returns the highest feature level that this release supports.
    pub fn level(self) -> u32 {
        let reached = Self::LEVELS.into_iter().rfind(|(release, _)| *release <= self);
        reached.map_or(1, |(_, level)| level)
    }

    /// Returns the newest release that a node can run if it supports levels up to `level`.
    pub fn of_level(level: u32) -> Self {
        Self::all().rfind(|release| release.level() <= level).unwrap_or(Self::V0_1)
    }

    /// Reads a version such as `0.5.1` or `3.0.0-preview.ursa.0.5.1`. Returns `None` for the number 0.1, which 0.1 to 0.4 all report.
    pub fn of_version(version: &str) -> Option<Self> {
        let own = version.rsplit_once(OWN_NUMBER).map_or(version, |(_, own)| own);
        own.parse().ok().filter(|release| *release >= Self::V0_5)
    }

    /// Like [`UrsaRelease::of_version`], for the version of a control plane. Returns `None` for Kuma.
    pub fn of_control_plane(version: &str) -> Option<Self> {
        Self::of_version(version).filter(|_| version.contains(OWN_NUMBER))
    }
}

/// The error for a text that does not begin with two numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be a version such as 0.4")]
pub struct ParseReleaseError;

impl FromStr for UrsaRelease {
    type Err = ParseReleaseError;

    fn from_str(text: &str) -> Result<Self, ParseReleaseError> {
        let mut numbers = text.split('.').map(|number| number.parse().ok());
        let (major, minor) = numbers.next().flatten().zip(numbers.next().flatten()).ok_or(ParseReleaseError)?;
        Ok(Self(major, minor))
    }
}

impl fmt::Display for UrsaRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}
