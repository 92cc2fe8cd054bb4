//! Hands the flags for Helm values to the releases that they are meant for. Helm parses and checks the values.
use clap::Args;
use ursa_ctl_client::error::{Error, Result};

use crate::clusters::helm::{self, Release};
use crate::clusters::kubectl::unknown;
use crate::clusters::waiting::require;

#[derive(Args, Clone, Debug, Default)]
pub(in crate::commands) struct Flags {
    /// Where the images ursa and ursa-proxy are, such as registry.example.com/mesh
    #[arg(long, value_name = "PREFIX")]
    registry: Option<String>,
    /// A Helm value, for each chart that has it. WHERE limits it: `global`, `zones`, or a zone's name
    #[arg(long, value_name = "[WHERE:]KEY=VALUE")]
    set: Vec<String>,
    /// A file of Helm values
    #[arg(short = 'f', long, value_name = "WHERE:FILE")]
    values: Vec<String>,
}

impl Flags {
    /// Puts the flags over the values of a release. `zones` names the zones of the command.
    pub(in crate::commands) fn apply(&self, release: &mut Release, zones: &[String]) -> Result<()> {
        let merged = release.merged_values(&self.for_release(release, zones)?)?;
        let is_kept = |key: &str| helm::values::get(&release.values, key) == helm::values::get(&merged, key);
        require(
            is_kept("controlPlane.zone") && is_kept("join"),
            "`install` sets controlPlane.zone and join itself: write ZONE=CONTEXT to name a zone",
        )?;
        release.values = merged;
        Ok(())
    }

    /// Fails for a value or a file that none of the releases would get.
    pub(in crate::commands) fn require_used(&self, releases: &[Release], zones: &[String]) -> Result<()> {
        let values = self.set.iter().map(|value| (value, vec![value.clone()], Vec::new()));
        for (flag, set, values) in values.chain(self.values.iter().map(|file| (file, Vec::new(), vec![file.clone()]))) {
            let alone = Self {
                registry: None,
                set,
                values,
            };
            let flags = releases
                .iter()
                .map(|release| alone.for_release(release, zones))
                .collect::<Result<Vec<_>>>()?;
            if flags.concat().is_empty() {
                return Err(Error::usage(format!(
                    "{flag} is for a chart that these clusters do not have: name its cluster too"
                )));
            }
        }
        Ok(())
    }

    /// Returns Helm's flags for one release. Fails for an unknown key or zone.
    fn for_release(&self, release: &Release, zones: &[String]) -> Result<Vec<String>> {
        let places = Vec::from_iter(["global", "zones"].into_iter().chain(zones.iter().map(String::as_str)));
        let is_meant = |place: &str| match place {
            "global" => Ok(release.chart == helm::GLOBAL),
            "zones" => Ok(release.chart == helm::ZONE),
            zone if places.contains(&zone) => Ok(release.zone() == zone),
            other => Err(unknown("this command has no zone", other, &places)),
        };
        let mut flags = Vec::new();
        for value in &self.values {
            let parts = value.split_once(':');
            let (place, file) =
                parts.ok_or_else(|| Error::usage(format!("--values: write global:{value}, zones:{value} or ZONE:{value}")))?;
            flags.extend(is_meant(place)?.then(|| format!("--values={file}")));
        }
        if let Some(registry) = self.registry.as_deref().map(|registry| registry.trim_end_matches('/')) {
            flags.push(format!("--set=image.repository={registry}/ursa"));
            flags.extend(is_meant("zones")?.then(|| format!("--set=dataPlane.image.repository={registry}/ursa-proxy")));
        }
        let charts = [helm::GLOBAL, helm::ZONE].map(helm::defaults);
        let keys = Vec::from_iter(
            charts
                .iter()
                .filter_map(|values| values.as_object())
                .flatten()
                .map(|(key, _)| key.as_str()),
        );
        for value in &self.set {
            let key = value.split(['.', '=', '[']).next().unwrap_or_default();
            let (applies, value) = match value.split_once(':').filter(|_| key.contains(':')) {
                Some((place, value)) => (is_meant(place)?, value),
                None if keys.contains(&key) => (helm::defaults(release.chart).get(key).is_some(), value.as_str()),
                None => return Err(unknown("the charts have no value", key, &keys)),
            };
            flags.extend(applies.then(|| format!("--set={value}")));
        }
        Ok(flags)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::clusters::kubectl::Cluster;

    /// Returns whether the global control plane, east and west get a value.
    fn receivers(value: &str) -> Result<Vec<bool>> {
        let (flags, cluster) = (
            Flags {
                set: vec![value.to_owned()],
                ..Flags::default()
            },
            Cluster { context: String::new() },
        );
        let gets = |(chart, zone): (&'static str, &str)| {
            let release = Release::planned(&cluster, chart, zone, json!({"controlPlane": {"zone": zone}}));
            Ok(!flags.for_release(&release, &["east".to_owned(), "west".to_owned()])?.is_empty())
        };
        [(helm::GLOBAL, ""), (helm::ZONE, "east"), (helm::ZONE, "west")]
            .into_iter()
            .map(gets)
            .collect()
    }

    #[test]
    fn value_for_an_absent_chart_is_refused() {
        let zone = [Release::planned(&Cluster { context: String::new() }, helm::ZONE, "east", json!({}))];
        let is_used = |value: &str| {
            let flags = Flags {
                set: vec![value.to_owned()],
                ..Flags::default()
            };
            flags.require_used(&zone, &[]).is_ok()
        };
        assert_eq!(
            ["image.tag=1", "replicas=5", "global:image.tag=1"].map(is_used),
            [true, false, false]
        );
    }

    #[test]
    fn value_goes_to_the_charts_that_have_it_or_is_refused() {
        assert_eq!(receivers("image.tag=1").unwrap(), [true, true, true]);
        assert_eq!(receivers("kds.address=a:1").unwrap(), [true, false, false]);
        assert_eq!(receivers("cni.enabled=true").unwrap(), [false, true, true]);
        assert_eq!(receivers("west:ingress.address=a:1").unwrap(), [false, false, true]);
        for (value, meant) in [("storgae.size=1", "storage"), ("wets:cni.enabled=true", "west")] {
            assert!(
                receivers(value)
                    .unwrap_err()
                    .to_string()
                    .ends_with(&format!("did you mean {meant:?}?"))
            );
        }
    }
}
