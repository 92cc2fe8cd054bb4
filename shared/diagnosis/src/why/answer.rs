//! Sums up the findings about a call in one outcome and one headline, which names the cause.

use serde::{Deserialize, Serialize};

use super::{CallFinding, CallStep};
use crate::CheckStatus;

/// The overall verdict on a call, derived from all findings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Outcome")]
pub enum PredictedCallOutcome {
    /// Nothing that was checked speaks against the call.
    Works,
    /// Some calls work and others fail: by their path, their zone, their rate or by chance.
    MayFail,
    Fails,
    /// A fact that decides about the call is not known.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The response body for an explanation.
#[derive(Clone, Debug, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Explanation")]
pub struct ExplanationBody {
    /// No step has failed. `outcome` says more.
    pub works: bool,
    #[serde(default)]
    pub outcome: PredictedCallOutcome,
    /// The outcome and its reason, as one line. Empty in the answer of an earlier version.
    #[serde(default)]
    pub headline: String,
    /// The first step that has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ends_at: Option<CallStep>,
    /// The findings, in the order of the call's steps.
    pub steps: Vec<CallFinding>,
}

impl ExplanationBody {
    /// Sums up the findings.
    pub fn of(steps: Vec<CallFinding>) -> Self {
        let ends_at = steps.iter().find(|step| step.verdict == CheckStatus::Failed).map(|step| step.step);
        let (outcome, headline) = sum_up(&steps);
        Self {
            works: ends_at.is_none(),
            outcome,
            headline,
            ends_at,
            steps,
        }
    }
}

fn sum_up(steps: &[CallFinding]) -> (PredictedCallOutcome, String) {
    let with = |verdict: CheckStatus| steps.iter().filter(move |step| step.verdict == verdict);
    // The first failed step says what to fix, and an alarm says what caused the failure.
    let causes = with(CheckStatus::Failed).enumerate();
    let causes = causes.filter(|(index, step)| *index == 0 || step.step == CallStep::Alarm);
    let causes: Vec<&str> = causes.map(|(_, step)| step.message.as_str()).collect();
    if !causes.is_empty() {
        return (
            PredictedCallOutcome::Fails,
            format!("The call does not work: {}", causes.join(". ")),
        );
    }
    let deciding = |verdict| with(verdict).filter(|step| step.decides);
    let not_known = |step: &CallFinding| {
        (
            PredictedCallOutcome::Unknown,
            format!("It is not known whether the call works: {}", step.message),
        )
    };
    // A proxy that runs another configuration puts every warning about the policies in doubt.
    if let Some(step) = deciding(CheckStatus::Unknown).find(|step| step.step == CallStep::Configuration) {
        return not_known(step);
    }
    if let Some(step) = deciding(CheckStatus::Warning).next() {
        return (PredictedCallOutcome::MayFail, format!("The call may fail: {}", step.message));
    }
    if let Some(step) = deciding(CheckStatus::Unknown).next() {
        return not_known(step);
    }
    let calls = with(CheckStatus::Ok).find(|step| step.step == CallStep::Calls);
    let headline = match (with(CheckStatus::Unknown).next(), with(CheckStatus::Warning).next(), calls) {
        (Some(step), ..) => format!("The call should work, as far as this control plane knows. {}", step.message),
        (_, Some(_), _) => "The call should work; if it does not, see the warnings.".to_owned(),
        (.., Some(calls)) => format!("The call should work. {}", calls.message),
        _ => "The call should work.".to_owned(),
    };
    (PredictedCallOutcome::Works, headline)
}
