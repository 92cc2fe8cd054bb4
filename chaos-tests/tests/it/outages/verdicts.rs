//! Compares Ursa's alarms, reports and statistics with the results that the callers got. A failed comparison lists every cell of the outage
//! matrix that is wrong.
use std::time::Duration;

use serde_json::Value;
use ursa_test_kit::wait::ConditionWaiter;

use super::mesh::{OutageCase, OutageMesh};

/// The alarm and the diagnosis that Ursa must report for the outage of one service.
pub struct ExpectedDiagnosis {
    pub service: &'static str,
    /// The field `blame` of the alarm.
    pub blame: &'static str,
    /// For each protocol of the matrix, a text that `ursactl why` must print. It is `None` if Ursa cannot detect this outage, or if the
    /// outage does not affect that protocol.
    pub words: [Option<String>; 4],
}

impl ExpectedDiagnosis {
    pub fn new(service: &'static str, blame: &'static str, words: [&str; 4]) -> Self {
        let words = words.map(|text| Some(text.to_owned()).filter(|text| !text.is_empty()));
        Self { service, blame, words }
    }

    fn cells<'a>(&'a self, mesh: &'a OutageMesh) -> impl Iterator<Item = (&'a OutageCase, &'a str)> {
        let words = |cell: &OutageCase| self.words[usize::from(cell.column.port - 80)].as_deref();
        mesh.cells_of(self.service).filter_map(move |cell| Some((cell, words(cell)?)))
    }
}

pub fn items<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    value[field].as_array().map_or(&[], Vec::as_slice)
}

/// Waits until `problems` returns an empty list.
pub async fn until_right(what: &str, problems: impl AsyncFnMut() -> Vec<String>) {
    let wait = ConditionWaiter::new(what).deadline(Duration::from_secs(100));
    wait.for_state(problems, Vec::is_empty).await;
}

/// Returns the alarms of the global control plane that are marked as `certain`. The others are only notices.
pub async fn alarms(mesh: &OutageMesh) -> Vec<Value> {
    let answer = mesh.global().get("/traffic/alarms").await.unwrap();
    let certain = items(&answer, "alarms").iter().filter(|alarm| alarm["certain"] == true);
    certain.cloned().collect()
}

fn is_about(alarm: &Value, cell: &OutageCase) -> bool {
    let mut services = items(alarm, "services").iter().chain([&alarm["service"]]);
    services.any(|service| service["name"] == cell.service) && items(alarm, "callers").iter().any(|caller| caller["workload"] == *cell.from)
}

/// Waits until each expected outage appears in one alarm with the right cause, and no other service has an alarm. Returns the alarms.
pub async fn expect_alarms(mesh: &OutageMesh, expected: &[ExpectedDiagnosis]) -> Vec<Value> {
    until_right("each outage has one alarm that names its cause", async || {
        let (alarms, mut problems) = (alarms(mesh).await, Vec::new());
        for row in expected {
            for (cell, _) in row.cells(mesh) {
                let own: Vec<&Value> = alarms.iter().filter(|alarm| is_about(alarm, cell)).collect();
                if !matches!(own[..], [alarm] if alarm["blame"] == row.blame) {
                    let found = Vec::from_iter(
                        own.iter()
                            .map(|alarm| format!("{} {} since {}", alarm["blame"], alarm["reason"], alarm["since"])),
                    );
                    problems.push(format!(
                        "{cell}: {found:?}, and not {}; last bad call: {:?}",
                        row.blame,
                        cell.outcomes()
                            .iter()
                            .rfind(|outcome| !outcome.is_ok())
                            .map(|outcome| (&outcome.failure, outcome.status))
                    ));
                }
            }
        }
        let is_expected = |alarm: &&Value| expected.iter().any(|row| alarm["service"]["name"] == row.service);
        problems.extend(alarms.iter().filter(|alarm| !is_expected(alarm)).map(Value::to_string));
        problems
    })
    .await;
    alarms(mesh).await
}

/// Checks that `ursactl check`, `traffic` and `why` report each expected outage with the same text as its alarm.
pub async fn expect_reports(mesh: &OutageMesh, expected: &[ExpectedDiagnosis]) {
    until_right("ursactl names each outage", async || {
        let (is_well, check) = mesh.clouds.ursactl(&["check"]).await.unwrap();
        let (_, traffic) = mesh.clouds.ursactl(&["traffic"]).await.unwrap();
        let (alarms, mut problems) = (alarms(mesh).await, Vec::new());
        for (cell, words) in expected.iter().flat_map(|row| row.cells(mesh)) {
            let alarm = alarms.iter().find(|alarm| is_about(alarm, cell));
            let reason = alarm.and_then(|alarm| alarm["reason"].as_str()).unwrap_or("(no alarm)");
            let service = format!("{}:{}", cell.service, cell.column.port);
            let (works, why) = mesh.clouds.ursactl(&["why", &cell.from, &service]).await.unwrap();
            let closing = why.split_once("The call does not work:").map_or("", |(_, closing)| closing);
            if works || !why.contains("In the last minute") || !why.contains(words) || !closing.contains(reason) {
                problems.push(format!("{cell}: why lacks {words:?} or {reason:?}: {why}"));
            }
            if is_well || !check.contains(reason) || !traffic.contains(reason) {
                problems.push(format!("{cell}: check or traffic lacks {reason:?}: {check} {traffic}"));
            }
        }
        problems
    })
    .await;
}

/// Stops all calls, and compares the global control plane's statistics with the callers' results. The number of calls and the share of
/// failed calls must agree within 2 percentage points. `unseen` selects the pairs of protocol and service whose failures Ursa cannot
/// detect.
pub async fn expect_figures(mesh: &mut OutageMesh, unseen: impl Fn(&OutageCase) -> bool) {
    futures::future::join_all(mesh.cells.iter_mut().map(OutageCase::stop)).await;
    until_right("the figures agree with the callers' results", async || {
        let picture = mesh.global().get("/traffic?window=1h&size=1000").await.unwrap();
        let problem = |cell: &OutageCase| {
            let is_own = |edge: &&Value| edge["from"]["workload"] == *cell.from && edge["to"]["name"] == cell.service;
            let is_port = |edge: &&Value| edge["to"]["port"].as_str().is_none_or(|port| port == cell.column.name);
            let edge = items(&picture, "edges").iter().filter(is_own).find(is_port);
            let figure = |name: &str| edge.and_then(|edge| edge[name].as_f64()).unwrap_or(0.0);
            let outcomes = cell.outcomes();
            let calls = outcomes.len() as f64;
            let share = outcomes.iter().filter(|outcome| !outcome.is_ok()).count() as f64 / calls;
            let counted = (figure("calls"), figure("failedShare") + figure("refusedShare"));
            // Allow 2 percentage points plus one call, which matters for a cell with few calls.
            let tolerance = 0.02 + 1.0 / calls;
            let agrees = (counted.0 / calls - 1.0).abs() <= tolerance && (unseen(cell) || (counted.1 - share).abs() <= tolerance);
            let failed = outcomes.iter().enumerate().filter(|(_, outcome)| !outcome.is_ok());
            let first = Vec::from_iter(failed.map(|(number, outcome)| (number, &outcome.failure)).take(30));
            let seen = (calls, share);
            (!agrees).then(|| format!("{cell}: the callers have {seen:.2?}, Ursa has {counted:.2?}; the first failed calls: {first:?}"))
        };
        mesh.cells.iter().filter_map(problem).collect()
    })
    .await;
}
