//! Collects the measurements of each round, and reports the medians of Ursa and Kuma side by side.
use serde_json::json;
use ursa_harness::report::Report;

/// The measurements of one round: name, unit and value. Lower is better for all of them.
#[derive(Clone, Debug, Default)]
pub(super) struct Figures(Vec<(&'static str, &'static str, f64)>);

impl Figures {
    pub(super) fn add(&mut self, name: &'static str, unit: &'static str, value: f64) {
        self.0.push((name, unit, value));
    }

    pub(super) fn add_memory(&mut self, name: &'static str, bytes: u64) {
        self.add(name, "MiB", bytes as f64 / f64::from(1 << 20));
    }
}

/// Collects the values of the measurement `name` from all rounds, sorted in ascending order.
fn sorted(rounds: &[Figures], name: &str) -> Vec<f64> {
    let all = rounds.iter().flat_map(|round| &round.0);
    let mut values: Vec<f64> = all.filter(|(of, ..)| *of == name).map(|(.., value)| *value).collect();
    values.sort_by(f64::total_cmp);
    values
}

/// Reports the median, minimum and maximum of each figure.
pub(super) fn report_results(ours: &[Figures], peers: &[Figures], report: &mut Report) {
    let median = |values: &[f64]| values.get(values.len() / 2).copied();
    let shown = |values: &[f64]| Some(format!("{:.2} ({:.2} to {:.2})", median(values)?, values.first()?, values.last()?));
    for (name, unit, _) in ours.iter().take(1).flat_map(|round| &round.0) {
        let (own, other) = (sorted(ours, name), sorted(peers, name));
        let mut text = format!("{} {unit}", shown(&own).unwrap_or_default());
        if let (Some(shown), Some(own), Some(other)) = (shown(&other), median(&own), median(&other)) {
            text += &format!(", Kuma {shown}: ratio {:.2}", own / other);
        }
        report.about(name, json!({"ursa": median(&own), "kuma": median(&other), "unit": unit}));
        report.fact(name, text);
    }
}
