//! A position in a store's changes, from which a client resumes: `HISTORY/REVISION`, or `HISTORY/REVISION.PART` within a revision. Clients may omit
//! the history.

use std::{fmt, str::FromStr};

use ursa_state::{HistoryId, Revision};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    /// The id of the store history that the revision belongs to. `HistoryId::default()` means the control plane's current history.
    pub(crate) history: HistoryId,
    pub(crate) revision: Revision,
    /// The number of this revision's changes that the client has already received. `None` means all of them.
    pub(crate) part: Option<usize>,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.history, self.revision)?;
        self.part.map_or(Ok(()), |part| write!(f, ".{part}"))
    }
}

/// The error for a text that is not a valid position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoPosition;

impl FromStr for Position {
    type Err = NoPosition;

    fn from_str(text: &str) -> Result<Self, NoPosition> {
        let (history, rest) = match text.split_once('/') {
            Some((history, rest)) => (history.parse().map_err(|_| NoPosition)?, rest),
            None => (HistoryId::default(), text),
        };
        let (revision, part) = match rest.split_once('.') {
            Some((revision, part)) => (revision, Some(part.parse().map_err(|_| NoPosition)?)),
            None => (rest, None),
        };
        Ok(Self {
            history,
            revision: revision.parse().map_err(|_| NoPosition)?,
            part,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_position_round_trips_as_text() {
        for part in [None, Some(3)] {
            let position = Position {
                history: HistoryId(7),
                revision: 12,
                part,
            };
            assert_eq!(position.to_string().parse(), Ok(position));
        }
        assert_eq!("12".parse::<Position>().map(|position| position.revision), Ok(12));
        for bad in ["", "x", "/12", "7/12", "12.", "12.x", "-1", "1.2.3"] {
            assert_eq!(bad.parse::<Position>(), Err(NoPosition), "{bad}");
        }
    }
}
