//! The releases of Ursa, and their feature levels.

use std::{fmt, str::FromStr};

/// The text before Ursa's own number, in the version that control planes report to Kuma's tools.
const OWN_NUMBER: &str = ".ursa.";

/// A release of Ursa, such as 0.7. Releases that differ only in the third number know the same resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UrsaRelease(u16, u16);

impl UrsaRelease {
    /// Stands for Kuma where a zone's release is compared. It is older than every release.
    pub const KUMA: Self = Self(0, 0);
    pub const V0_7: Self = Self(0, 7);
    pub const V0_8: Self = Self(0, 8);
    /// The release of this build.
    pub const CURRENT: Self = Self::V0_8;
    /// The releases that this build tells apart, with their feature levels, oldest first. A release that adds a kind, a value, a protecting
    /// field or a migration needs a new level.
    const LEVELS: [(Self, u32); 2] = [(Self::V0_7, 3), (Self::V0_8, 4)];

    /// Returns the releases from 0.7 up to that of this build, oldest first.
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
        Self::all().rfind(|release| release.level() <= level).unwrap_or(Self::V0_7)
    }

    /// Reads a version such as `0.7.1` or `3.0.0-preview.ursa.0.7.1`.
    pub fn of_version(version: &str) -> Option<Self> {
        version.rsplit_once(OWN_NUMBER).map_or(version, |(_, own)| own).parse().ok()
    }

    /// Like [`UrsaRelease::of_version`], for the version of a control plane. Returns `None` for Kuma.
    pub fn of_control_plane(version: &str) -> Option<Self> {
        Self::of_version(version).filter(|_| version.contains(OWN_NUMBER))
    }
}

/// The error for a text that does not begin with two numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be a version such as 0.7")]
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
