//! Samples the memory of each process and the size of each data folder, and judges whether they have levelled off.
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use ursa_harness::processes::procfs;
use ursa_harness::report::{MeasurementBound, ScenarioReport};

use crate::scale::process::BenchControlPlane;
use crate::store::usage::own_memory;

/// The ratio of the mean in the last quarter of a run to the mean in the third.
const GROWTH: MeasurementBound = MeasurementBound::strict(1.05);

/// The samples of each measured size, in bytes, oldest first.
#[derive(Debug, Default)]
pub(super) struct Levels(BTreeMap<String, Vec<u64>>);

impl Levels {
    /// Measures a control plane, and the proxies that were started beside it.
    pub(super) fn sample(&mut self, site: &str, plane: &BenchControlPlane) -> anyhow::Result<()> {
        let mut add = |name: String, bytes| self.0.entry(name).or_default().push(bytes);
        add(format!("{site}: disk"), allocated(&plane.data_dir()));
        for (name, pid) in plane.fleet().pids() {
            add(format!("{site}: memory of {name}"), own_memory(pid)?);
            for (envoy, _) in procfs::descendants(pid).into_iter().filter(|(_, command)| command == "envoy") {
                add(format!("{site}: memory of {name}'s Envoy"), own_memory(envoy.pid)?);
            }
        }
        Ok(())
    }

    pub(super) fn judge(&self, report: &mut ScenarioReport) {
        for (name, samples) in &self.0 {
            let means = quarters(samples);
            let [first, second, third, last] = means;
            let detail = format!("MiB in each quarter: {first:.1}, {second:.1}, {third:.1}, {last:.1}");
            report.judge(&format!("{name}, growth"), last / third, GROWTH, &detail);
            report.about(name, Vec::from(means));
        }
    }
}

/// Returns the mean of each quarter of the samples, in MiB. An empty quarter has no number, and so fails every comparison.
fn quarters(samples: &[u64]) -> [f64; 4] {
    std::array::from_fn(|n| {
        let quarter = &samples[samples.len() * n / 4..samples.len() * (n + 1) / 4];
        quarter.iter().sum::<u64>() as f64 / quarter.len() as f64 / f64::from(1 << 20)
    })
}

/// Returns the bytes that a folder takes on its disk. Skips files that vanish meanwhile. Source: stat(2), `st_blocks`.
fn allocated(folder: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => allocated(&entry.path()),
        found => found.map_or(0, |found| found.blocks() * 512),
    };
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_memory_growth_fails_and_early_growth_passes() {
        let failed = |samples: Vec<u64>| {
            let mut report = ScenarioReport::quiet("");
            Levels([("memory".to_owned(), samples)].into()).judge(&mut report);
            report.finish().1
        };
        assert_eq!(failed((0..400).map(|n| 1000 + n).collect()), 1);
        assert_eq!(failed((0..400).map(|n| 1000 + n.min(200)).collect()), 0);
        assert_eq!(failed(Vec::new()), 1);
    }
}
