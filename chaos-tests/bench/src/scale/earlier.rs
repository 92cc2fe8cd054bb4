//! Compares a figure with that of an earlier release.
//!
//! The bounds are ratios to 0.4. For a comparison with a later release, they are divided by the ratio that it had to 0.4. So they allow the
//! same cost, whichever release runs.
use std::path::Path;

use anyhow::Context as _;
use ursa_harness::report::{Bound, Report};

/// The releases with which benchmarks can compare, from the oldest.
const RELEASES: [&str; 3] = ["0.4", "0.5", "0.6"];

/// One of the [`RELEASES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Release(pub(super) &'static str);

/// A figure that is judged against an earlier release.
pub(super) struct Comparison {
    pub(super) name: &'static str,
    /// The bound of the ratio to 0.4.
    pub(super) bound: Bound,
    /// The measured ratio of each later release to the one before it, with release builds.
    pub(super) ratios: [f64; RELEASES.len() - 1],
}

impl Release {
    /// Asks the programs in `folder` for their release.
    pub(super) async fn of(folder: Option<&Path>) -> anyhow::Result<Option<Self>> {
        let Some(program) = folder.map(|folder| folder.join("zone-cp")) else {
            return Ok(None);
        };
        let output = tokio::process::Command::new(&program).arg("--version").output().await;
        let output = output.with_context(|| format!("cannot run {}", program.display()))?;
        Self::parse(&String::from_utf8_lossy(&output.stdout)).map(Some)
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let known = RELEASES.into_iter().find(|name| text.starts_with(&format!("zone-cp {name}.")));
        known.map(Self).with_context(|| {
            let (found, wanted) = (text.trim(), RELEASES.join(" or "));
            format!("the earlier programs are {found:?}: give a folder with those of {wanted}")
        })
    }
}

impl Comparison {
    /// Judges the ratio to a release, or reports that none was measured.
    pub(super) fn judge(&self, measured: Option<(Release, f64)>, report: &mut Report) {
        let Some((Release(release), ratio)) = measured else {
            return report.skip(
                &format!("{}, against an earlier release", self.name),
                "give its programs with OLD=FOLDER",
            );
        };
        let since_oldest = RELEASES.iter().take_while(|earlier| **earlier != release).count();
        let base: f64 = self.ratios.iter().take(since_oldest).product();
        let bound = Bound {
            aim: self.bound.aim / base,
            limit: self.bound.limit / base,
        };
        report.judge(&format!("{}, against {release}", self.name), ratio, bound, "");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_releases_allow_the_same_cost_and_another_is_refused() {
        let comparison = Comparison {
            name: "time",
            bound: Bound::strict(0.75),
            ratios: [0.5, 3.0],
        };
        for (version, ratio, failures) in [
            ("0.4.0", 0.75, 0),
            ("0.4.0", 0.76, 1),
            ("0.5.0", 1.5, 0),
            ("0.5.0", 1.51, 1),
            ("0.6.0", 0.5, 0),
            ("0.6.0", 0.51, 1),
        ] {
            let (mut report, release) = (Report::quiet(""), Release::parse(&format!("zone-cp {version}")).unwrap());
            comparison.judge(Some((release, ratio)), &mut report);
            assert_eq!(report.failures().len(), failures, "{version} {ratio}");
        }
        assert!(Release::parse("zone-cp 0.50.0").is_err());
    }
}
