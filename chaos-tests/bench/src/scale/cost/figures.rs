//! Collects the measurements of each round, and reports the medians of Ursa and its peers side by side.
use serde_json::json;
use ursa_harness::report::ScenarioReport;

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

fn median(values: &[f64]) -> Option<f64> {
    values.get(values.len() / 2).copied()
}

/// Returns the ratio of two systems' medians of a figure, or `None` if one of them was not measured.
pub(super) fn ratio(ours: &[Figures], theirs: &[Figures], name: &str) -> Option<f64> {
    Some(median_of(ours, name)? / median_of(theirs, name)?)
}

/// Returns the median of the measurement `name` in all rounds.
pub(super) fn median_of(rounds: &[Figures], name: &str) -> Option<f64> {
    median(&sorted(rounds, name))
}

/// Reports the median, minimum and maximum of each figure.
pub(super) fn report_results(ours: &[Figures], peers: [(&str, &[Figures]); 2], report: &mut ScenarioReport) {
    let shown = |values: &[f64]| Some(format!("{:.2} ({:.2} to {:.2})", median(values)?, values.first()?, values.last()?));
    for (name, unit, _) in ours.iter().take(1).flat_map(|round| &round.0) {
        let own = sorted(ours, name);
        let mut text = format!("{} {unit}", shown(&own).unwrap_or_default());
        let mut about = json!({"ursa": median(&own), "unit": unit});
        for (peer, theirs) in peers {
            let other = sorted(theirs, name);
            if let (Some(shown), Some(ratio)) = (shown(&other), ratio(ours, theirs, name)) {
                text += &format!(", {peer} {shown}: ratio {ratio:.2}");
            }
            about[peer.to_lowercase()] = json!(median(&other));
        }
        report.about(name, about);
        report.fact(name, text);
    }
}
