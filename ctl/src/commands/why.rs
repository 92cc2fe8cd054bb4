//! `ursactl why`: asks the control plane whether a proxy can call a service, and where the call fails if not.
use clap::Args;
use serde_json::Value;
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::why::{CallStep, ExplanationBody, PredictedCallOutcome};
use ursa_diagnosis::{CheckFinding, CheckStatus};
use ursa_model::kind::mesh_service::MeshServicePort;
use ursa_traffic::edge::split_name;

use crate::access::MeshArgs;
use crate::kinds::{Kinds, part};
use crate::namespace::NamespaceArg;
use crate::output::OutputArgs;
use crate::report::render;
use crate::resource::{meta, yaml};
use crate::terminal::{Colour, Paint, line, note, print, width};

#[derive(Args, Clone, Debug)]
pub struct WhyArgs {
    /// The caller: a proxy, a workload or a service, as [ZONE/]NAME[.NAMESPACE]; or `outside` for callers without a sidecar
    caller: String,
    /// The service, as [ZONE/]NAME[.NAMESPACE][:PORT], or as the application names it: `http://backend.svc.mesh.local`, `127.0.0.1:10001`
    service: String,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    namespace: NamespaceArg,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl WhyArgs {
    pub fn run(&self) -> Result<()> {
        let (mut client, mesh) = self.place.open()?;
        let caller = self.namespace.qualify(&self.caller);
        let ask = |client: &mut BlockingClient, service: &str| by_zone(&caller, |caller| explain(client, &mesh, caller, service));
        let mut answers = ask(&mut client, &self.destination())?;
        // The control plane reads `A/B` as a service and a path. If there is no such service, A may be a zone.
        let mut steps = answers.iter().flat_map(|one| &one.answer.steps);
        let is_unknown = steps.any(|step| step.step == CallStep::Name && step.verdict == CheckStatus::Failed);
        if is_unknown && let Some(port) = self.port_in_zone(&mut client, &mesh)? {
            answers = ask(&mut client, &port)?;
        }
        match self.output.is_data() {
            true => self.output.print(&document(&answers))?,
            false => print(&texts(&answers)?)?,
        }
        match answers.iter().all(|one| one.answer.works) {
            true => Ok(()),
            false => Err(Error::new(FailureExitCode::No, "the call does not work")),
        }
    }

    /// Returns the destination with the namespace added to its host. A URL stays as it is.
    fn destination(&self) -> String {
        match self.service.split_once('/') {
            _ if self.service.contains("://") => self.service.clone(),
            Some((host, path)) => format!("{}/{path}", self.namespace.qualify(host)),
            None => self.namespace.qualify(&self.service),
        }
    }

    /// Returns the identifier (KRI) of the port that the destination names as `ZONE/NAME[:PORT]`. Returns `None` if it has another form, or if
    /// there is no such service.
    fn port_in_zone(&self, client: &mut BlockingClient, mesh: &str) -> Result<Option<String>> {
        let [zone, name, port] = split_name(&self.service);
        if zone.is_empty() || zone.contains(':') || name.is_empty() || name.contains('/') {
            return Ok(None);
        }
        let (target, _) = Kinds::read(client)?.one(&["MeshService".to_owned(), format!("{zone}/{name}")], mesh)?;
        let target = match target.locate(client, self.namespace.get()) {
            Err(error) if error.exit() == FailureExitCode::NotFound => {
                note(&format!("If {zone} is a zone: {error}"));
                return Ok(None);
            }
            found => found?,
        };
        let service = client.get(&target.kind.item(mesh, target.name.as_deref().unwrap_or(name)))?;
        let ports: Vec<MeshServicePort> = typed(&service["spec"]["ports"]).unwrap_or_default();
        let is_named = |one: &&MeshServicePort| port.is_empty() || port == one.name || port == one.port.to_string();
        let missing = || Error::failed(format!("{name} in zone {zone} has no such port"));
        let section = ports.iter().find(is_named).ok_or_else(missing)?.section();
        Ok(Some(format!("{}{section}", meta(&service).kri)))
    }
}

/// The explanation of the calls from one zone.
struct ZoneAnswer {
    /// Empty if the caller runs in only one zone.
    zone: String,
    answer: ExplanationBody,
    /// The response, with any fields that this version does not know.
    body: Value,
}

/// Gets an explanation for each zone in which the caller runs, the worst first. `ask` explains the calls of one caller.
fn by_zone(caller: &str, mut ask: impl FnMut(&str) -> Result<Value>) -> Result<Vec<ZoneAnswer>> {
    let mut answer_for = |caller: &str, zone: String| -> Result<ZoneAnswer> {
        let body = ask(caller)?;
        let answer = typed(&body)?;
        Ok(ZoneAnswer { zone, answer, body })
    };
    let mut first = answer_for(caller, String::new())?;
    let mut zones = first
        .answer
        .steps
        .first()
        .map(|step| step.zones.clone())
        .unwrap_or_default()
        .into_iter();
    first.zone = zones.next().unwrap_or_default();
    let mut answers = vec![first];
    for zone in zones {
        answers.push(answer_for(&format!("{zone}/{caller}"), zone)?);
    }
    let worst_first = [
        PredictedCallOutcome::Fails,
        PredictedCallOutcome::MayFail,
        PredictedCallOutcome::Unknown,
        PredictedCallOutcome::Works,
    ];
    answers.sort_by_key(|one| {
        (
            worst_first.iter().position(|outcome| *outcome == one.answer.outcome),
            one.zone.clone(),
        )
    });
    Ok(answers)
}

/// Returns the first explanation. If there are several, its field `zones` has them all.
fn document(answers: &[ZoneAnswer]) -> Value {
    let mut document = answers.first().map(|first| first.body.clone()).unwrap_or_default();
    if let Some(fields) = document.as_object_mut().filter(|_| answers.len() > 1) {
        let zones = answers.iter().map(|one| (one.zone.clone(), one.body.clone()));
        fields.insert("zones".to_owned(), zones.collect());
    }
    document
}

/// Formats the explanations. If there are several, each begins with its zone.
fn texts(answers: &[ZoneAnswer]) -> Result<String> {
    let of_zone = |one: &ZoneAnswer| match one.zone.is_empty() {
        true => text(&one.answer),
        false => Ok(format!("From zone {}:\n{}", line(&one.zone), text(&one.answer)?)),
    };
    Ok(answers.iter().map(of_zone).collect::<Result<Vec<_>>>()?.join("\n"))
}

fn path(mesh: &str, caller: &str, service: &str) -> String {
    format!("/meshes/{}/_why/{}/{}", part(mesh), part(caller), part(service))
}

/// Asks the control plane whether `caller` can call `service`, and returns its explanation.
fn explain(client: &mut BlockingClient, mesh: &str, caller: &str, service: &str) -> Result<Value> {
    match client.find(&path(mesh, caller, service))? {
        Some(answer) => Ok(answer),
        None => match client.find(&format!("/meshes/{}", part(mesh)))? {
            Some(_) => Err(Error::failed("this control plane cannot say why: it is Kuma")),
            None => Err(Error::new(FailureExitCode::NotFound, format!("there is no mesh {mesh}"))),
        },
    }
}

/// Formats an answer: the headline, the steps from the worst to the best, and the resources that would help.
fn text(answer: &ExplanationBody) -> Result<String> {
    let (width, paint) = (width(), Paint::stdout());
    let mut answer = answer.clone();
    let colour = match answer.outcome {
        PredictedCallOutcome::Works => Colour::Green,
        PredictedCallOutcome::MayFail | PredictedCallOutcome::Unknown => Colour::Yellow,
        PredictedCallOutcome::Fails => Colour::Red,
    };
    let mut out = paint.paint(colour, &line(&answer.headline)) + "\n\n";
    answer.steps.sort_by_key(|step| std::cmp::Reverse(step.verdict));
    for step in &answer.steps {
        out += &render(&CheckFinding::new(step.verdict, &step.message, &step.advice), width, paint);
    }
    let examples = answer.steps.iter().filter_map(|step| step.example.as_ref());
    for example in examples {
        out += &format!(
            "\n{}\n{}",
            paint.paint(Colour::Faint, "# This would help: `ursactl apply -f -`"),
            yaml(example)?
        );
    }
    Ok(out)
}

/// Returns a short text for each of `services` that says whether `caller` can call it. Returns `None` if the control plane cannot answer.
/// The requests do not ask for Envoy statistics, so they never wait for a proxy.
pub(crate) fn verdicts(client: &mut BlockingClient, mesh: &str, caller: &str, services: &[&str]) -> Option<Vec<String>> {
    let mut verdict = |service: &&str| {
        let answer: ExplanationBody = client.read_as(&(path(mesh, caller, service) + "?statistics=false")).ok()?;
        let failed = answer.steps.iter().find(|step| step.verdict == CheckStatus::Failed);
        Some(match (failed, answer.headline.split_once(": "), answer.outcome) {
            (Some(step), ..) => format!("no: {}", step.message),
            (_, Some((_, reason)), PredictedCallOutcome::MayFail) => format!("partly: {reason}"),
            (_, Some((_, reason)), PredictedCallOutcome::Unknown) => format!("not known: {reason}"),
            _ => "yes".to_owned(),
        })
    };
    services.iter().map(&mut verdict).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn caller_in_two_zones_gets_an_answer_for_each_and_the_worst_first() {
        let ask = |caller: &str| {
            let (outcome, zones) = match caller {
                "web" => ("works", vec!["west", "east"]),
                "east/web" => ("fails", Vec::new()),
                _ => ("works", Vec::new()),
            };
            let steps = [json!({"step": "caller", "verdict": "ok", "message": "found", "zones": zones})];
            Ok(json!({"works": outcome == "works", "outcome": outcome, "headline": format!("{caller} {outcome}"), "steps": steps}))
        };
        let both = by_zone("web", ask).unwrap();
        let expected = "From zone east:\neast/web fails\n\nok       found\n\nFrom zone west:\nweb works\n\nok       found\n";
        assert_eq!(texts(&both).unwrap(), expected);
        let both = document(&both);
        assert_eq!([&both["works"], &both["zones"]["west"]["works"]], [false, true]);
        let one = by_zone("west/web", ask).unwrap();
        assert_eq!(document(&one), ask("west/web").unwrap());
        assert!(texts(&one).unwrap().starts_with("west/web works\n"));
    }

    #[test]
    fn explanation_begins_with_the_cause_and_ends_with_what_would_help() {
        let text = |answer: &Value| text(&ExplanationBody::of(typed(&answer["steps"]).unwrap()));
        let step = |verdict: &str, message: &str| json!({"step": "name", "verdict": verdict, "message": message});
        let mut refused = step("failed", "nobody lets it in");
        refused["example"] = json!({"type": "MeshTrafficPermission", "name": "a"});
        let shown = text(&json!({"works": false, "steps": [step("ok", "a is there"), refused]})).unwrap();
        let start = "The call does not work: nobody lets it in\n\nfailed   nobody lets it in\nok       a is there\n";
        assert!(shown.starts_with(start), "{shown}");
        assert!(shown.ends_with("type: MeshTrafficPermission\nname: a\n"), "{shown}");
        let unsure = text(&json!({"works": true, "steps": [step("unknown", "far away")]})).unwrap();
        assert!(unsure.contains("as far as this control plane knows"), "{unsure}");
    }
}
